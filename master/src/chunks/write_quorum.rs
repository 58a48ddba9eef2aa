//! The write quorum (I12) where placement cannot enforce it: rewrites, copies by reference, and clients that
//! allocate chunks without knowing a file's quorum.

use super::manager::ChunkManager;
use crate::leader::store_failed;
use crate::state::{self, write_quorum};
use dfs_proto::limits::{LAYOUT_SLICES_MAX, REPLICAS_MAX};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, ErrorCode, InodeRow, Kind};
use dfs_proto::{ChunkId, FsError, FsResult, InodeNo};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// How often the commit of one file is refused before its writer gets an error, and for how long refusals
/// count.
const RETRIES: u32 = 8;
const REMEMBERED: Duration = Duration::from_secs(60);
/// The most files of one session whose refusals are counted. Further ones fail at once.
const FILES_MAX: usize = 4096;
/// The most files whose settings one rewrite reads. Beyond that it waits until all replicas can be placed.
const SOURCE_FILES_MAX: usize = 8192;
/// Inodes examined at once. They are read in order.
const INODE_PAGE: usize = 1024;

/// The quorum of a file with this replication factor and this `min_replicas` of its own (0: none).
pub fn required(manager: &ChunkManager, own: u32, replicas: u32) -> usize {
    let setting = if own == 0 { manager.leader.master.settings.min_replicas } else { own };
    write_quorum::required(setting, replicas, manager.nodes.registered())
}

/// Whether too few daemons respond to store data with the default policy.
pub fn daemons_are_away(manager: &ChunkManager) -> bool {
    manager.nodes.too_few_respond(required(manager, 0, manager.leader.replicas))
}

/// The first file or directory whose writes need more than `left` daemons, and how many they need.
pub async fn find_above(manager: &ChunkManager, left: usize) -> std::io::Result<Option<(InodeNo, usize)>> {
    let highest_possible = required(manager, REPLICAS_MAX, REPLICAS_MAX);
    if left >= highest_possible {
        return Ok(None);
    }

    let mut after = Some(InodeNo(0));
    while let Some(cursor) = after {
        let page = state::inode_rows(&*manager.kv(), cursor, INODE_PAGE)?;
        for (ino, row) in &page {
            if let Some(needed) = own_quorum(manager, row).filter(|needed| *needed > left) {
                return Ok(Some((*ino, needed)));
            }
        }

        after = page.last().map(|(ino, _)| *ino);
        tokio::task::yield_now().await;
    }
    Ok(None)
}

/// None: the inode has the cluster's policy, has been removed, or takes no data.
fn own_quorum(manager: &ChunkManager, row: &InodeRow) -> Option<usize> {
    let attr = row.attr.as_ref()?;
    let has_policy = attr.min_replicas != 0 || attr.replicas != 0;
    let takes_data = matches!(attr.kind(), Kind::File | Kind::Dir) && attr.nlink > 0 && !row.trashed;

    let replicas = if attr.replicas == 0 { manager.leader.replicas } else { attr.replicas };
    (has_policy && takes_data).then(|| required(manager, attr.min_replicas, replicas))
}

/// Whether `copies` replicas satisfy the own `min_replicas` of every file with data in `sources`. False if
/// that cannot be established.
pub async fn satisfies_files(
    manager: &ChunkManager,
    sources: &[v1::ChunkState],
    replicas: u32,
    copies: usize,
) -> bool {
    if copies >= required(manager, replicas, replicas) {
        return true;
    }

    let mut budget = SOURCE_FILES_MAX;
    for source in sources {
        match highest_setting(&*manager.kv(), ChunkId(source.chunk), budget) {
            Ok((own, files)) if files < budget && copies >= required(manager, own, replicas) => {
                budget -= files;
            }
            Ok(_) => return false,
            Err(error) => {
                store_failed("reading the files of a chunk", &error);
                return false;
            }
        }

        tokio::task::yield_now().await;
    }

    true
}

/// The highest own `min_replicas` among up to `limit` files of a chunk, and how many files were read.
fn highest_setting(kv: &dyn state::Kv, chunk: ChunkId, limit: usize) -> std::io::Result<(u32, usize)> {
    let files = state::files_in(kv, chunk, limit)?;
    let mut highest = 0;
    for ino in &files {
        highest = highest.max(state::attr(kv, *ino)?.map_or(0, |attr| attr.min_replicas));
    }
    Ok((highest, files.len()))
}

/// Refuses a copy by reference of bytes that have fewer replicas than the target's quorum. The kernel then
/// copies the bytes.
pub fn check_copy(manager: &ChunkManager, copy: &v1::CopyRange) -> FsResult<()> {
    let kv = manager.kv();
    let failed = |error| store_failed("reading the source of a copy", &error);
    let target = state::attr(&*kv, InodeNo(copy.to)).map_err(failed)?;
    let source = state::layout(&*kv, InodeNo(copy.from), copy.from_offset, copy.length, LAYOUT_SLICES_MAX);
    // The state machine refuses what else is wrong with the copy.
    let (Some(target), Ok(source)) = (target, source.map_err(failed)?) else { return Ok(()) };

    let replicas = if target.replicas == 0 { manager.leader.replicas } else { target.replicas };
    let required = required(manager, target.min_replicas, replicas);
    if source.chunks.iter().all(|chunk| chunk.form.is_some() || chunk.replicas.len() >= required) {
        return Ok(());
    }

    let text =
        format!("the source has fewer than the {required} replicas that the target needs (min_replicas)");
    Err(FsError::new(ErrorCode::ErrorNotSupported, text))
}

/// For each file of one session: how often its commits were refused for its quorum, and when last. A leaf
/// lock.
#[derive(Default)]
pub struct Retries(Mutex<BTreeMap<u64, (u32, Duration)>>);

impl Retries {
    /// Turns a refusal that has repeated too often into an error. A client that does not know the file's
    /// quorum would otherwise send the bytes to chunks with too few replicas for ever.
    pub fn limit(&self, ino: u64, answer: &mut v1::Answer, now: Duration) {
        let Some(Body::Failure(failure)) = &mut answer.body else { return };
        if !write_quorum::is_commit_refusal(failure) {
            return;
        }
        let mut files = self.0.lock();
        files.retain(|_, (_, last)| now < *last + REMEMBERED);
        let count = files.get(&ino).map_or(1, |(count, _)| count + 1);
        if count < RETRIES && files.len() < FILES_MAX {
            files.insert(ino, (count, now));
        } else {
            failure.set_code(ErrorCode::ErrorIo);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::reply::failed;

    #[test]
    fn only_a_refusal_for_the_quorum_that_repeats_becomes_an_error() {
        let retries = Retries::default();
        let code = |ino, error: FsError, now| {
            let mut answer = failed(error);
            retries.limit(ino, &mut answer, now);
            let Some(Body::Failure(failure)) = answer.body else { panic!("not a failure") };
            failure.code()
        };

        let refusal = || write_quorum::commit_refusal(2, 3);
        let start = Duration::ZERO;
        for _ in 1..RETRIES {
            assert_eq!(code(1, refusal(), start), ErrorCode::ErrorStaleEpoch);
        }
        assert_eq!(code(1, refusal(), start), ErrorCode::ErrorIo);
        assert_eq!(code(1, ErrorCode::ErrorStaleEpoch.into(), start), ErrorCode::ErrorStaleEpoch);
        assert_eq!(code(2, refusal(), start), ErrorCode::ErrorStaleEpoch);
        assert_eq!(code(1, refusal(), REMEMBERED), ErrorCode::ErrorStaleEpoch);
    }
}
