//! Moves a sealed chunk to another disk of its daemon. The leader learns of it only if the class changes.
//!
//! The copy is a staged replica: verified, synced and renamed before the old file is removed. A crash in
//! between leaves two files, of which `duplicates.rs` keeps one.

use super::DataDir;
use crate::store::Store;
use crate::store::chunk::{Chunk, Phase};
use crate::store::commands::CommandOutcome;
use crate::store::queue::ChunkCommand;
use crate::store::staged_replica::StagedReplica;
use dfs_proto::error::ErrorCode;
use dfs_proto::{ChunkId, FsResult};
use std::sync::Arc;

/// What a data directory holds.
#[derive(Default)]
pub struct Contents {
    /// With the size of each file, in the order of their ids.
    pub sealed: Vec<(ChunkId, u64)>,
    pub unsealed: Vec<ChunkId>,
    /// The chunks whose file in use is on another disk.
    pub duplicates: Vec<ChunkId>,
    /// The replicas that are being built.
    pub staged: usize,
}

impl Contents {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.sealed.is_empty() && self.unsealed.is_empty() && self.duplicates.is_empty() && self.staged == 0
    }
}

/// A finished copy of one of a chunk's files.
pub struct Move {
    copy: StagedReplica,
    generation: u64,
}

impl Move {
    pub(in crate::store) fn target(&self) -> Arc<DataDir> {
        self.copy.dir()
    }
}

impl Chunk {
    /// Blocks.
    fn copy_to(&self, target: Arc<DataDir>) -> FsResult<Move> {
        let state = self.snapshot();
        let (Some((source, _)), Phase::Sealed) = (&state.place, state.phase) else {
            return Err(self.error(ErrorCode::ErrorNoChunk, "it was deleted meanwhile"));
        };

        let mut copy = self.shared.draft_in(target, self.id, state.epoch, state.capacity, state.length)?;
        while copy.length() < state.length {
            let call = source.reads.begin();
            let records = self.checked_read(|| self.records(copy.length(), state.length))?;
            drop(call);
            copy.add(&records)?;
        }

        if copy.digest() != state.digest {
            return Err(self.corrupt(state.length, "it is not the file that was sealed"));
        }
        copy.finish()?;
        Ok(Move { copy, generation: state.generation })
    }

    /// Installs the copy, unless that would undo a deletion or a repair. Blocks.
    pub(in crate::store) fn complete_move(
        &self,
        Move { copy, generation }: Move,
    ) -> FsResult<CommandOutcome> {
        if self.snapshot().generation != generation {
            return Err(self.error(ErrorCode::ErrorNoChunk, "it was deleted or replaced meanwhile"));
        }
        if !copy.dir().is_usable() {
            return Err(self.error(ErrorCode::ErrorIo, "the disk that it was copied to has failed"));
        }
        self.install(copy)
    }
}

impl Store {
    /// Every chunk, and every duplicate file of one.
    pub(super) fn files_of_chunks(&self) -> Vec<Arc<Chunk>> {
        let mut chunks: Vec<_> = self.0.chunks.lock().values().cloned().collect();
        chunks.extend(self.0.spares.lock().values().flatten().cloned());
        chunks
    }

    pub(crate) fn contents(&self, dir: &Arc<DataDir>) -> Contents {
        // A staged replica becomes a chunk before it leaves this list, so the order misses none.
        let staged = self.0.drafts.lock().values().filter(|other| Arc::ptr_eq(other, dir)).count();
        let mut contents = Contents { staged, ..Contents::default() };

        for chunk in self.files_of_chunks() {
            let state = chunk.snapshot();
            if !state.place.is_some_and(|(other, _)| Arc::ptr_eq(&other, dir)) {
                continue;
            }

            if !self.known(chunk.id).is_some_and(|used| Arc::ptr_eq(&used, &chunk)) {
                contents.duplicates.push(chunk.id);
            } else if state.phase == Phase::Sealed {
                contents.sealed.push((chunk.id, state.file_bytes));
            } else {
                contents.unsealed.push(chunk.id);
            }
        }

        contents.sealed.sort_unstable();
        contents
    }

    /// Moves a sealed chunk.
    ///
    /// # Errors
    /// ERROR_NO_CHUNK when it was deleted or replaced; ERROR_BUSY while it is being repaired; ERROR_CORRUPT;
    /// ERROR_NO_SPACE; disk errors.
    pub(crate) async fn move_chunk(&self, id: ChunkId, target: Arc<DataDir>) -> FsResult<()> {
        let chunk = self.existing(id)?;
        let changes_class = chunk.dir().is_some_and(|source| source.class() != target.class());
        let copied = self.0.env.blocking(move || Ok(chunk.copy_to(target))).await??;
        self.order(id, ChunkCommand::Move(Box::new(copied))).await?;

        if changes_class {
            self.note(id);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::disk::TestDisk;
    use crate::store::tests::{ID, build, bytes_of, code, read, store_of};
    use dfs_proto::Epoch;
    use std::path::Path;

    const LENGTHS: [usize; 2] = [100, 20_000];

    /// A store with a sealed chunk in `/a`, and its empty directory `/b`.
    async fn sealed(disk: &TestDisk) -> (Store, Arc<DataDir>) {
        let store = store_of(disk, None, &["/a"]).await;
        build(&store, &LENGTHS, true).await;
        store.order(ID, ChunkCommand::Seal { epoch: Epoch(2), length: 20_100 }).await.expect("sealed");

        let target = DataDir::new("/b".into(), None);
        store.attach(Arc::clone(&target), false).await;
        (store, target)
    }

    #[tokio::test]
    async fn a_moved_chunk_is_the_same_also_after_a_restart() {
        let disk = TestDisk::default();
        let (store, target) = sealed(&disk).await;
        let before = store.report();
        store.move_chunk(ID, Arc::clone(&target)).await.expect("moved");

        let source = store.0.dirs.find(Path::new("/a")).expect("there");
        assert!(store.contents(&source).is_empty() && source.used_bytes() == 0);
        assert_eq!(disk.files(), [target.chunk_path(ID)]);
        for store in [store, store_of(&disk, None, &["/b"]).await] {
            assert_eq!(store.report(), before);
            assert_eq!(read(&store, 0, 20_100).await.expect("read"), bytes_of(&LENGTHS));
        }
    }

    #[tokio::test]
    async fn a_power_cut_at_any_step_of_a_move_leaves_the_chunk() {
        for keeps_unsynced in [false, true] {
            for changes in 0.. {
                let disk = TestDisk::default();
                let (store, target) = sealed(&disk).await;
                let before = store.report();

                *disk.faults.changes_left.lock() = Some(changes);
                let is_complete = store.move_chunk(ID, target).await.is_ok() && disk.files().len() == 1;
                disk.cut_power(|| keeps_unsynced);

                let store = store_of(&disk, None, &["/a", "/b"]).await;
                assert_eq!(store.report(), before, "after {changes} changes");
                store.order(ID, ChunkCommand::DropSpares).await.expect("verified");
                assert_eq!(disk.files().len(), 1);
                assert_eq!(read(&store, 0, 20_100).await.expect("read"), bytes_of(&LENGTHS));
                if is_complete {
                    assert!(changes > 3, "the earlier moves were cut");
                    break;
                }
            }
        }
    }

    #[tokio::test]
    async fn a_move_does_not_undo_a_deletion() {
        let disk = TestDisk::default();
        let (store, target) = sealed(&disk).await;
        let copied = store.known(ID).expect("known").copy_to(Arc::clone(&target)).expect("copied");
        assert!(!store.contents(&target).is_empty());

        store.order(ID, ChunkCommand::Delete).await.expect("deleted");
        assert_eq!(
            code(store.order(ID, ChunkCommand::Move(Box::new(copied))).await),
            ErrorCode::ErrorNoChunk
        );
        assert!(disk.files().is_empty() && store.contents(&target).is_empty());
    }

    #[tokio::test]
    async fn a_damaged_chunk_stays_and_is_reported() {
        let disk = TestDisk::default();
        let (store, target) = sealed(&disk).await;
        let files = disk.files();
        disk.tamper(&files[0], |bytes| bytes[1_000] ^= 1);

        assert_eq!(code(store.move_chunk(ID, target).await), ErrorCode::ErrorCorrupt);
        assert!(disk.files() == files && store.report()[0].damaged);
    }

    #[tokio::test]
    async fn the_chunks_of_a_removed_disk_are_forgotten_and_stay_on_it() {
        let disk = TestDisk::default();
        let (store, _) = sealed(&disk).await;
        let before = store.report();

        store.detach(&store.0.dirs.find(Path::new("/a")).expect("there"));
        store.forget_detached().await;
        assert!(store.report().is_empty() && !store.has_chunks_at(Path::new("/a")));
        assert_eq!(disk.files().len(), 1);
        assert_eq!(store_of(&disk, None, &["/a"]).await.report(), before);
    }
}
