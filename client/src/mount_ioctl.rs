//! The ioctls that `dfs` sends to a mount: to warm its disk cache, to flush it, to learn its options, to get a
//! personal credential, and to learn which inode of which cluster a file is. `st_ino` does not show that: the root of every mount has the number 1.

use dfs_proto::InodeNo;
use dfs_proto::v1::{Attr, PersonalReply};
use prost::Message;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// `_IOR('d', 0x71, [u8; IDENTITY_LEN])`.
pub const IDENTIFY: u32 = 0x8040_6471;
pub const IDENTITY_LEN: usize = 64;
const BIRTH_TIME: std::ops::Range<usize> = 8..20;

/// The inode number, the birth time and the cluster id. The time distinguishes the roots of confined
/// identities, which have the same number.
#[derive(Clone, PartialEq, Eq)]
pub struct InodeIdentity(pub [u8; IDENTITY_LEN]);

impl InodeIdentity {
    #[must_use]
    pub fn new(cluster: &str, attr: &Attr) -> Self {
        let born = attr.btime.unwrap_or_default();
        let fields = [
            &attr.ino.to_le_bytes()[..],
            &born.seconds.to_le_bytes(),
            &born.nanos.to_le_bytes(),
            cluster.as_bytes(),
        ]
        .concat();
        Self(std::array::from_fn(|at| fields.get(at).copied().unwrap_or(0)))
    }

    #[must_use]
    pub fn ino(&self) -> InodeNo {
        InodeNo(u64::from_le_bytes(std::array::from_fn(|at| self.0[at])))
    }

    /// Asks the mount that holds a file or a directory.
    ///
    /// # Errors
    /// It cannot be opened; ENOTTY if its file system does not know the request.
    pub fn of(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let mut bytes = [0; IDENTITY_LEN];

        // SAFETY: the request's number includes the buffer's length, and FUSE writes no more than that.
        if unsafe { libc::ioctl(file.as_raw_fd(), libc::Ioctl::from(IDENTIFY), bytes.as_mut_ptr()) } < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(Self(bytes))
    }

    #[must_use]
    pub fn is_of_same_cluster(&self, other: &Self) -> bool {
        self.0[BIRTH_TIME.end..] == other.0[BIRTH_TIME.end..]
    }

    /// A confined identity has another number for its root, so only the birth time identifies a root.
    #[must_use]
    pub fn is_same_inode(&self, other: &Self) -> bool {
        let is_same = if self.ino() == InodeNo::ROOT || other.ino() == InodeNo::ROOT {
            self.0[BIRTH_TIME] == other.0[BIRTH_TIME] && self.ino().is_live() == other.ino().is_live()
        } else {
            self.ino() == other.ino()
        };
        is_same && self.is_of_same_cluster(other)
    }
}

/// `_IOWR('d', 0x72, [u8; CACHE_LEN])`: takes a [`CacheRequest`] and returns a [`CacheReply`], each with its
/// length in front.
pub const CACHE: u32 = 0xc200_6472;
pub const CACHE_LEN: usize = 512;

/// All but `Status` need a file that is open for reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[non_exhaustive]
pub enum CacheAction {
    Status = 0,
    /// Verifies what is cached, and fetches the rest.
    Load = 1,
    /// Only consults the cache's index.
    Count = 2,
    /// Drops the data from the index.
    Forget = 3,
}

#[derive(Clone, Copy, prost::Message)]
#[non_exhaustive]
pub struct CacheRequest {
    #[prost(enumeration = "CacheAction", tag = "1")]
    pub action: i32,
    #[prost(uint64, tag = "2")]
    pub offset: u64,
}

impl CacheRequest {
    #[must_use]
    pub fn new(action: CacheAction, offset: u64) -> Self {
        Self { action: action.into(), offset }
    }
}

/// The result of one step through a file.
#[derive(Clone, prost::Message)]
#[non_exhaustive]
pub struct CacheReply {
    /// Why the cache cannot be used. The other fields are then unset.
    #[prost(string, optional, tag = "1")]
    pub problem: Option<String>,
    /// Where the next step begins, if there is one.
    #[prost(uint64, optional, tag = "2")]
    pub next_offset: Option<u64>,
    /// The data that the step covered, without holes.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// How much of it was not cached before.
    #[prost(uint64, tag = "4")]
    pub missing_bytes: u64,
    #[prost(uint64, tag = "5")]
    pub cache_size: u64,
    /// Changes whenever the cache may have lost data.
    #[prost(uint64, tag = "6")]
    pub losses: u64,
}

/// `_IOR('d', 0x73, [u8; 8192])`: returns a [`Description`], with its length in front.
pub const DESCRIBE: u32 = 0xa000_6473;
/// The values of an option that is a switch.
pub const ON: &str = "on";
pub const OFF: &str = "off";

/// How a mount works, beyond what the mount table shows.
#[derive(Clone, prost::Message)]
pub struct Description {
    /// The options of its process by their names, with those that the settings or the defaults chose.
    #[prost(btree_map = "string, string", tag = "1")]
    pub options: BTreeMap<String, String>,
    /// The kernel can pass `sync` and `syncfs` on to this mount's process.
    #[prost(bool, tag = "2")]
    pub is_sync_offered: bool,
    /// It does.
    #[prost(bool, tag = "3")]
    pub gets_sync: bool,
    /// The number by which an unconfined client knows the root of the mount's identity. 0: unknown.
    #[prost(uint64, tag = "4")]
    pub root: u64,
    #[prost(bool, tag = "5")]
    pub has_credential: bool,
}

impl Description {
    /// Asks the mount that holds a directory.
    ///
    /// # Errors
    /// The directory cannot be opened; ENOTTY if its file system does not know the request.
    pub fn of(dir: &Path) -> io::Result<Self> {
        Ok(Self::decode_length_delimited(&exchange(&File::open(dir)?, DESCRIBE, Vec::new())?[..])?)
    }
}

/// `_IOWR('d', 0x74, [u8; 16_000])`, on a directory: takes an [`AccessRequest`] and returns an
/// [`AccessReply`], each with its length in front.
pub const ACCESS: u32 = 0xfe80_6474;

#[derive(Clone, prost::Message)]
pub struct AccessRequest {
    /// The key to certify.
    #[prost(bytes = "vec", tag = "1")]
    pub public_key: Vec<u8>,
    /// The caller's descriptor of the directory. A FUSE request does not show through which mount it came.
    #[prost(uint32, tag = "2")]
    pub descriptor: u32,
}

/// How the caller can reach the mount's cluster.
#[derive(Clone, prost::Message)]
pub struct AccessReply {
    /// Why it cannot.
    #[prost(string, optional, tag = "1")]
    pub problem: Option<String>,
    #[prost(string, repeated, tag = "2")]
    pub masters: Vec<String>,
    #[prost(string, tag = "3")]
    pub cluster_id: String,
    /// None: the mount has no credential either.
    #[prost(message, optional, tag = "4")]
    pub personal: Option<PersonalReply>,
    /// The path of the CA certificate of a mount that has TLS, but no credential.
    #[prost(bytes = "vec", optional, tag = "5")]
    pub authority_file: Option<Vec<u8>>,
    /// With `problem`: a directory further down may do.
    #[prost(bool, tag = "6")]
    pub is_masked: bool,
}

impl AccessReply {
    /// Asks the mount that holds a directory.
    ///
    /// # Errors
    /// The directory cannot be opened; ENOTTY if its file system does not know the request.
    pub fn of(dir: &Path, public_key: Vec<u8>) -> io::Result<Self> {
        let dir = File::options().read(true).custom_flags(libc::O_DIRECTORY).open(dir)?;
        let request = AccessRequest { public_key, descriptor: dir.as_raw_fd().unsigned_abs() };
        let reply = exchange(&dir, ACCESS, request.encode_length_delimited_to_vec())?;
        Ok(Self::decode_length_delimited(&reply[..])?)
    }
}

/// `_IO('d', 0x75)`, on any directory: as an fsync of the mount's root.
pub const SYNC: u32 = 0x6475;

/// Returns when everything written through the mount that holds a directory is durable.
///
/// # Errors
/// The first write-back error that has not been reported.
pub fn sync_mount(dir: &File) -> io::Result<()> {
    exchange(dir, SYNC, Vec::new()).map(drop)
}

/// Makes a request whose buffer begins with `input`, and returns the buffer.
fn exchange(file: &File, request: u32, input: Vec<u8>) -> io::Result<Vec<u8>> {
    let mut buffer = input;
    // `_IOC_SIZE` of asm-generic/ioctl.h.
    buffer.resize(((request >> 16) & 0x3fff) as usize, 0);

    // SAFETY: the buffer has the length that the request's number states, and outlives the call.
    if unsafe { libc::ioctl(file.as_raw_fd(), libc::Ioctl::from(request), buffer.as_mut_ptr()) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(buffer)
}
