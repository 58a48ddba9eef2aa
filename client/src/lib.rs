//! The dfs client library: the file system without a mount.
//!
//! Start with [`FileSystem`]. It offers path-based operations on behalf of a user, and opens [`File`]s.
//!
//! ```no_run
//! use dfs_client::{ClientConfig, Cred, FileSystem, FsResult};
//!
//! async fn greet() -> FsResult<()> {
//!     let fs = FileSystem::connect(ClientConfig::new(["master-1:7100"])).await?;
//!     let alice = fs.as_user(Cred { uid: 1000, gid: 1000, groups: Vec::new() });
//!     alice.write("/home/alice/hello", "hello, world").await?;
//!     assert_eq!(alice.read("/home/alice/hello").await?, b"hello, world");
//!     fs.shutdown().await
//! }
//! ```
//!
//! `examples/tour.rs` is a complete program.
//!
//! # Stability
//!
//! The next release keeps what this documentation shows. The messages in [`v1`] gain fields and variants, so
//! build them with `..Default::default()` and match them with a wildcard. `docs/reference/client-library.md`
//! has the details, and describes errors and durability.
//!
//! # Below the facade
//!
//! The mount and the `dfs` command use the inode-based [`Client`]. The modules behind it are private.
//!
//! | module | job |
//! |---|---|
//! | `vfs` | POSIX operations on inodes |
//! | `session` | the connection to the leading master: requests, retries, reconnects |
//! | `leases` | which inodes this client may cache or buffer writes for |
//! | `async_meta` | bookkeeping for metadata operations that return before the master has applied them |
//! | `journal` | a mount's local record of the changes that the cluster does not have yet |
//! | [`history`] | comparing snapshots, and restoring from snapshots, versions and the trash |
//! | [`users`] | adding and removing users, and their names on this machine |
//! | `cache` | attributes, names and directory listings |
//! | `data` | file contents: the read and write paths to the chunk daemons |

#![warn(missing_docs)]

mod async_meta;
#[doc(hidden)]
pub mod audit_events;
#[doc(hidden)]
pub mod bucket_marks;
mod cache;
pub mod config;
mod credential_search;
mod data;
#[doc(hidden)]
pub mod discovery;
mod errno;
mod facade;
mod failures;
pub mod history;
mod journal;
mod leases;
mod master;
#[doc(hidden)]
pub mod mount_ioctl;
#[doc(hidden)]
pub mod named_locks;
#[doc(hidden)]
pub mod personal;
mod private_dir;
mod session;
pub mod settings;
pub mod users;
mod vfs;

#[doc(inline)]
pub use config::ClientConfig;
pub use dfs_proto::v1::{self, Attr, Cred, ErrorCode};
pub use dfs_proto::{FsError, FsResult, InodeNo, SessionId};
pub use errno::errno;
pub use facade::{
    Admin, Change, ChangeKind, Contents, Delegation, Described, File, FileLock, FileSystem, Inode, ListEntry,
    ListPage, OpenOptions, Replacing, Span, TEMPORARY_PREFIX, Watch, WatchPosition,
};

#[doc(hidden)]
pub use facade::{AuditPages, MasterProbe};
pub use facade::{transfer, tree};

#[doc(hidden)]
pub use async_meta::turns::DirectoryTurns;
pub use cache::Edition;
pub use data::disk_cache::{DiskCacheConfig, DiskCacheConfigError};
pub use data::read::ShortCircuitReads;
pub use data::{DataError, DataResult};
#[doc(hidden)]
pub use journal::{JournalConfig, JournalId};
pub use master::{Defaults, Master};
pub use session::Fence;
pub use vfs::removals::Removal;
pub use vfs::{
    Client, Closing, Entry, HandleErrors, Journal, Kernel, OpenFile, OpenFlags, Privileges, SeekKind,
};

/// What `dfs-mount` and the other programs of dfs need beyond the API. It changes without notice.
#[doc(hidden)]
pub mod internal {
    pub use crate::data::read::block_cache::{BlockCache, Size as BlockCacheSize};
    pub use crate::leases::{LeasePin, LeaseTerm};
    pub use crate::session::{Call, EnteredCall, Holding, LockKey, Process, Program, Purpose, on_behalf_of};
    pub use crate::vfs::{CLOSE_TIMEOUT, process_cred, removals};
}
