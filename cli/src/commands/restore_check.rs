//! Whether the history allowance can keep the files that a snapshot's restore removes or replaces.

use crate::error::{CliError, print_error};
use crate::file_access::Remote;
use crate::{Result, format};
use dfs_client::InodeNo;
use dfs_client::history::{Difference, NewFiles};
use dfs_client::v1::{Attr, Kind};
use dfs_proto::FsResult;
use dfs_proto::quota::Account;
use std::io::IsTerminal;

/// A person must confirm the loss. A script only gets a warning, or its recovery would stop.
pub async fn check(remote: &Remote, dir: InodeNo, source: Attr, live: Attr, new_files: NewFiles) -> Result {
    // The restore reports what it cannot read.
    let nearest = if live.kind() == Kind::Dir { InodeNo(live.ino) } else { dir };
    let Ok(Some(room)) = room_in_allowance(remote, nearest, &live).await else { return Ok(()) };
    let Ok(displaced) = displaced_bytes(remote, source, live, new_files).await else { return Ok(()) };
    if displaced <= room {
        return Ok(());
    }

    let line = format!(
        "it removes or replaces {}, and the history allowance has room for {}, so older trash and versions, \
         or these files, are deleted for good",
        format::size(displaced),
        format::size(room)
    );
    if std::io::stderr().is_terminal() {
        return Err(CliError::failed("the restore", format!("{line}: use --to, or confirm with --force")));
    }
    print_error(&format!("warning: the restore: {line}"));
    Ok(())
}

/// The unused bytes of the nearest allowance at or above `dir`. None: there is no limit.
async fn room_in_allowance(remote: &Remote, mut dir: InodeNo, owner: &Attr) -> FsResult<Option<u64>> {
    loop {
        for account in [Account::User(owner.uid), Account::Group(owner.gid), Account::All] {
            let usages = remote.client.usage_by_account(&remote.cred, dir, account..=account).await?;
            if let Some(history) = usages.first().and_then(|usage| usage.history) {
                let limit = history.limits.and_then(|limits| limits.bytes);
                return Ok(limit.map(|limit| limit.saturating_sub(history.bytes)));
            }
        }

        if dir == InodeNo::ROOT {
            return Ok(None);
        }
        dir = InodeNo(remote.client.getattr(dir).await?.parent);
    }
}

async fn displaced_bytes(remote: &Remote, source: Attr, live: Attr, new_files: NewFiles) -> FsResult<u64> {
    let mut bytes = 0_u64;
    for (path, difference) in remote.history().diff(source, live).await? {
        let is_removed = difference == Difference::Added && matches!(new_files, NewFiles::Remove);
        if !is_removed && difference != Difference::Modified {
            continue;
        }

        let mut attr = live;
        for name in path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b".")) {
            attr = remote.client.lookup(&remote.cred, InodeNo(attr.ino), name).await?;
        }
        if attr.kind() == Kind::File {
            bytes = bytes.saturating_add(attr.size.min(attr.blocks.saturating_mul(512)));
        }
    }
    Ok(bytes)
}
