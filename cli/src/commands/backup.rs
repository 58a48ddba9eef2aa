//! `dfs backup`: lists and releases the holds that keep the chunks of backups.

use crate::admin::KeyFile;
use crate::context::Context;
use crate::error::CliError;
use crate::output::table;
use crate::{Result, format, json};
use dfs_client::v1::{BackupHold, ReleaseBackupRequest};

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
    let status = context.status().await?;
    match command {
        Command::Ls if context.output.json => {
            context.output.value(&json::list::<_, json::BackupHold>(&status.backups))
        }
        Command::Ls => {
            let row = |hold: &BackupHold| {
                vec![hold.id.to_string(), format::utc_seconds(hold.taken), format::utc_seconds(hold.until)]
            };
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
                context.signing_admin(&key)?.call(ReleaseBackupRequest { id, ..Default::default() }).await?;
            }
            let line = format!("backups released: {}", ids.len());
            context.output.summary(&json::Released { released: ids }, &line)
        }
    }
}
