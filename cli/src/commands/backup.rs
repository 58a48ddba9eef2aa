//! `dfs backup`: lists and releases the holds that keep the chunks of backups.

use super::Context;
use super::admin_request::KeyFile;
use super::status::ask;
use crate::Result;
use crate::error::CliError;
use crate::format;
use crate::output::table;
use dfs_client::v1::{BackupHold, ReleaseBackupRequest, StatusReply, Timestamp};
use serde_json::{Value, json};

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// List the backups whose chunks are kept, and until when
    Ls,
    /// Stop keeping the chunks of backups; what was deleted or compacted since can then no longer be restored
    /// from them
    Release {
        /// As `dfs backup ls` shows it
        #[arg(value_name = "BACKUP", required_unless_present = "all", conflicts_with = "all")]
        ids: Vec<u64>,
        /// Every backup
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        key: KeyFile,
    },
}

pub async fn run(context: &Context, command: Command) -> Result {
    let status = ask(context, false).await?;
    match command {
        Command::Ls if context.output.json => context.output.value(&to_json(&status)),
        Command::Ls => {
            let row = |hold: &BackupHold| vec![hold.id.to_string(), time(hold.taken), time(hold.until)];
            let rows: Vec<_> = status.backups.iter().map(row).collect();
            context.output.text(&table(&[">BACKUP", "TAKEN", "KEPT UNTIL"], &rows))
        }
        Command::Release { ids, all, key } => {
            let known: Vec<u64> = status.backups.iter().map(|hold| hold.id).collect();
            if let Some(id) = ids.iter().find(|id| !known.contains(id)) {
                return Err(CliError::Failed(format!("backup {id} holds nothing: see `dfs backup ls`")));
            }

            let ids = if all { known } else { ids };
            for &id in &ids {
                let released = key.order(context, async |mut master, by| {
                    let now_ms = by.now_ms();
                    let signature = by.sign("release backup", id);
                    master.release_backup(ReleaseBackupRequest { id, now_ms, proof: signature }).await
                });
                released.await?;
            }
            context.output.summary(&json!({"released": ids}), &format!("backups released: {}", ids.len()))
        }
    }
}

/// UTC, to the second.
fn time(stamp: Option<Timestamp>) -> String {
    format::utc_time(stamp).split('.').next().map(|time| format!("{time}Z")).unwrap_or_default()
}

/// The holds, for programs.
pub fn to_json(status: &StatusReply) -> Value {
    let one = |hold: &BackupHold| json!({"backup": hold.id, "taken": format::utc_time(hold.taken), "until": format::utc_time(hold.until)});
    status.backups.iter().map(one).collect()
}

/// The line of `dfs status` about backups; empty without any.
pub fn status_line(status: &StatusReply) -> String {
    let last = status.backups.iter().filter_map(|hold| hold.until).max_by_key(Timestamp::key);
    last.map_or_else(String::new, |until| {
        let count = status.backups.len();
        let bytes = format::size(status.backup_held_bytes);
        format!(
            "backups   {count}, holding {bytes} that no file uses, the last until {}\n",
            time(Some(until))
        )
    })
}
