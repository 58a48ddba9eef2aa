//! Whether the history allowance can keep the files that a snapshot's restore removes or replaces.

use crate::error::{CliError, print_error};
use crate::file_access::Remote;
use crate::{Result, format};
use dfs_client::InodeNo;
use dfs_client::history::{Difference, NewFiles};
use dfs_client::v1::{AllowanceUsage, Attr, Kind};
use dfs_proto::FsResult;
use dfs_proto::quota::Account;
use dfs_proto::tree::{S3_ARCHIVE, S3_SETTINGS};
use std::io::IsTerminal;

/// What a restore moves to the trash.
#[derive(Default)]
struct Displaced {
    bytes: u64,
    names: u64,
}

impl Displaced {
    /// Describes the limit that it exceeds if these bytes and rows of the allowance are taken.
    fn excess(&self, allowance: &AllowanceUsage, bytes: u64, rows: u64) -> Option<String> {
        let limits = allowance.limits?;
        let free_bytes = limits.bytes.map_or(u64::MAX, |limit| limit.saturating_sub(bytes));
        let free_rows = limits.rows.map_or(u64::MAX, |limit| limit.saturating_sub(rows));

        let (needed, room) = if self.bytes > free_bytes {
            (format::size(self.bytes), format::size(free_bytes))
        } else if self.names > free_rows {
            (format!("{} names", self.names), free_rows.to_string())
        } else {
            return None;
        };
        Some(format!("it removes or replaces {needed}, and the history allowance has room for {room}"))
    }
}

/// The loss of the newer files must be confirmed. Older history gives way all the time in a full allowance,
/// so a script only gets a warning about that.
pub async fn check(remote: &Remote, dir: InodeNo, source: Attr, live: Attr, new_files: NewFiles) -> Result {
    // The restore reports what it cannot read.
    let nearest = if live.kind() == Kind::Dir { InodeNo(live.ino) } else { dir };
    let Ok(Some(allowance)) = nearest_allowance(remote, nearest, &live).await else { return Ok(()) };
    let Ok(displaced) = displaced(remote, source, live, new_files).await else { return Ok(()) };

    let refusal = |line: &str| {
        CliError::failed(
            "the restore",
            format!("{line}: use --to with a place that has room, or confirm with --force"),
        )
    };
    if let Some(excess) = displaced.excess(&allowance, allowance.pinned_bytes, allowance.pinned_rows) {
        return Err(refusal(&format!("{excess}, so newer files would be deleted for good")));
    }

    let Some(excess) = displaced.excess(&allowance, allowance.bytes, allowance.rows) else { return Ok(()) };
    let line =
        format!("{excess}, so older history is deleted for good, or these files if an alert protects it");
    if std::io::stderr().is_terminal() {
        return Err(refusal(&line));
    }
    print_error(&format!("warning: the restore: {line}"));
    Ok(())
}

/// The nearest allowance at or above `dir`.
async fn nearest_allowance(
    remote: &Remote,
    mut dir: InodeNo,
    owner: &Attr,
) -> FsResult<Option<AllowanceUsage>> {
    loop {
        for account in [Account::User(owner.uid), Account::Group(owner.gid), Account::All] {
            let usages = remote.client.usage_by_account(&remote.cred, dir, account..=account).await?;
            if let Some(history) = usages.first().and_then(|usage| usage.history) {
                return Ok(Some(history));
            }
        }

        if dir == InodeNo::ROOT {
            return Ok(None);
        }
        dir = InodeNo(remote.client.getattr(dir).await?.parent);
    }
}

async fn displaced(remote: &Remote, source: Attr, live: Attr, new_files: NewFiles) -> FsResult<Displaced> {
    let mut displaced = Displaced::default();
    for (path, difference) in remote.history().diff(source, live).await? {
        let is_removed = difference == Difference::Added && matches!(new_files, NewFiles::Remove);
        let stays = path.split(|byte| *byte == b'/').any(|name| [S3_ARCHIVE, S3_SETTINGS].contains(&name));
        if stays || (!is_removed && difference != Difference::Modified) {
            continue;
        }

        let mut attr = live;
        for name in path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b".")) {
            attr = remote.client.lookup(&remote.cred, InodeNo(attr.ino), name).await?;
        }
        displaced.names += u64::from(is_removed || attr.kind() != Kind::Dir);
        if attr.kind() == Kind::File {
            displaced.bytes = displaced.bytes.saturating_add(attr.size.min(attr.blocks.saturating_mul(512)));
        }
    }
    Ok(displaced)
}
