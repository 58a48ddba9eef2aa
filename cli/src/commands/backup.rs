//! `dfs backup`: takes, lists and verifies backups, and releases the holds that keep their chunks.

use crate::admin::KeyFile;
use crate::context::Context;
use crate::error::CliError;
use crate::output::table;
use crate::{Result, format, json};
use dfs_admin::VerifyBackup;
use dfs_client::v1::{
    BackupHold, BackupsStatus, OverviewRequest, ReleaseBackupRequest, StatusReply, TakeBackupRequest,
    Timestamp, VerifyBackupReply,
};
use dfs_env::disk::OpenMode;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use tonic::Streaming;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// List the backups whose chunks are kept, and until when; with --json, only those of `dfs-master backup`
    Ls,
    /// Show the automatic backups, and the chunk daemons that have them
    Status,
    /// Take an automatic backup now, and wait until it is stored
    Now {
        #[command(flatten)]
        key: KeyFile,
    },
    /// Restore a backup into a scratch directory on the leader, and check that its file data exists
    Verify {
        /// A file written by `dfs-master backup` (default: the newest automatic backup)
        file: Option<PathBuf>,
        #[command(flatten)]
        key: KeyFile,
    },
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
    match command {
        Command::Ls => list(context).await,
        Command::Status => show_status(context).await,
        Command::Now { key } => take(context, &key).await,
        Command::Verify { file, key } => verify(context, file.as_deref(), &key).await,
        Command::Release { ids, all, key } => release(context, ids, all, &key).await,
    }
}

/// The explicit backups, and the automatic ones.
async fn read_backups(context: &Context) -> Result<(Vec<BackupHold>, BackupsStatus)> {
    let overview = context.overview(OverviewRequest::default()).await?;
    Ok((overview.status.unwrap_or_default().backups, overview.backups.unwrap_or_default()))
}

fn time_of(taken_ms: u64) -> String {
    format::utc_seconds(Some(Timestamp::from_millis(taken_ms)))
}

/// The state of the automatic backups in one line, also for `dfs status` and `dfs doctor`.
pub(super) fn summary(status: &BackupsStatus) -> String {
    let mut line = match status.every_s {
        0 => "not automatic".to_owned(),
        every_s => format!("automatic, every {}", format::duration(every_s)),
    };

    if let Some(newest) = status.backups.last() {
        line += &format!("; the last at {}, on {} daemons", time_of(newest.taken_ms), newest.daemons.len());
    } else if status.every_s > 0 {
        line += "; none yet";
    }
    if status.reclaimable_bytes > 0 {
        line += &format!("; {} held until the space is needed", format::size(status.reclaimable_bytes));
    }
    line
}

/// Whether one machine has all masters and all copies of the newest backup, and no explicit one is held.
pub(super) fn is_on_one_machine(status: &StatusReply, backups: &BackupsStatus) -> bool {
    let Some(newest) = backups.backups.last() else { return false };
    let addresses = status.masters.iter().map(|master| &master.address).chain(&newest.daemons);
    let hosts: BTreeSet<_> = addresses.filter_map(|address| Some(address.rsplit_once(':')?.0)).collect();
    hosts.len() == 1 && !newest.daemons.is_empty() && status.backups.is_empty()
}

fn print_warning(status: &BackupsStatus) {
    if !status.warning.is_empty() {
        eprintln!("dfs: warning: {}", status.warning);
    }
}

async fn list(context: &Context) -> Result {
    let (holds, automatic) = read_backups(context).await?;
    if context.output.json {
        return context.output.value(&json::list::<_, json::BackupHold>(&holds));
    }

    let mut rows = Vec::new();
    for hold in &holds {
        rows.push(vec![
            hold.id.to_string(),
            format::utc_seconds(hold.taken),
            format::utc_seconds(hold.until),
        ]);
    }
    for backup in automatic.backups.iter().filter(|backup| backup.is_held) {
        rows.push(vec![backup.id.to_string(), time_of(backup.taken_ms), "replaced (automatic)".to_owned()]);
    }

    print_warning(&automatic);
    context.output.text(&table(&[">BACKUP", "TAKEN", "KEPT UNTIL"], &rows))
}

async fn show_status(context: &Context) -> Result {
    let (_, status) = read_backups(context).await?;
    if context.output.json {
        return context.output.value(&json::AutomaticBackups::from(&status));
    }

    let mut rows = Vec::new();
    for backup in &status.backups {
        rows.push(vec![
            backup.id.to_string(),
            time_of(backup.taken_ms),
            format::size(backup.bytes),
            if backup.is_held { "held" } else { "released" }.to_owned(),
            format::name(backup.daemons.join(", ").as_bytes()),
        ]);
    }

    print_warning(&status);
    let listing = table(&[">BACKUP", "TAKEN", ">SIZE", "FILE DATA", "COPIES"], &rows);
    context.output.text(&format!("{}\n{listing}", summary(&status)))
}

async fn await_reply<T>(mut stream: Streaming<T>) -> Result<T> {
    let reply =
        stream.message().await.map_err(|status| CliError::Failed(dfs_transport::rpc::root_cause(&status)))?;
    reply.ok_or_else(|| CliError::Failed("the leader stopped before it was done: try again".to_owned()))
}

async fn take(context: &Context, key: &KeyFile) -> Result {
    let progress = context.output.activity("backing up the metadata");
    let backup = await_reply(context.signing_admin(key)?.call(TakeBackupRequest::default()).await?).await?;
    progress.finish_and_clear();

    let line =
        format!("backup {}: {}, on {} daemons", backup.id, format::size(backup.bytes), backup.daemons.len());
    context.output.summary(&json::AutomaticBackup::from(&backup), &line)
}

async fn verify(context: &Context, file: Option<&Path>, key: &KeyFile) -> Result {
    let open = |path: &Path| {
        let request = context.env.disk.open(path, OpenMode::Read).and_then(VerifyBackup::of_file);
        request.map_err(|error| CliError::failed(path.display(), error))
    };
    let request = file.map(open).transpose()?.unwrap_or_default();

    let progress = context.output.activity("verifying the backup");
    let reply = await_reply(context.signing_admin(key)?.call(request.clone()).await?).await;
    progress.finish_and_clear();
    if let Some((path, error)) = file.zip(request.read_error()) {
        return Err(CliError::Failed(format!("{}: {error}", path.display())));
    }

    let reply = reply?;
    let VerifyBackupReply { id, index, files, chunks, missing_chunks, unchecked_chunks, .. } = reply;
    let name = file.map_or_else(|| format!("backup {id}"), |path| path.display().to_string());
    if context.output.json {
        context.output.value(&json::BackupVerified::from(&reply))?;
    } else {
        for problem in &reply.problems {
            context.output.text(&format!("{}\n", format::name(problem.as_bytes())))?;
        }
        for path in &reply.damaged_files {
            context.output.text(&format!("damaged: {}\n", format::name(path)))?;
        }
        if reply.has_more_damaged_files {
            context.output.text("more files are damaged\n")?;
        }

        for path in &reply.unchecked_files {
            context.output.text(&format!("not checked: {}\n", format::name(path)))?;
        }
        if reply.has_more_unchecked_files {
            context.output.text("more files were not checked\n")?;
        }

        let found = chunks.saturating_sub(missing_chunks);
        context.output.text(&format!(
            "{name}: {files} files as of log entry {index}; {found} of {chunks} chunks found\n"
        ))?;
    }

    let mut failures = Vec::new();
    let gone = missing_chunks.saturating_sub(unchecked_chunks);
    if gone > 0 {
        failures.push(format!("{gone} of {chunks} chunks with file data are missing"));
    }
    if unchecked_chunks > 0 {
        failures.push(format!(
            "{unchecked_chunks} of {chunks} chunks could not be checked: verify again when all chunk \
             daemons, disks and tiers are back; give up a dead daemon that will not return with \
             `dfs node drain --force ID`"
        ));
    }

    if failures.is_empty() {
        return Ok(());
    }
    Err(CliError::Failed(format!("{name}: {}", failures.join("; "))))
}

async fn release(context: &Context, ids: Vec<u64>, all: bool, key: &KeyFile) -> Result {
    let (holds, automatic) = read_backups(context).await?;
    let mut known: Vec<u64> = holds.iter().map(|hold| hold.id).collect();
    known.extend(automatic.backups.iter().filter(|backup| backup.is_held).map(|backup| backup.id));
    if let Some(id) = ids.iter().find(|id| !known.contains(id)) {
        return Err(CliError::Failed(format!("backup {id} holds nothing: see `dfs backup ls`")));
    }

    let ids = if all { known } else { ids };
    for &id in &ids {
        context.signing_admin(key)?.call(ReleaseBackupRequest { id, ..Default::default() }).await?;
    }
    let line = format!("backups released: {}", ids.len());
    context.output.summary(&json::Released { released: ids }, &line)
}
