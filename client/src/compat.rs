//! Compatibility re-exports: the earlier paths and names of public items, hidden from the documentation.
//!
//! `read` and `write` are re-exported from the crate root. Each other module here is glob-imported by the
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
