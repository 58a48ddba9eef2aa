//! Imports every public path of release 9fe006f. Compiling is the test: never remove a line.
#![allow(unused_imports, reason = "only name resolution is tested")]

mod root {
use dfs_client::{Edition, ClientConfig, v1, Attr, Cred, FsError, FsResult, InodeNo, SessionId, Defaults, Master, ReadsHere, Client, Closing, Entry, Kernel, OpenFile, OpenFlags, Privileges, SeekKind};
}

mod cache {
use dfs_client::cache::{Ticket, Cache, Edition, Underway, Touched, ENTRIES_LEARNED_MAX};
}

mod config {
use dfs_client::config::{ClientConfig};
}

mod data {
use dfs_client::data::{DataConfig, DataPlane, Under, AttrSet, Dirty, Loss};
}

mod leases {
use dfs_client::leases::{Kind, Term, Seen, Unclean, Asserted, Leases};
}

mod master {
use dfs_client::master::{Defaults, Master};
}

mod read {
use dfs_client::read::{ANY_VERSION, ReadState, ReadsHere};
}

mod read_ahead {
use dfs_client::read::ahead::{BLOCK, ReadState, Plan};
}

mod read_cache {
use dfs_client::read::cache::{Run, Blocks};
}

mod read_layout {
use dfs_client::read::layout::{Segment, Layouts, Asked, complete_to};
}

mod session {
use dfs_client::session::{Session, Place, Heard, Leaving, Wanted, Promise, Undone};
}

mod settings {
use dfs_client::settings::{DEFAULT_PATH, MASTERS_VARIABLE, AUTHORITY_VARIABLE, SettingsError, load, load_with, parse_masters, parse, host_name};
}

mod vfs {
use dfs_client::vfs::{Client, SeekKind, OpenFile, OpenFlags, Privileges, Kernel, Closing, Entry};
}

mod write {
use dfs_client::write::{Under, RunNo, Policy, Waiter, CommitId, Settings, Action};
}

mod write_attrs {
use dfs_client::write::attrs::{AttrSet, Pending};
}

mod write_chunk {
use dfs_client::write::chunk::{WINDOW_BYTES, WINDOW_RECORDS, WINDOW_ALL, OPEN_MAX, STRIPES, CONGESTED_BYTES, CHUNKS_MAX, SEALS_MAX, KEEP_WHOLE, OpenChunk, Spare, is_old, Pool};
}

mod write_commit {
use dfs_client::write::commit::{slices};
}

mod write_core {
use dfs_client::write::core::{Dirty, Core};
}

mod write_extents {
use dfs_client::write::extents::{Run, Extents};
}

mod write_inode {
use dfs_client::write::inode::{Record, Committing, Inode};
}

mod write_unheard {
use dfs_client::write::unheard::{Loss};
}
