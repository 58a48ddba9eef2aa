//! Imports every public path of release 9fe006f. Compiling is the test: never remove a line.
#![allow(unused_imports, reason = "only name resolution is tested")]

mod root {
    use dfs_client::{
        Attr, Client, ClientConfig, Closing, Cred, Defaults, Edition, Entry, FsError, FsResult, InodeNo,
        Kernel, Master, OpenFile, OpenFlags, Privileges, ReadsHere, SeekKind, SessionId, v1,
    };
}

mod cache {
    use dfs_client::cache::{Cache, ENTRIES_LEARNED_MAX, Edition, Ticket, Touched, Underway};
}

mod config {
    use dfs_client::config::ClientConfig;
}

mod data {
    use dfs_client::data::{AttrSet, DataConfig, DataPlane, Dirty, Loss, Under};
}

mod leases {
    use dfs_client::leases::{Asserted, Kind, Leases, Seen, Term, Unclean};
}

mod master {
    use dfs_client::master::{Defaults, Master};
}

mod read {
    use dfs_client::read::{ANY_VERSION, ReadState, ReadsHere};
}

mod read_ahead {
    use dfs_client::read::ahead::{BLOCK, Plan, ReadState};
}

mod read_cache {
    use dfs_client::read::cache::{Blocks, Run};
}

mod read_layout {
    use dfs_client::read::layout::{Asked, Layouts, Segment, complete_to};
}

mod session {
    use dfs_client::session::{Heard, Leaving, Place, Promise, Session, Undone, Wanted};
}

mod settings {
    use dfs_client::settings::{
        AUTHORITY_VARIABLE, DEFAULT_PATH, MASTERS_VARIABLE, SettingsError, host_name, load, load_with, parse,
        parse_masters,
    };
}

mod vfs {
    use dfs_client::vfs::{Client, Closing, Entry, Kernel, OpenFile, OpenFlags, Privileges, SeekKind};
}

mod write {
    use dfs_client::write::{Action, CommitId, Policy, RunNo, Settings, Under, Waiter};
}

mod write_attrs {
    use dfs_client::write::attrs::{AttrSet, Pending};
}

mod write_chunk {
    use dfs_client::write::chunk::{
        CHUNKS_MAX, CONGESTED_BYTES, KEEP_WHOLE, OPEN_MAX, OpenChunk, Pool, SEALS_MAX, STRIPES, Spare,
        WINDOW_ALL, WINDOW_BYTES, WINDOW_RECORDS, is_old,
    };
}

mod write_commit {
    use dfs_client::write::commit::slices;
}

mod write_core {
    use dfs_client::write::core::{Core, Dirty};
}

mod write_extents {
    use dfs_client::write::extents::{Extents, Run};
}

mod write_inode {
    use dfs_client::write::inode::{Committing, Inode, Record};
}

mod write_unheard {
    use dfs_client::write::unheard::Loss;
}
