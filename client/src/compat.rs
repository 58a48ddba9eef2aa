//! Compatibility aliases: the earlier paths and names of public items, hidden from the documentation.
//!
//! `read` and `write` are re-exported from the crate root. `methods` has the earlier names of methods.
//! Each other module here is glob-imported by the
//! module of the same name. Code in this crate uses none of them. `tests/compat/` checks that every path
//! resolves.

pub use crate::data::read::ShortCircuitReads as ReadsHere;

pub mod cache {
    #[doc(hidden)]
    pub use crate::cache::MutationGuard as Underway;
}

pub mod data {
    #[doc(hidden)]
    pub use crate::data::WriteBackError as Loss;
}

pub mod leases {
    #[doc(hidden)]
    pub use crate::leases::LeaseTerm as Term;
}

pub mod read {
    #[doc(hidden)]
    pub use crate::data::read::{ANY_VERSION, ReadState, ShortCircuitReads as ReadsHere};

    pub mod ahead {
        #[doc(hidden)]
        pub use crate::data::read::readahead::{BLOCK, Plan, ReadState};
    }

    pub mod cache {
        #[doc(hidden)]
        pub use crate::data::read::block_cache::{BlockCache as Blocks, Run};
    }

    pub mod layout {
        #[doc(hidden)]
        pub use crate::data::read::layout::{LayoutTicket as Asked, Layouts, Segment, complete_to};
    }
}

pub mod session {
    #[doc(hidden)]
    pub use crate::session::{
        FailedOp as Undone, LeaseRecall as Leaving, PendingOp as Promise, QueuePosition as Place,
        Response as Heard, SessionEvent as Wanted,
    };
}

pub mod write {
    #[doc(hidden)]
    pub use crate::data::write::{CommitId, Policy, RunNo, Settings, Under, Waiter};
    use crate::{data::write::Action as PoolAction, session::QueuePosition};
    use dfs_proto::{ChunkId, FsResult, InodeNo, NodeId, v1};

    /// [`PoolAction`] for pools that are keyed by [`Policy`].
    ///
    /// It is an enum of its own because a type alias does not allow `use Action::*`, and a default type
    /// parameter does not apply to an expression such as `Action::Seal { .. }`.
    #[doc(hidden)]
    #[derive(Clone, Debug, PartialEq)]
    pub enum Action {
        Append {
            address: String,
            request: v1::AppendRequest,
        },
        Commit {
            ino: InodeNo,
            id: CommitId,
            cred: v1::Cred,
            commit: v1::Commit,
            last_for: Vec<QueuePosition>,
            made: Vec<v1::CommitSlice>,
        },
        Alloc {
            policy: Policy,
            count: u32,
        },
        Seal {
            chunk: ChunkId,
            failed: bool,
            suspects: Vec<NodeId>,
        },
        Wake {
            ino: InodeNo,
            waiter: Waiter,
            result: FsResult<Option<v1::Attr>>,
        },
        Keep {
            chunk: ChunkId,
            offset: u64,
            bytes: bytes::Bytes,
        },
    }

    impl core::Core {
        /// Takes the pending actions, in order.
        #[doc(hidden)]
        pub fn take_actions(&mut self) -> Vec<Action> {
            let convert = |action| match action {
                PoolAction::Append { address, request, encryption } => Action::Append {
                    address,
                    request: crate::data::encrypt::apply(request, encryption.as_ref()),
                },
                PoolAction::Commit { ino, id, cred, commit, last_for, made } => {
                    Action::Commit { ino, id, cred, commit, last_for, made }
                }
                PoolAction::Alloc { policy, count } => Action::Alloc { policy, count },
                PoolAction::Seal { chunk, failed, suspects } => Action::Seal { chunk, failed, suspects },
                PoolAction::Wake { ino, waiter, result } => Action::Wake { ino, waiter, result },
                PoolAction::Keep { chunk, offset, bytes } => Action::Keep { chunk, offset, bytes },
            };
            self.drain_actions().into_iter().map(convert).collect()
        }
    }

    pub mod attrs {
        #[doc(hidden)]
        pub use crate::data::write::attrs::{AttrSet, PendingAttrs as Pending};
    }

    pub mod chunk {
        #[doc(hidden)]
        pub use crate::data::write::chunk_pool::{
            CHUNKS_MAX, CONGESTED_BYTES, KEEP_WHOLE, OPEN_MAX, Pool, SEALS_MAX, STRIPES, Spare, WINDOW_ALL,
            WINDOW_BYTES, WINDOW_RECORDS, is_old,
        };
        #[doc(hidden)]
        pub type OpenChunk = crate::data::write::chunk_pool::OpenChunk<super::Policy>;
    }

    pub mod commit {
        #[doc(hidden)]
        pub use crate::data::write::commit::slices;
    }

    pub mod core {
        #[doc(hidden)]
        pub use crate::data::write::core::Dirty;
        #[doc(hidden)]
        pub type Core = crate::data::write::core::Core<super::Policy>;
    }

    pub mod extents {
        #[doc(hidden)]
        pub use crate::data::write::extents::{Extents, Run};
    }

    pub mod inode {
        #[doc(hidden)]
        pub use crate::data::write::inode::{Committing, Record};
        #[doc(hidden)]
        pub type Inode = crate::data::write::inode::Inode<super::Policy>;
    }

    pub mod unheard {
        #[doc(hidden)]
        pub use crate::data::write::errors::WriteBackError as Loss;
    }
}

mod methods {
    use crate::cache::Cache;
    use crate::data::DataPlane;
    use crate::data::write::{PoolKey, core::Core};
    use crate::leases::{Kind, LeaseTerm, Leases, Unclean};
    use crate::session::Session;
    use crate::{Attr, Client, Cred, FsError, FsResult, InodeNo, v1};
    use bytes::Bytes;
    use std::time::Duration;

    #[doc(hidden)]
    impl Cache {
        pub fn did(&self, attr: &Attr) {
            self.apply_local(attr);
        }

        pub fn did_beside_bytes(
            &self,
            before: &Attr,
            after_bytes: bool,
            change: impl FnOnce(&mut Attr),
        ) -> Attr {
            self.apply_local_after_data(before, after_bytes, change)
        }

        pub fn did_names(
            &self,
            dir: InodeNo,
            version: u64,
            removed: Option<&[u8]>,
            made: Option<(&Bytes, &Attr)>,
        ) {
            self.apply_local_names(dir, version, removed, made);
        }

        pub fn did_make_dir(&self, dir: &Attr) {
            self.apply_local_mkdir(dir);
        }
    }

    #[doc(hidden)]
    impl DataPlane {
        pub fn noted(&self) -> u64 {
            self.prepared_commit_count()
        }

        pub fn hurry(&self) {
            self.start_batch();
        }

        pub fn reads_here(&self) -> crate::ShortCircuitReads {
            self.short_circuit_reads()
        }

        pub fn reads_asked(&self) -> u64 {
            self.daemon_read_count()
        }
    }

    #[doc(hidden)]
    impl<P: PoolKey> Core<P> {
        pub fn write_was_told(&mut self, ino: InodeNo, error: &FsError, now: Duration) {
            self.keep_write_error(ino, error, now);
        }

        pub fn is_told(&self, ino: InodeNo) -> bool {
            self.is_reported_to_write(ino)
        }

        pub fn hurry(&mut self, now: Duration) {
            self.start_batch(now);
        }

        pub fn noted(&self) -> u64 {
            self.prepared_commit_count()
        }
    }

    #[doc(hidden)]
    impl Leases {
        pub fn was_brought_to(&self, ino: InodeNo, version: u64) {
            self.advance_version(ino, version);
        }

        pub fn made_unseen(&self, ino: InodeNo) {
            self.mark_unshared(ino);
        }

        pub fn is_ours_alone(&self, ino: InodeNo) -> bool {
            self.is_unshared(ino)
        }

        pub fn left_behind(
            &self,
            ino: InodeNo,
            term: Option<LeaseTerm>,
            keep: Option<Kind>,
            clean: impl FnOnce() -> bool,
        ) -> Result<Option<u64>, Unclean> {
            self.finish_return(ino, term, keep, clean)
        }

        pub fn write_no_more(&self, ino: InodeNo, clean: impl FnOnce() -> bool) -> Option<u64> {
            self.downgrade_if_clean(ino, clean)
        }
    }

    #[doc(hidden)]
    impl Session {
        pub fn lock_alone(&self, lock: &v1::Lock) -> Option<FsResult<()>> {
            self.lock_locally(lock)
        }

        pub fn locked_alone(&self) -> u64 {
            self.local_lock_count()
        }

        pub fn conflict_alone(&self, lock: &v1::Lock) -> Option<v1::LockState> {
            self.local_conflict(lock)
        }

        pub fn release_alone(&self, ino: InodeNo, owner: u64) -> bool {
            self.release_locally(ino, owner)
        }

        pub fn write_no_more(&self, ino: InodeNo, clean: impl FnOnce() -> bool) {
            self.downgrade_if_clean(ino, clean);
        }

        pub fn sent_again(&self) -> u64 {
            self.replayed_op_count()
        }

        pub fn open_quietly(&self, cred: &Cred, ino: InodeNo) -> bool {
            self.open_delegated(cred, ino)
        }

        pub fn tell_sync(&self, ino: Option<InodeNo>) -> FsResult<()> {
            self.report_to_sync(ino)
        }

        pub fn not_heard(&self, ino: InodeNo, error: &FsError) {
            self.defer_error(ino, error);
        }

        pub fn heard_of(&self, ino: InodeNo) {
            self.mark_reported(ino);
        }

        pub fn tell_end(&self) -> FsResult<()> {
            self.report_at_shutdown()
        }
    }

    #[doc(hidden)]
    impl Client {
        pub fn told_early(&self) -> u64 {
            self.async_op_count()
        }

        pub fn sent_again(&self) -> u64 {
            self.replayed_op_count()
        }

        pub fn reads_here(&self) -> crate::ShortCircuitReads {
            self.short_circuit_reads()
        }

        pub fn reads_asked(&self) -> u64 {
            self.daemon_read_count()
        }

        pub fn noted(&self) -> u64 {
            self.prepared_commit_count()
        }

        pub fn locked_alone(&self) -> u64 {
            self.local_lock_count()
        }
    }
}
