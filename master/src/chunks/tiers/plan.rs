//! Which objects of chunks are deleted from a bucket, as pure decisions.
//!
//! ```text
//!  id reserved ──Relocate──▶ live ──DropChunks──▶ dropped ──no backup holds it──▶ objects deleted ──▶ Forget
//!       └──ReleaseChunks──▶ abandoned ──a listing finds its objects──▶ objects deleted
//! ```
//!
//! A bucket knows no Raft term, so it cannot refuse a deposed leader. Every decision therefore follows
//! committed state that no later command reverses.
//!
//! For dropped chunks, the order is:
//!
//! 1. Read a page of their rows. Each names the last backup that had begun when the chunk was dropped.
//! 2. Read the tiers' row. Read first, it could lack a backup that began just before a drop in the page.
//! 3. Delete the objects that are this cluster's own, and that no backup in any tier may refer to.
//! 4. Only then remove their rows. After a crash in between, the next leader repeats the deletion.
//!
//! An abandoned upload has no row. Its objects are listed first, and the state is read afterwards. An id that
//! was issued, and is neither reserved nor a chunk by then, never becomes one.
//!
//! A copy of the cluster may need what this one does not. So the claims (`claims/plan.rs`) have the last word
//! on each owner's objects.
//!
//! `sweep.rs` reads and deletes.

use crate::state::forms::tiers::is_held;
use dfs_bucket::chunk_objects::{ChunkObjects, chunk_of};
use dfs_proto::ChunkId;
use dfs_proto::v1::{ClusterRow, ObjectRow, TierRow, TiersRow};
use std::io;

/// So many of the newest former owners are always listed: an upload may end long after its leader's term.
const RECENT_OWNERS: usize = 8;

/// The objects to delete, and the chunks whose rows are removed afterwards.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Deletion {
    pub objects: Vec<String>,
    pub chunks: Vec<u64>,
}

/// Decides on a page of one tier's dropped chunks. `tiers` must have been read after `page`.
pub fn select_dropped(
    page: &[(u64, ObjectRow)],
    tiers: &TiersRow,
    tier: u32,
    history: &str,
    mut claims_permit: impl FnMut(u64) -> bool,
) -> Deletion {
    let owners: Vec<u64> = tiers.get(tier).into_iter().flat_map(TierRow::owners).collect();

    let mut deletion = Deletion::default();
    for &(chunk, row) in page {
        if owners.contains(&row.owner) && !is_held(tiers, chunk, &row) && claims_permit(row.owner) {
            let ObjectRow { owner, length, .. } = row;
            let objects = ChunkObjects { history: history.to_owned(), owner, chunk, length };
            deletion.objects.extend(objects.names());
            deletion.chunks.push(chunk);
        }
    }
    deletion
}

/// The owners whose directories are searched for abandoned uploads.
pub fn owners_to_list(tier: &TierRow, cluster: &ClusterRow) -> Vec<u64> {
    // An upload that was under way in the restored backup may be part of a newer one.
    let keeps_newer_chunks = !cluster.newer.is_empty();
    tier.owners().filter(|owner| *owner == tier.owner || !keeps_newer_chunks).collect()
}

/// The former owners that can leave the row, which each election would otherwise lengthen for good.
pub fn spent_owners(tier: &TierRow, is_unused: impl Fn(u64) -> bool) -> Vec<u64> {
    let has_backup = |owner| tier.backups.iter().any(|backup| backup.owner == owner);
    let old = tier.former_owners.iter().copied().rev().skip(RECENT_OWNERS);
    old.filter(|owner| is_unused(*owner) && !has_backup(*owner)).collect()
}

/// The objects to delete from a page of a directory's listing. A name of another format is left alone.
pub fn select_abandoned(
    directory: &str,
    page: &[String],
    is_abandoned: impl Fn(ChunkId) -> io::Result<bool>,
) -> io::Result<Vec<String>> {
    let mut objects = Vec::new();
    for name in page {
        if let Some(chunk) = chunk_of(name)
            && is_abandoned(chunk)?
        {
            objects.push(format!("{directory}/{name}"));
        }
    }
    Ok(objects)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_bucket::OBJECT_PAYLOAD;
    use dfs_proto::v1::TierBackup;

    const OWNER: u64 = 7;
    const FORMER_OWNER: u64 = 6;
    const CLAIMED_OWNER: u64 = 5;

    fn tier() -> TierRow {
        TierRow { id: 1, owner: OWNER, former_owners: vec![FORMER_OWNER], ..TierRow::default() }
    }

    /// Decides on chunk 10 of tier 1, which has two objects and was dropped after backup 5 had begun.
    fn decide(owner: u64, tiers: Vec<TierRow>) -> Deletion {
        let page = [(10, ObjectRow { owner, length: OBJECT_PAYLOAD + 1, last_backup: 5 })];
        select_dropped(&page, &TiersRow { tiers, ..TiersRow::default() }, 1, "h", |owner| {
            owner != CLAIMED_OWNER
        })
    }

    #[test]
    fn a_dropped_chunk_loses_all_its_objects_and_its_row() {
        let objects = [0, 1].map(|part| format!("h/0000000000000007/chunks-v1/000000000000000a.{part}"));
        assert_eq!(decide(OWNER, vec![tier()]), Deletion { objects: objects.into(), chunks: vec![10] });
    }

    #[test]
    fn a_backup_in_any_tier_holds_the_chunks_that_it_may_refer_to() {
        let holds = |id, chunk_bound| {
            let backups = vec![TierBackup { id, chunk_bound, ..TierBackup::default() }];
            decide(OWNER, vec![tier(), TierRow { id: 2, backups, ..tier() }]) == Deletion::default()
        };
        assert!(holds(5, Some(11)));
        assert!(holds(5, None), "it is still being exported");
        assert!(!holds(5, Some(10)), "the chunk is newer");
        assert!(!holds(6, None), "it began after the drop");
    }

    #[test]
    fn objects_that_another_cluster_may_use_stay() {
        let restored = || vec![TierRow { awaits_adoption: true, ..tier() }];
        assert_eq!(decide(FORMER_OWNER, restored()), Deletion::default());
        assert_eq!(decide(OWNER, restored()).chunks, [10]);
        assert_eq!(decide(FORMER_OWNER, vec![tier()]).chunks, [10], "adopted");
        assert_eq!(
            decide(CLAIMED_OWNER, vec![TierRow { owner: CLAIMED_OWNER, ..tier() }]),
            Deletion::default()
        );
        assert_eq!(decide(99, vec![tier()]), Deletion::default());
        assert_eq!(decide(OWNER, Vec::new()), Deletion::default(), "the tier was removed meanwhile");
    }

    #[test]
    fn a_former_owner_is_listed_only_after_adoption_and_without_newer_chunks() {
        let plain = ClusterRow::default();
        let keeps_newer = ClusterRow { newer: vec![Default::default()], ..ClusterRow::default() };
        assert_eq!(owners_to_list(&tier(), &plain), [FORMER_OWNER, OWNER]);
        assert_eq!(owners_to_list(&tier(), &keeps_newer), [OWNER]);
        assert_eq!(owners_to_list(&TierRow { awaits_adoption: true, ..tier() }, &plain), [OWNER]);
    }

    #[test]
    fn only_old_owners_without_objects_and_backups_are_spent() {
        let former_owners = (1..).take(RECENT_OWNERS + 3).collect();
        let backups = vec![TierBackup { owner: 2, ..TierBackup::default() }];
        assert_eq!(spent_owners(&TierRow { former_owners, backups, ..tier() }, |owner| owner != 1), [3]);
    }

    #[test]
    fn a_listing_deletes_only_objects_that_are_known_to_be_abandoned() {
        let page = ["0000000000000001.0", "0000000000000002.0", "0000000000000002.bak"].map(str::to_owned);
        let selected = select_abandoned("d", &page, |chunk| Ok(chunk != ChunkId(1)));
        assert_eq!(selected.unwrap(), ["d/0000000000000002.0"]);
        assert!(select_abandoned("d", &page, |_| Err(io::Error::other("unreadable"))).is_err());
    }
}
