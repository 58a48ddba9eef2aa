//! `dfs alerts`: lists and clears intrusion alerts.

use super::undo;
use crate::admin::KeyFile;
use crate::context::Context;
use crate::output::table;
use crate::{Result, format, json};
use dfs_client::v1::{Alert, AlertsRow, ClearAlertRequest, ListAlertsRequest, Timestamp};
use std::collections::BTreeSet;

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
        /// Also delete its locked snapshots now. Needs the cluster key, even with an admin credential
        #[arg(long)]
        delete_snapshot: bool,
        /// Close it even if a history allowance then deletes data that it protects
        #[arg(long)]
        force: bool,
    },
}

pub async fn run(context: &Context, Args { key, command }: Args) -> Result {
    let needs_key = matches!(command, Some(Command::Clear { delete_snapshot: true, .. }));
    let key = if needs_key { Some(key.read(context)?) } else { key.key(context)? };
    let admin = context.admin()?.with_key(key);

    if let Some(Command::Clear { id, delete_snapshot, force }) = command {
        let request = ClearAlertRequest { id, delete_snapshot, spare_history: !force, ..Default::default() };
        admin.call(request).await.map_err(|error| match error.code() {
            Some(tonic::Code::ResourceExhausted) if !force => {
                undo::needs_force("clearing the alert", &error.to_string())
            }
            _ => error.into(),
        })?;

        let cleared = json::AlertCleared { id, open: false };
        return context.output.summary(&cleared, &format!("alert {id} is closed"));
    }

    let all = admin.call(ListAlertsRequest::default()).await?;
    let alerts = &all.alerts;
    if context.output.json || alerts.is_empty() {
        return context
            .output
            .summary(&alerts.iter().map(|alert| to_json(&all, alert)).collect::<Vec<_>>(), "no alerts");
    }
    context.output.text(&table(&HEADINGS, &alerts.iter().map(|alert| row(&all, alert)).collect::<Vec<_>>()))
}

const HEADINGS: [&str; 11] = [
    ">ID",
    "RAISED",
    "STATE",
    "RULE",
    ">COUNT",
    "IDENTITY",
    "USER",
    "ADDRESS",
    "SNAPSHOT",
    "LAST PATH",
    "PROTECTS",
];

fn snapshot(alert: &Alert) -> Option<&str> {
    Some(alert.snapshot.as_str()).filter(|name| alert.snapshot_taken && !name.is_empty())
}

fn directories<'a>(all: &'a AlertsRow, alert: &Alert) -> BTreeSet<&'a [u8]> {
    all.protections_of(alert.id)
        .map(|one| if one.path.is_empty() { &b"/"[..] } else { &one.path[..] })
        .collect()
}

fn row(all: &AlertsRow, alert: &Alert) -> Vec<String> {
    let state = match (alert.open, alert.read_only) {
        (true, true) => "open, read-only",
        (true, false) => "open",
        (false, _) => "closed",
    };

    let [identity, _, address] = format::actor_cells(alert.actor.as_ref());
    let user = alert.actor.as_ref().and_then(|actor| actor.uid).map(format::accounts::user_name);
    let protected: Vec<_> = directories(all, alert).into_iter().map(format::name).collect();
    vec![
        alert.id.to_string(),
        format::local_time(Some(Timestamp::from_millis(alert.raised_ms))),
        state.to_owned(),
        alert.rule().name().to_owned(),
        alert.count.to_string(),
        identity,
        format::field(user.unwrap_or_default().as_bytes()),
        address,
        snapshot(alert).unwrap_or("-").to_owned(),
        format::name(&alert.path),
        if protected.is_empty() { "-".to_owned() } else { protected.join(" ") },
    ]
}

fn to_json(all: &AlertsRow, alert: &Alert) -> json::Alert {
    let actor = alert.actor.clone().unwrap_or_default();

    json::Alert {
        id: alert.id,
        time: json::Time::from_millis(alert.raised_ms),
        until: json::Time::from_millis(alert.until_ms),
        open: alert.open,
        rule: alert.rule().name(),
        count: alert.count,
        identity: json::if_set(&actor.identity),
        uid: actor.uid,
        address: actor.address,
        path: json::Name::new(&alert.path),
        snapshot: snapshot(alert).map(str::to_owned),
        directories: directories(all, alert).into_iter().map(json::Name::new).collect(),
        read_only: alert.read_only && alert.open,
    }
}
