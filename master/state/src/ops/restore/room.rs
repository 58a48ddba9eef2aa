//! What history can keep: the questions that precede an action which would otherwise destroy data.

use crate::context::find_dentry;
use crate::kv::{Kv, Tx};
use crate::ops::history::trim;
use crate::permissions::{self, EXEC, WRITE};
use crate::rows::{Inode, OpResult};
use crate::usage::Directories;
use crate::usage::allowance::{is_exceeded, payer_of, read, usage};
use dfs_proto::InodeNo;
use dfs_proto::v1::{AlertsRow, Cred, ErrorCode, HistoryAccount, HistoryRoom};
use std::io;

fn room(tx: &Tx<'_>, trash_s: u64, account: Option<HistoryAccount>) -> io::Result<HistoryRoom> {
    let allowance = match account {
        Some(account) => usage(tx, account)?,
        None => None,
    };
    Ok(HistoryRoom { trash_s, account, allowance })
}

/// For the removal of the entry `name` from the directory `inode`. Without a name: for a version of the file
/// `inode`. Only a user who can make that change learns the answer.
pub(crate) fn for_change(
    tx: &Tx<'_>,
    hash_key: &[u8; 16],
    cred: &Cred,
    inode: &Inode,
    name: &[u8],
) -> OpResult<HistoryRoom> {
    let mut directories = Directories::default();
    if name.is_empty() {
        permissions::require(tx, cred, inode, WRITE)?;
        let payer = payer_of(tx, &mut directories, inode.ino())?;
        return Ok(room(tx, 0, payer.map(|(account, _)| account))?);
    }

    // An owner may change the mode, as a restore does.
    if !permissions::owns(cred, &inode.attr) {
        permissions::require(tx, cred, inode, WRITE | EXEC)?;
    }
    let dentry = find_dentry(tx, hash_key, inode.ino(), name)?.ok_or(ErrorCode::ErrorNotFound)?;
    let entry = tx.inode(InodeNo(dentry.ino))?;

    let trash_s = directories.trash_seconds(tx, if entry.is_dir() { entry.ino() } else { inode.ino() })?;
    Ok(room(tx, trash_s, trim::account_of(tx, inode.ino(), &entry.attr)?)?)
}

/// Whether an open alert keeps history beyond an allowance, which is deleted as soon as the alert is closed.
///
/// # Errors
/// The store's.
pub fn is_lacking_without(kv: &dyn Kv, all: &AlertsRow, alert: u64) -> io::Result<bool> {
    if !all.alerts.iter().any(|known| known.id == alert && known.open) {
        return Ok(false);
    }

    for account in all.protections_of(alert).filter_map(|protection| protection.account) {
        let row = read(&Tx::new(kv), account)?;
        let can_give_way = row.rows > row.pinned_rows;
        if is_exceeded(&row) && can_give_way {
            return Ok(true);
        }
    }
    Ok(false)
}
