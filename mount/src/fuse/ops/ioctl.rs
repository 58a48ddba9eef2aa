//! Ioctls: the inode flags of chattr(1), an inode's identity, the serving process, and the disk cache.

use crate::fuse::caller::Caller;
use crate::fuse::file_cache::write_queue::EarlierWrites;
use crate::fuse::reply::Responder;
use crate::fuse::state::MountState;
use crate::procfs;
use dfs_client::mount_ioctl::{CacheRequest, DESCRIBE, Description, IDENTIFY, InodeIdentity, SYNC};
use dfs_proto::object_lock::FLAG_PINNED;
use dfs_proto::posix::attr::{FLAG_APPEND, FLAG_IMMUTABLE, FLAG_NOATIME};
use dfs_proto::v1::{self, ErrorCode};
use dfs_proto::{FsError, FsResult, InodeNo};
use fuser::{Errno, FileHandle, InitFlags, ReplyIoctl};
use prost::Message;
use std::sync::Arc;

/// `FS_IOC_GETFLAGS` and `FS_IOC_SETFLAGS` of linux/fs.h, as 64-bit and 32-bit programs number them.
const GET_FLAGS: [u32; 2] = [0x8008_6601, 0x8004_6601];
const SET_FLAGS: [u32; 2] = [0x4008_6602, 0x4004_6602];
/// The kernel checks the caller of this one. It passes the other number on unchecked.
const NATIVE_SET_FLAGS: u32 = SET_FLAGS[if size_of::<libc::c_long>() == 8 { 0 } else { 1 }];
/// `FS_IOC_FSGETXATTR` and `FS_IOC_FSSETXATTR`: the same flags as XFS numbers them. The kernel asks so before
/// it sets any.
const GET_XFLAGS: u32 = 0x801c_581f;
const SET_XFLAGS: u32 = 0x401c_5820;
/// `struct fsxattr`, in bytes; its first word are the flags, the rest is all zeroes here.
const XFLAGS_LEN: usize = 28;
/// The flags that are kept, and how XFS numbers them.
const FLAGS: [(u32, u32); 3] = [(FLAG_IMMUTABLE, 0x08), (FLAG_APPEND, 0x10), (FLAG_NOATIME, 0x40)];
/// `_IOR('d', 0x70, u32)`: the process id of the dfs-mount that serves the file.
pub const SERVER_PID: u32 = 0x8004_6470;

/// A supported ioctl.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Command {
    ServerPid,
    Describe,
    Identify,
    Sync,
    GetFlags,
    GetXflags,
    SetFlags(u32),
}

impl Command {
    /// `None`: no such ioctl here.
    fn parse(number: u32, input: &[u8]) -> Option<FsResult<Self>> {
        let word = || input.first_chunk::<4>().map(|word| u32::from_ne_bytes(*word));
        let flags = match number {
            SERVER_PID => return Some(Ok(Self::ServerPid)),
            DESCRIBE => return Some(Ok(Self::Describe)),
            IDENTIFY => return Some(Ok(Self::Identify)),
            SYNC => return Some(Ok(Self::Sync)),
            GET_XFLAGS => return Some(Ok(Self::GetXflags)),
            get if GET_FLAGS.contains(&get) => return Some(Ok(Self::GetFlags)),
            set if SET_FLAGS.contains(&set) => {
                word().filter(|flags| from_xflags(to_xflags(*flags)) == Some(*flags))
            }
            SET_XFLAGS => word().and_then(from_xflags).filter(|_| input[4..].iter().all(|byte| *byte == 0)),
            _ => return None,
        };

        Some(flags.map(Self::SetFlags).ok_or_else(|| {
            FsError::new(
                ErrorCode::ErrorNotSupported,
                "file flags other than immutable, append-only and noatime",
            )
        }))
    }
}

fn to_xflags(flags: u32) -> u32 {
    FLAGS.iter().filter(|(flag, _)| flags & flag != 0).map(|(_, xflag)| xflag).sum()
}

fn from_xflags(xflags: u32) -> Option<u32> {
    let flags = FLAGS.iter().filter(|(_, xflag)| xflags & xflag != 0).map(|(flag, _)| flag).sum();
    (to_xflags(flags) == xflags).then_some(flags)
}

impl MountState {
    pub async fn ioctl(
        self: &Arc<Self>,
        caller: Caller,
        ino: InodeNo,
        number: u32,
        input: Vec<u8>,
        buffer_size: u32,
        answer: Responder<ReplyIoctl>,
    ) {
        if !caller.has_ids() && SET_FLAGS.contains(&number) && number != NATIVE_SET_FLAGS {
            // The masters may not know this caller either, so no check would remain.
            return answer.refuse(Errno::ENOTTY);
        }

        let result = match Command::parse(number, &input) {
            None => return answer.refuse(Errno::ENOTTY),
            Some(Ok(command)) => self.execute_ioctl(caller, ino, command).await,
            Some(Err(error)) => Err(error),
        };

        answer.send_result(result, |reply, mut bytes| {
            // The kernel's own calls pass an int buffer although the ioctl number says long
            // (fs/fuse/ioctl.c).
            bytes.truncate(buffer_size as usize);
            reply.ioctl(0, &bytes);
        });
    }

    pub async fn cache_ioctl(
        &self,
        ino: InodeNo,
        handle: FileHandle,
        input: &[u8],
        answer: Responder<ReplyIoctl>,
    ) {
        let Ok(request) = CacheRequest::decode_length_delimited(input) else {
            return answer.refuse(Errno::EINVAL);
        };

        // A directory's handle may have the number of another user's file handle.
        let file = self.files.get(handle).filter(|file| file.open.ino == ino);
        let result =
            Box::pin(self.client.warm_disk_cache(file.as_ref().map(|file| &*file.open), request)).await;
        answer.send_result(result, |reply, step| reply.ioctl(0, &step.encode_length_delimited_to_vec()));
    }

    async fn execute_ioctl(
        self: &Arc<Self>,
        caller: Caller,
        ino: InodeNo,
        command: Command,
    ) -> FsResult<Vec<u8>> {
        match command {
            Command::ServerPid => Ok(std::process::id().to_ne_bytes().to_vec()),
            Command::Describe => {
                let description = Description {
                    options: self.options.wait().await.clone(),
                    is_sync_offered: self.connection.offers(InitFlags::FUSE_HAS_SYNCFS),
                    gets_sync: self.connection.has_capabilities(InitFlags::FUSE_HAS_SYNCFS),
                    root: self.client.root_number(),
                    has_credential: self.client.has_credential(),
                };
                Ok(description.encode_length_delimited_to_vec())
            }
            Command::Identify => {
                Ok(InodeIdentity::new(&self.client.cluster_id(), &self.client.getattr(ino).await?).0.to_vec())
            }
            Command::Sync => {
                self.client.sync().await?;
                self.report_crash_to_sync(self.inodes.root()).map(|()| Vec::new())
            }
            Command::GetFlags => {
                let flags = self.client.getattr(ino).await?.flags & !FLAG_PINNED;
                Ok(u64::from(flags).to_ne_bytes().to_vec())
            }
            Command::GetXflags => {
                let mut bytes = to_xflags(self.client.getattr(ino).await?.flags).to_ne_bytes().to_vec();
                bytes.resize(XFLAGS_LEN, 0);
                Ok(bytes)
            }
            Command::SetFlags(flags) => {
                // The masters give uid 0 every capability, even if it has dropped them or is in a user
                // namespace.
                let changed = flags ^ self.client.getattr(ino).await?.flags;
                let changes_protection = changed & (FLAG_IMMUTABLE | FLAG_APPEND) != 0;
                if changes_protection && procfs::lacks_linux_immutable(caller.thread) {
                    return Err(ErrorCode::ErrorNotPermitted.into());
                }

                let change = v1::SetAttr { ino: ino.get(), flags: Some(flags), ..v1::SetAttr::default() };
                self.setattr(caller, change, None, EarlierWrites::default()).await?;
                // The kernel does not know that this changes ctime.
                self.cache.invalidate_attr(ino);
                Ok(Vec::new())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_understood_in_both_numberings_and_others_are_refused() {
        let set = |number, word: u32| Command::parse(number, &word.to_ne_bytes());
        assert_eq!(set(SET_FLAGS[0], 0x30), Some(Ok(Command::SetFlags(0x30))));
        assert!(matches!(set(SET_FLAGS[1], 0x40), Some(Err(_))));

        let mut xattr = [0; XFLAGS_LEN];
        xattr[..4].copy_from_slice(&0x18_u32.to_ne_bytes());
        assert_eq!(Command::parse(SET_XFLAGS, &xattr), Some(Ok(Command::SetFlags(0x30))));
        xattr[9] = 1;
        assert!(matches!(Command::parse(SET_XFLAGS, &xattr), Some(Err(_))), "a project id");
        assert!(matches!(Command::parse(SET_XFLAGS, &0x2_u32.to_ne_bytes()), Some(Err(_))));
        assert!(matches!(Command::parse(SET_FLAGS[0], b""), Some(Err(_))));
        assert_eq!(Command::parse(SERVER_PID, b""), Some(Ok(Command::ServerPid)));
        assert!(Command::parse(0x5401, b"").is_none(), "TCGETS");
        assert_eq!((to_xflags(0x20), from_xflags(0x10)), (0x10, Some(0x20)));
        assert_eq!((set(SET_FLAGS[0], 0x80), to_xflags(0x80)), (Some(Ok(Command::SetFlags(0x80))), 0x40));
    }
}
