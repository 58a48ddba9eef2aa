//! Write path snapshots, for the takeover of a session by another process. Buffered data is committed first,
//! so a snapshot has only open chunks and unreported errors.

use super::PoolPolicy;
use super::core::Core;
use super::inode::Inode;
use crate::data::DataPlane;
use dfs_proto::{FsError, InodeNo, takeover};
use futures::StreamExt;

/// How many inodes are flushed concurrently.
const FLUSHES_AT_ONCE: usize = 256;

impl DataPlane {
    /// Commits the data that is buffered now. Unlike a flush, it leaves every error
    /// unreported.
    pub(crate) async fn write_back(&self) {
        let dirty = self.writer.with(|core, _| {
            let dirty = core.inodes.iter().filter(|(_, inode)| !inode.is_clean());
            dirty.map(|(ino, _)| *ino).collect::<Vec<_>>()
        });
        let flush = |ino| async move {
            // A dropped error stays pending for the writer.
            let _pending = self.writer.wait_for(ino, |core, now| core.flush(ino, now)).await;
        };
        futures::stream::iter(dirty).for_each_concurrent(FLUSHES_AT_ONCE, flush).await;
    }

    /// The open chunks and the unreported errors. None: data, an allocation or a seal request is in flight.
    pub(crate) fn snapshot(&self) -> Option<(Vec<u64>, Vec<takeover::WriteBackError>)> {
        self.writer.with(|core, _| is_quiet(core).then(|| (open_chunks(core), pending_errors(core))))
    }

    pub(crate) fn has_unreported_error(&self, ino: InodeNo) -> bool {
        self.writer.with(|core, _| {
            core.inodes.get(&ino).is_some_and(|inode| inode.error.is_some() || inode.told_write.is_some())
        })
    }

    pub(crate) fn restore_errors(&self, errors: Vec<takeover::WriteBackError>) {
        self.writer.with(|core, now| {
            for saved in errors {
                let ino = InodeNo(saved.ino);
                if let Some(error) = saved.unreported {
                    core.keep_error(ino, error.into(), saved.reported_to_sync, now);
                }
                if let Some(error) = saved.reported_to_write {
                    core.keep_write_error(ino, &error.into(), now);
                }
            }
        });
    }

    /// The inode's chunk policy, if it is not the default.
    pub(crate) fn saved_policy(&self, ino: InodeNo) -> Option<takeover::Policy> {
        let PoolPolicy { replicas, chunk_size, min_replicas, class, is_strict } =
            self.writer.with(|core, _| core.policies.peek(&ino).copied())?;
        Some(takeover::Policy { replicas, chunk_size, min_replicas, class, is_strict })
    }

    pub(crate) fn restore_policy(&self, ino: InodeNo, saved: takeover::Policy) {
        let takeover::Policy { replicas, chunk_size, min_replicas, class, is_strict } = saved;
        self.writer.set_policy(ino, PoolPolicy { replicas, chunk_size, min_replicas, class, is_strict });
    }
}

fn is_quiet(core: &Core) -> bool {
    core.inodes.values().all(Inode::is_clean)
        && core.seals == 0
        && !core.pools.values().any(|pool| pool.allocating)
}

fn open_chunks(core: &Core) -> Vec<u64> {
    let spares = core.pools.values().flat_map(|pool| &pool.spares).map(|spare| spare.access.chunk);
    core.chunks.keys().map(|id| id.get()).chain(spares).collect()
}

fn pending_errors(core: &Core) -> Vec<takeover::WriteBackError> {
    let failed = core.inodes.iter().filter(|(_, inode)| inode.error.is_some() || inode.told_write.is_some());
    let saved = failed.map(|(ino, inode)| takeover::WriteBackError {
        ino: ino.get(),
        unreported: inode.error.clone().map(FsError::into),
        reported_to_sync: inode.told_sync,
        reported_to_write: inode.told_write.clone().map(FsError::into),
    });
    saved.collect()
}
