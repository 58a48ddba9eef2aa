//! FUSE notifications: the messages that make the kernel invalidate its caches.
//!
//! They are written directly to the device (see fs/fuse/dev.c). The FUSE library's notifier does not report
//! whether the kernel knew the inode.

use nix::errno::Errno;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

/// `FUSE_NOTIFY_INVAL_INODE`, `FUSE_NOTIFY_INVAL_ENTRY` and the flag `FUSE_EXPIRE_ONLY` of linux/fuse.h.
const INVAL_INODE: i32 = 2;
const INVAL_ENTRY: i32 = 3;
const EXPIRE_ONLY: u32 = 1;
/// `FUSE_NOTIFY_STORE`.
const STORE: i32 = 4;
/// `struct fuse_out_header`: length, code, and 0 for the request that it answers none of.
const HEADER: usize = 16;

/// Sends notifications through the FUSE device of one mount.
pub struct KernelNotifier {
    device: File,
    pub options: CacheOptions,
}

/// The mount options that concern the kernel's caches.
#[derive(Clone, Copy, Debug)]
pub struct CacheOptions {
    pub overlay: bool,
    pub noexpire: bool,
    pub snapshot_times: bool,
}

/// The kernel's response to a notification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotifyOutcome {
    Done,
    /// It does not know the inode or name, or not yet.
    Unknown,
}

impl KernelNotifier {
    /// On a duplicate of the session's device.
    ///
    /// # Errors
    /// No descriptor is left.
    pub fn new(device: impl AsFd, options: CacheOptions) -> io::Result<Self> {
        let device: OwnedFd = device.as_fd().try_clone_to_owned()?;
        Ok(Self { device: device.into(), options })
    }

    /// Invalidates a name. Waits for the directory's lock. Unless `expire_only`, the kernel also detaches
    /// what is mounted on or below the name.
    ///
    /// # Errors
    /// The mount is gone.
    pub fn invalidate_name(
        &self,
        dir: fuser::INodeNo,
        name: &[u8],
        expire_only: bool,
    ) -> io::Result<NotifyOutcome> {
        let length = u32::try_from(name.len()).map_err(io::Error::other)?;
        let flags = if expire_only { EXPIRE_ONLY } else { 0 };
        let payload =
            [&dir.0.to_ne_bytes()[..], &length.to_ne_bytes(), &flags.to_ne_bytes(), name, &[0]].concat();
        self.notify(INVAL_ENTRY, &payload)
    }

    /// Invalidates the attributes and ACLs of an inode. Does not block.
    ///
    /// # Errors
    /// The mount is gone.
    pub fn invalidate_attr(&self, node: fuser::INodeNo) -> io::Result<NotifyOutcome> {
        self.invalidate_inode(node, -1, 0)
    }

    /// As [`KernelNotifier::invalidate_attr`], and drops the pages of a range (length 0: to the end). Waits
    /// for reads of them that are under way, and for writes of a part of a page.
    ///
    /// # Errors
    /// The mount is gone.
    pub fn invalidate_pages(
        &self,
        node: fuser::INodeNo,
        offset: u64,
        length: u64,
    ) -> io::Result<NotifyOutcome> {
        let signed = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
        self.invalidate_inode(node, signed(offset), signed(length))
    }

    /// Raises the kernel's size of a file, if that is smaller. Waits for the lock of the last page.
    ///
    /// Only a store of data does that (`fuse_notify_store`), and it sets the size before it copies. Real data
    /// could overwrite a newer write in the page cache, so the one byte comes from a null pointer.
    ///
    /// # Errors
    /// The mount or the inode is gone.
    pub fn raise_size(&self, node: fuser::INodeNo, size: u64) -> io::Result<()> {
        let Some(last) = size.checked_sub(1) else { return Ok(()) };
        // `struct fuse_notify_store_out`, and the byte.
        let payload =
            [&node.0.to_ne_bytes()[..], &last.to_ne_bytes(), &1_u32.to_ne_bytes(), &[0; 4], &[0]].concat();
        let mut message = message(STORE, &payload);
        let pieces = [
            libc::iovec { iov_base: message.as_mut_ptr().cast(), iov_len: message.len() - 1 },
            libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 1 },
        ];

        // SAFETY: both arrays outlive the call. The kernel only reads them, and checks each address.
        let written = unsafe { libc::writev(self.device.as_raw_fd(), pieces.as_ptr(), 2) };
        match Errno::result(written) {
            Ok(_) | Err(Errno::EFAULT) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    fn invalidate_inode(&self, node: fuser::INodeNo, offset: i64, length: i64) -> io::Result<NotifyOutcome> {
        let payload = [node.0.to_ne_bytes(), offset.to_ne_bytes(), length.to_ne_bytes()].concat();
        self.notify(INVAL_INODE, &payload)
    }

    fn notify(&self, code: i32, payload: &[u8]) -> io::Result<NotifyOutcome> {
        match self.send(code, payload) {
            Ok(()) => Ok(NotifyOutcome::Done),
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(NotifyOutcome::Unknown),
            Err(error) => Err(error),
        }
    }

    fn send(&self, code: i32, payload: &[u8]) -> io::Result<()> {
        // One write is one message.
        let written = (&self.device).write(&message(code, payload))?;
        if written == HEADER + payload.len() {
            Ok(())
        } else {
            Err(io::Error::new(io::ErrorKind::WriteZero, "short write of a FUSE notification"))
        }
    }
}

/// The outcome of a notification. It fails if the mount is gone, and its caches with it.
pub fn log_failure<T>(outcome: io::Result<T>) -> Option<T> {
    outcome.inspect_err(|error| tracing::debug!(%error, "a notification to the kernel failed")).ok()
}

fn message(code: i32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(HEADER + payload.len()).expect("a few bytes");
    [&length.to_ne_bytes()[..], &code.to_ne_bytes(), &0_u64.to_ne_bytes(), payload].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_notification_is_a_header_without_a_request_and_its_payload() {
        assert_eq!(message(INVAL_ENTRY, &[]), [16, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(message(INVAL_INODE, &[7; 24])[..8], [40, 0, 0, 0, 2, 0, 0, 0]);
    }
}
