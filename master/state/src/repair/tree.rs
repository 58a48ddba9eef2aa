//! Repair of the usage counters, and of the indexes of policies, snapshots and history rows.

use super::Line;
use crate::context::ApplyContext;
use crate::history::keys::history;
use crate::keys::{self, tag};
use crate::ops::history::snapshots;
use crate::rows::OpResult;
use crate::usage::{charges, owner_quotas, policy, recount};
use dfs_proto::InodeNo;
use dfs_proto::v1::SnapshotRow;

pub fn row(s: &mut ApplyContext<'_>, key: &[u8]) -> OpResult<Line> {
    let line = match (key[0], keys::number(key, 0)) {
        (tag::DIRECTORY, None) => {
            recount::restart(s.tree());
            "the usage of all directories is being recounted".to_owned()
        }
        (tag::DIRECTORY, Some(dir)) => {
            let dir = InodeNo(dir);
            // A missing directory that still has entries is about to be recreated, and keeps its policies.
            if !super::is_evident(s, dir)? && s.tx.find_inode(dir)?.is_none_or(|inode| inode.attr.nlink == 0)
            {
                s.directories.remove(&mut s.tx, dir);
                owner_quotas::remove_some(&mut s.tx, dir, usize::MAX)?;
            }
            policy::count_owner_quotas(s, dir)?;
            format!("the policy rows of directory {dir} are corrected")
        }
        (tag::ORPHAN_CHARGE, Some(ino)) => {
            s.tx.delete(charges::key(InodeNo(ino)));
            recount::restart(s.tree());
            format!("inode {ino} no longer counts in a quota as an orphan")
        }
        (tag::SNAPSHOT, Some(id)) => {
            let Some(row) = s.tx.row::<SnapshotRow>(key)? else { return Ok(None) };
            let Some(mut owner) = s.tx.find_inode(InodeNo(row.owner))? else { return Ok(None) };
            snapshots::put(s, &row);
            owner.attr.has_snapshots = owner.is_dir();
            if owner.is_file() && owner.attr.versions == 0 {
                owner.attr.versions = dfs_proto::tree::KEEP_MAX;
            }
            s.tx.put_inode(&owner);
            format!("snapshot {id} is indexed again")
        }
        (tag::TRASH_INDEX, _) => {
            crate::history::trash::index::repair(s, key)?;
            "a row of the trash index is corrected".to_owned()
        }
        (tag::HANDOVER_BY_AGE, Some(_)) => {
            s.tx.put(key.to_vec(), Vec::new());
            s.tree().has_handovers = true;
            "a handover of versions is indexed again".to_owned()
        }
        (tag::HISTORY_BY_ID, Some(id)) => {
            // An index row without its history row stays: it is the only evidence that the snapshot is
            // damaged.
            if s.tx.get(key)?.is_some()
                || s.tx.get(&history(keys::tail(key, 1).unwrap_or_default(), id))?.is_none()
            {
                return Ok(None);
            }
            s.tx.put(key.to_vec(), Vec::new());
            format!("a history row of snapshot {id} is indexed again")
        }
        _ => return Ok(None),
    };
    Ok(Some(line))
}
