//! Compatibility re-exports: the earlier paths and names of public items, hidden from the documentation.
//!
//! `read` and `write` are re-exported from the crate root. Each other module here is glob-imported by the module of
//! the same name. Code in this crate uses none of them. `tests/compat/` checks that every path resolves.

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
    pub use crate::data::write::{Action, CommitId, Policy, RunNo, Settings, Under, Waiter};

    pub mod attrs {
        #[doc(hidden)]
        pub use crate::data::write::attrs::{AttrSet, PendingAttrs as Pending};
    }

    pub mod chunk {
        #[doc(hidden)]
        pub use crate::data::write::chunk_pool::{
            CHUNKS_MAX, CONGESTED_BYTES, KEEP_WHOLE, OPEN_MAX, OpenChunk, Pool, SEALS_MAX, STRIPES, Spare,
            WINDOW_ALL, WINDOW_BYTES, WINDOW_RECORDS, is_old,
        };
    }

    pub mod commit {
        #[doc(hidden)]
        pub use crate::data::write::commit::slices;
    }

    pub mod core {
        #[doc(hidden)]
        pub use crate::data::write::core::{Core, Dirty};
    }

    pub mod extents {
        #[doc(hidden)]
        pub use crate::data::write::extents::{Extents, Run};
    }

    pub mod inode {
        #[doc(hidden)]
        pub use crate::data::write::inode::{Committing, Inode, Record};
    }

    pub mod unheard {
        #[doc(hidden)]
        pub use crate::data::write::errors::WriteBackError as Loss;
    }
}
