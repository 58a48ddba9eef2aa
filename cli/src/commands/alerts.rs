//! `dfs alerts`: lists and clears intrusion alerts.

use crate::admin::KeyFile;
use crate::context::Context;
use crate::output::table;
use crate::{Result, format};
use dfs_client::v1::{Alert, ClearAlertRequest, ListAlertsRequest, Timestamp};
use serde_json::{Value, json};

#[derive(clap::Args, Debug)]
pub struct Args {
    #[command(flatten)]
    key: KeyFile,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(clap::Subcommand, Debug)]
enum Command {
    /// Close an alert: expiry continues, and its identity can write again
    Clear {
        id: u64,
        /// Also delete its locked snapshot now. Needs the cluster key, even with an admin credential
        #[arg(long)]
        delete_snapshot: bool,
    },
}

pub async fn run(context: &Context, Args { key, command }: Args) -> Result {
    let needs_key = matches!(command, Some(Command::Clear { delete_snapshot: true, .. }));
    let key = if needs_key { Some(key.read(context)?) } else { key.key(context)? };
    let admin = context.admin()?.with_key(key);

    let reply = match command {
        None => admin.call(ListAlertsRequest::default()).await?,
        Some(Command::Clear { id, delete_snapshot }) => {
            admin.call(ClearAlertRequest { id, delete_snapshot, ..Default::default() }).await?
        }
    };
    let alerts = reply.alerts;
    match command {
        Some(Command::Clear { id, .. }) => {
            context.output.summary(&json!({"id": id, "open": false}), &format!("alert {id} is closed"))
        }
        None if context.output.json => context.output.value(&alerts.iter().map(to_json).collect()),
        None if alerts.is_empty() => context.output.summary(&Value::Null, "no alerts"),
        None => context.output.text(&table(&HEADINGS, &alerts.iter().map(row).collect::<Vec<_>>())),
    }
}

const HEADINGS: [&str; 10] =
    [">ID", "RAISED", "STATE", "RULE", ">COUNT", "IDENTITY", ">UID", "ADDRESS", "SNAPSHOT", "LAST PATH"];

fn snapshot(alert: &Alert) -> Option<&str> {
    Some(alert.snapshot.as_str()).filter(|name| alert.snapshot_taken && !name.is_empty())
}

fn row(alert: &Alert) -> Vec<String> {
    let state = match (alert.open, alert.read_only) {
        (true, true) => "open, read-only",
        (true, false) => "open",
        (false, _) => "closed",
    };

    let [identity, uid, address] = format::actor_cells(alert.actor.as_ref());
    vec![
        alert.id.to_string(),
        format::local_time(Some(Timestamp::from_millis(alert.raised_ms))),
        state.to_owned(),
        alert.rule().name().to_owned(),
        alert.count.to_string(),
        identity,
        uid,
        address,
        snapshot(alert).unwrap_or("-").to_owned(),
        format::name(&alert.path),
    ]
}

fn to_json(alert: &Alert) -> Value {
    let actor = alert.actor.clone().unwrap_or_default();
    let time = |ms| format::utc_time(Some(Timestamp::from_millis(ms)));
    json!({
        "id": alert.id, "time": time(alert.raised_ms), "until": time(alert.until_ms), "open": alert.open, "rule": alert.rule().name(),
        "count": alert.count, "identity": Some(actor.identity).filter(|name| !name.is_empty()), "uid": actor.uid, "address": actor.address,
        "path": format::name_json(&alert.path), "snapshot": snapshot(alert), "read_only": alert.read_only && alert.open,
    })
}
