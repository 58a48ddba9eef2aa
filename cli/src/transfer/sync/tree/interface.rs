//! The operations of one side, and the inodes and errors that they return.

use crate::Result;
use crate::error::{About, CliError, io_reason, reason};
use crate::transfer::sync::attributes::{Attributes, Step};
use bytes::Bytes;
use dfs_client::v1::{Cred, Kind, Timestamp};
use dfs_client::{ErrorCode, FsError};
use std::fmt::Display;
use std::io;
use std::ops::Range;

pub type TreeResult<T = ()> = Result<T, TreeError>;

#[derive(Debug, thiserror::Error)]
pub enum TreeError {
    #[error("{}", io_reason(.0))]
    Local(#[from] io::Error),
    #[error("{}", reason(.0))]
    Cluster(#[from] FsError),
    #[error("the file system stores times with less precision or range")]
    RoundedTime,
}

impl TreeError {
    /// Whether this user or this file system cannot do such a thing at all.
    pub fn is_refusal(&self) -> bool {
        use libc::{E2BIG, EINVAL, EMLINK, ENOSYS, ENOTTY, EOPNOTSUPP, EPERM, ERANGE, EXDEV};
        let errno = self.errno();
        matches!(errno, EPERM | EOPNOTSUPP | ENOSYS | ENOTTY | EINVAL | E2BIG | ERANGE | EMLINK | EXDEV)
    }

    pub fn is_cluster_silent(&self) -> bool {
        matches!(self, Self::Cluster(error) if error.code == ErrorCode::ErrorTimedOut)
    }

    /// Tells apart only those errors of the cluster that a transfer reacts to.
    pub fn errno(&self) -> i32 {
        match self {
            Self::Local(error) => error.raw_os_error().unwrap_or(libc::EIO),
            Self::Cluster(error) => match error.code {
                ErrorCode::ErrorNotPermitted => libc::EPERM,
                ErrorCode::ErrorNotSupported => libc::EOPNOTSUPP,
                ErrorCode::ErrorInvalid => libc::EINVAL,
                ErrorCode::ErrorTooManyLinks => libc::EMLINK,
                ErrorCode::ErrorStale | ErrorCode::ErrorNotFound => libc::ESTALE,
                _ => libc::EIO,
            },
            Self::RoundedTime => libc::ERANGE,
        }
    }
}

impl<T> About<T> for TreeResult<T> {
    fn about(self, subject: impl Display) -> Result<T> {
        self.map_err(|error| CliError::failed(subject, error))
    }
}

/// A device and an inode number.
pub type InodeId = [u64; 2];

/// How much of an inode is read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// It appears to have no xattrs and no flags.
    Basic,
    /// Of these, it has only its access ACL.
    Access,
    Full,
}

/// What differs after any write.
#[derive(Clone, Copy, PartialEq)]
pub struct Stamp {
    pub size: u64,
    pub mtime: Timestamp,
    pub ctime: Timestamp,
}

/// What is fixed when an inode is created.
#[derive(Clone, PartialEq)]
pub struct Shape {
    pub kind: Kind,
    pub rdev: u64,
    pub link_text: Vec<u8>,
}

impl Shape {
    pub const DIRECTORY: Self = Self { kind: Kind::Dir, rdev: 0, link_text: Vec::new() };
}

/// An inode, and its state when it was read.
#[derive(Clone)]
pub struct Inode<H> {
    pub handle: H,
    pub id: InodeId,
    pub links: u64,
    pub shape: Shape,
    pub stamp: Stamp,
    pub attributes: Attributes,
}

pub type InodeOf<T> = Inode<<T as Tree>::Handle>;

impl<H> Inode<H> {
    pub fn is_dir(&self) -> bool {
        self.shape.kind == Kind::Dir
    }

    pub fn is_file(&self) -> bool {
        self.shape.kind == Kind::File
    }

    pub fn has_other_names(&self) -> bool {
        self.links > 1 && !self.is_dir()
    }

    /// Files are compared by size and modification time.
    pub fn has_contents_of<O>(&self, other: &Inode<O>) -> bool {
        let has_same_data = self.stamp.size == other.stamp.size && self.stamp.mtime == other.stamp.mtime;
        self.shape == other.shape && (has_same_data || !self.is_file())
    }

    /// Whether this is a file that was modified after the other inode.
    pub fn is_newer_file_than<O>(&self, other: &Inode<O>) -> bool {
        let own = self.stamp.mtime;
        let others = other.stamp.mtime;
        // FAT rounds a time up to an even second.
        let may_be_rounded = self.stamp.size == other.stamp.size
            && own.nanos == 0
            && own.seconds.saturating_sub(others.seconds) <= 2
            && others.nanos != 0;
        self.is_file() && (own.seconds, own.nanos) > (others.seconds, others.nanos) && !may_be_rounded
    }
}

pub trait Tree: 'static {
    type Handle: Clone;
    type Listing;
    type File;

    /// The user whose rights apply.
    fn user(&self) -> &Cred;
    fn stores_xattr(name: &[u8]) -> bool;

    /// Whether a name holds the state of its directory, which stays although no source has it.
    fn is_reserved(_name: &[u8]) -> bool {
        false
    }

    /// Whether a directory is an S3 bucket, which keeps its permissions.
    async fn is_bucket(&self, _dir: &Self::Handle) -> TreeResult<bool> {
        Ok(false)
    }

    async fn check_writable(&self, inode: &Self::Handle) -> TreeResult;
    async fn resolve(&self, path: &[u8], follow: bool) -> Result<Option<Self::Handle>>;
    async fn lookup(
        &self,
        dir: &Self::Handle,
        name: &[u8],
        detail: Detail,
    ) -> TreeResult<Option<InodeOf<Self>>>;
    async fn inspect(&self, inode: &Self::Handle, detail: Detail) -> TreeResult<InodeOf<Self>>;
    async fn list(&self, dir: &Self::Handle) -> TreeResult<Self::Listing>;
    /// A bounded number of further names, or None at the end.
    async fn next_names(&self, listing: &mut Self::Listing) -> TreeResult<Option<Vec<Vec<u8>>>>;

    /// Creates anything but a regular file. The umask or a default ACL applies to `mode`.
    async fn create(
        &self,
        dir: &Self::Handle,
        name: &[u8],
        shape: &Shape,
        mode: u32,
    ) -> TreeResult<Self::Handle>;
    async fn link(&self, inode: &Self::Handle, dir: &Self::Handle, name: &[u8]) -> TreeResult;
    async fn rename(&self, dir: &Self::Handle, name: &[u8], new_name: &[u8]) -> TreeResult;
    async fn remove(&self, dir: &Self::Handle, name: &[u8], is_dir: bool) -> TreeResult;
    async fn apply(&self, inode: &Self::Handle, step: &Step) -> TreeResult;

    async fn open(&self, inode: &Self::Handle) -> TreeResult<Self::File>;
    /// The parts that are not holes.
    async fn data_ranges(&self, file: &Self::File, size: u64) -> TreeResult<Vec<Range<u64>>>;
    async fn read(&self, file: &Self::File, at: u64, length: usize) -> TreeResult<Bytes>;

    async fn create_file(
        &self,
        dir: &Self::Handle,
        name: &[u8],
        mode: u32,
    ) -> TreeResult<(Self::Handle, Self::File)>;
    async fn write(&self, file: &Self::File, at: u64, block: Bytes) -> TreeResult;
    async fn extend(&self, inode: &Self::Handle, size: u64) -> TreeResult;
    /// Ends the writing. Unless it `waits`, a failure may be reported only at the end of the transfer.
    async fn flush(&self, file: &Self::File, waits: bool) -> TreeResult;
    /// Drops the buffered data of a file that was removed.
    fn abandon(&self, _file: &Self::File) {}
    async fn release(&self, file: Self::File) -> TreeResult;
}
