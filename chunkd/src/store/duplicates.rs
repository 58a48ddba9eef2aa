//! Duplicate replicas: chunks that have a file in more than one data directory.
//!
//! A disk can return with replicas that were re-replicated to another disk in its absence. The store uses the
//! better file: a sealed one, then the one with the newer epoch, then the longer one. It keeps the others
//! until that file is sealed and fully verified.

use super::Store;
use super::chunk::{Chunk, ChunkState, Phase};
use super::commands::CommandOutcome;
use super::dirs::DataDir;
use super::queue::ChunkCommand;
use dfs_proto::error::ErrorCode;
use dfs_proto::{ChunkId, Epoch, FsResult};
use std::sync::Arc;
use std::time::Duration;

/// Bytes a second that are verified so that other files of the same chunks can go.
const BANDWIDTH: u64 = 64 << 20;
/// The pause after which those are looked at again that had to stay.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

impl Chunk {
    /// Which of two files of a chunk is used: the greater one.
    pub(super) fn rank(&self) -> (bool, Epoch, u64) {
        let state = self.state.lock();
        let sealed = state.phase == Phase::Sealed;
        // As long as it is not sealed, bytes count that perhaps nobody else has. The epoch is that of all
        // files together.
        (sealed, if sealed { state.epoch } else { Epoch(0) }, state.length)
    }

    /// What another file of this chunk was fenced against is refused here, too.
    pub(super) fn follow_epoch(&self, other: &Self) {
        let epoch = other.state.lock().epoch;
        let mut state = self.state.lock();
        if state.phase != Phase::Sealed {
            state.epoch = state.epoch.max(epoch);
        }
    }

    /// Takes in another file of this chunk, which is used if it is the better one.
    pub(super) fn adopt_duplicate(&self, other: Arc<Self>) -> CommandOutcome {
        let has_failed = |chunk: &Self| chunk.dir().is_some_and(|dir| dir.has_failed());
        let is_better = (other.rank(), !has_failed(&other)) > (self.rank(), !has_failed(self));
        if self.phase() == Phase::Absent || is_better {
            // A sync of one file must not be credited to the other.
            let _sync_guard = self.syncing.lock();
            let mut here = self.state.lock();
            let mut there = other.state.lock();
            std::mem::swap(&mut *here, &mut *there);
            std::mem::swap(&mut *self.index.lock(), &mut *other.index.lock());
        }
        if other.phase() != Phase::Absent {
            self.follow_epoch(&other);
            self.shared.spares.lock().entry(self.id).or_default().push(other);
        }
        self.settled()
    }

    /// Removes the other files of this chunk that are not needed any more; all of them when it was deleted.
    /// One of them takes the place of the file that is used if that is damaged. Blocks.
    ///
    /// # Errors
    /// ERROR_CORRUPT when the file that is used is damaged and no other one can replace it; what the disk
    /// says.
    pub(super) fn drop_spares(&self) -> FsResult<CommandOutcome> {
        let Some(mut spares) = self.shared.spares.lock().remove(&self.id) else { return Ok(self.settled()) };
        let result = self.delete_redundant(&mut spares);
        if !spares.is_empty() {
            self.shared.spares.lock().insert(self.id, spares);
        }
        result
    }

    fn delete_redundant(&self, spares: &mut Vec<Arc<Self>>) -> FsResult<CommandOutcome> {
        let used = self.snapshot();
        let path_of = |state: &ChunkState| state.place.as_ref().map(|(_, path)| path.clone());
        // A copy may have been put over one of them.
        spares.retain(|spare| {
            let state = spare.snapshot();
            let is_other = path_of(&state) != path_of(&used);
            if let Some((dir, _)) = state.place.as_ref().filter(|_| !is_other) {
                dir.account(0, state.file_bytes);
            }
            is_other
        });

        let is_same = |state: &ChunkState| (state.length, state.digest) == (used.length, used.digest);
        if used.phase != Phase::Absent {
            let is_redundant = |spare: &Arc<Self>| {
                let state = spare.snapshot();
                state.phase != Phase::Sealed || is_same(&state)
            };
            let has_failed = used.place.as_ref().is_some_and(|(dir, _)| dir.failure().is_some());
            if used.phase != Phase::Sealed || has_failed || !spares.iter().any(is_redundant) {
                return Ok(self.settled());
            }

            // What a start found may be in the machine's memory only.
            self.sync()?;
            if let Err(error) = self.checked_read(|| self.verify()) {
                let is_good = |spare: &&Arc<Self>| spare.phase() == Phase::Sealed && spare.verify().is_ok();
                let good = spares.iter().filter(|spare| is_same(&spare.snapshot())).find(is_good);
                let Some(good) = good.filter(|_| error.code == ErrorCode::ErrorCorrupt) else {
                    return Err(error);
                };

                tracing::warn!(chunk = %self.id, %error, "switching to a duplicate file of this chunk");
                // A sync of one file must not be credited to the other.
                let _sync_guard = self.syncing.lock();
                std::mem::swap(&mut *self.state.lock(), &mut *good.state.lock());
                self.shared.note(self.id);
                return Ok(self.settled());
            }
        }

        while let Some(at) = spares.iter().position(|spare| {
            let state = spare.snapshot();
            // One whose disk stands still has to wait, and nobody for it.
            let is_stalled = |dir: Arc<DataDir>| dir.changes.stalled_for() >= self.shared.dirs.patience;
            if spare.dir().is_some_and(is_stalled) {
                return false;
            }
            used.phase == Phase::Absent || state.phase != Phase::Sealed || is_same(&state)
        }) {
            spares[at].delete()?;
            spares.swap_remove(at);
        }

        Ok(self.settled())
    }
}

impl Store {
    /// Removes what is left of chunks in directories where they are not used, slowly, until nothing is.
    pub async fn drop_spares(&self) {
        loop {
            let chunks: Vec<ChunkId> = self.0.spares.lock().keys().copied().collect();
            let may_find_more = || self.0.dirs.all().any(|dir| dir.is_unread() && !dir.has_failed());
            if chunks.is_empty() && !may_find_more() {
                return;
            }

            for chunk in chunks {
                let bytes = match self.order(chunk, ChunkCommand::DropSpares).await {
                    Ok(settled) => settled.length,
                    Err(error) => {
                        tracing::warn!(%error, "cannot remove a duplicate file of this chunk");
                        0
                    }
                };
                tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / BANDWIDTH as f64)).await;
            }

            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::recovery::{self, Opened};
    use super::*;
    use crate::store::tests::disk::TestDisk;
    use crate::store::tests::{ID, build, bytes_of, code, payload, read, record, store_of};

    const LENGTHS: [usize; 2] = [100, 20_000];

    /// A disk that was away while the chunk was made on another one, and both of them now.
    async fn twice(disk: &TestDisk) -> Store {
        for dir in ["/a", "/b"] {
            let store = store_of(disk, None, &[dir]).await;
            build(&store, &LENGTHS, true).await;
            store.order(ID, ChunkCommand::Seal { epoch: Epoch(2), length: 20_100 }).await.expect("sealed");
        }
        store_of(disk, None, &["/a", "/b"]).await
    }

    async fn is_whole(store: &Store) -> bool {
        read(store, 0, 20_100).await.is_ok_and(|bytes| bytes == bytes_of(&LENGTHS))
    }

    #[tokio::test]
    async fn one_of_two_files_goes_when_the_other_one_is_known_to_be_good() {
        let disk = TestDisk::default();
        let store = twice(&disk).await;
        assert_eq!((disk.files().len(), store.count()), (2, 1));
        store.order(ID, ChunkCommand::DropSpares).await.expect("verified");
        assert!(disk.files().len() == 1 && is_whole(&store).await);
        let used = disk.content(&disk.files()[0]).expect("there").len() as u64;
        assert_eq!(store.0.dirs.totals().used_bytes, used);
        store.drop_spares().await;
    }

    #[tokio::test]
    async fn the_only_good_file_stays_and_is_used() {
        for damaged in ["/a", "/b"] {
            let disk = TestDisk::default();
            let store = twice(&disk).await;
            let path = disk.files().into_iter().find(|path| path.starts_with(damaged)).expect("there");
            disk.tamper(&path, |bytes| bytes[1_000] ^= 1);
            for _ in 0..2 {
                store.order(ID, ChunkCommand::DropSpares).await.expect("one is good");
                assert!(is_whole(&store).await);
            }
            assert!(disk.files().len() == 1 && disk.files()[0] != path, "{damaged}");
            assert!(!store.report()[0].damaged);
        }

        let disk = TestDisk::default();
        let store = twice(&disk).await;
        for path in disk.files() {
            disk.tamper(&path, |bytes| bytes[1_000] ^= 1);
        }
        assert_eq!(code(store.order(ID, ChunkCommand::DropSpares).await), ErrorCode::ErrorCorrupt);
        assert!(disk.files().len() == 2 && store.report()[0].damaged);
    }

    #[tokio::test]
    async fn bytes_are_kept_and_so_is_the_fence_that_came_while_they_were_away() {
        let disk = TestDisk::default();
        build(&store_of(&disk, None, &["/a"]).await, &LENGTHS, true).await;
        store_of(&disk, None, &["/b"]).await.order(ID, ChunkCommand::Fence(Epoch(2))).await.expect("fenced");
        let store = store_of(&disk, None, &["/a", "/b"]).await;
        assert_eq!((store.report()[0].epoch, store.report()[0].length), (2, 20_100));
        let late = store.append(ID, record(1, 20_100, payload(0, 10)), false).await;
        assert_eq!(code(late), ErrorCode::ErrorStaleEpoch);
        store.order(ID, ChunkCommand::DropSpares).await.expect("nothing to do yet");
        assert_eq!(disk.files().len(), 2, "the fence is in the other file");
        store.order(ID, ChunkCommand::Seal { epoch: Epoch(2), length: 20_100 }).await.expect("sealed");
        store.order(ID, ChunkCommand::DropSpares).await.expect("verified");
        assert!(disk.files().len() == 1 && is_whole(&store).await);
    }

    #[tokio::test]
    async fn a_file_that_is_found_late_is_used_if_it_is_the_better_one() {
        let disk = TestDisk::default();
        build(&store_of(&disk, None, &["/a"]).await, &LENGTHS, true).await;
        for is_fenced in [false, true] {
            let store = store_of(&disk, None, &["/b"]).await;
            if is_fenced {
                store.order(ID, ChunkCommand::Fence(Epoch(2))).await.expect("an empty one is made");
            }

            let dir = DataDir::new("/a".into(), None);
            let opened = recovery::open(&disk, &dir.chunk_path(ID), ID, store.0.cluster).expect("read");
            let Opened::Chunk(found) = opened else { panic!("it is a chunk") };

            let late = Arc::new(Chunk::found(ID, Arc::clone(&store.0), &dir, found));
            store.order(ID, ChunkCommand::TakeIn(late)).await.expect("taken in");
            assert!(is_whole(&store).await);
            assert_eq!(store.report()[0].epoch, if is_fenced { 2 } else { 1 });
            assert_eq!(store.0.spares.lock().len(), usize::from(is_fenced));
        }
    }

    #[tokio::test]
    async fn a_deleted_chunk_leaves_no_file_anywhere() {
        let disk = TestDisk::default();
        let store = twice(&disk).await;
        store.order(ID, ChunkCommand::Delete).await.expect("deleted");
        assert!(disk.files().is_empty());
        assert_eq!((store.count(), store.0.dirs.totals().used_bytes), (0, 0));
    }
}
