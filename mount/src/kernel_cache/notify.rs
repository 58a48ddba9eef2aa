//! FUSE notifications: the messages that make the kernel invalidate its caches.
//!
//! They are written directly to the device (see fs/fuse/dev.c). The FUSE library's notifier does not report whether the
//! kernel knew the inode.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};

/// `FUSE_NOTIFY_INVAL_INODE` and `FUSE_NOTIFY_INC_EPOCH` of linux/fuse.h.
const INVAL_INODE: i32 = 2;
const INC_EPOCH: i32 = 8;
/// `struct fuse_out_header`: length, code, and 0 for the request that it answers none of.
const HEADER: usize = 16;

/// Sends notifications through the FUSE device of one mount.
pub struct KernelNotifier {
    device: File,
    /// Names are forgotten by epochs: the kernel knows them (Linux 6.16 and later), and may use them.
    pub epochs: bool,
}

/// The kernel's response to a notification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotifyOutcome {
    Done,
    /// It does not know the inode, or not yet.
    Unknown,
}

impl KernelNotifier {
    /// On a duplicate of the session's device. `epochs`: whether the kernel may use them, if it knows them.
    ///
    /// # Errors
    /// No descriptor is left.
    pub fn new(device: impl AsFd, epochs: bool) -> io::Result<Self> {
        let device: OwnedFd = device.as_fd().try_clone_to_owned()?;
        let mut kernel = Self { device: device.into(), epochs };
        // Nothing is cached yet: the first epoch is as good as any.
        if epochs && let Err(error) = kernel.invalidate_names() {
            tracing::info!(%error, "this kernel lacks FUSE epochs: names are cached for at most a second");
            kernel.epochs = false;
        }
        Ok(kernel)
    }

    /// Invalidates all cached names. Takes no lock and does not block.
    ///
    /// # Errors
    /// The kernel is too old for it, or the mount is gone.
    pub fn invalidate_names(&self) -> io::Result<()> {
        self.send(INC_EPOCH, &[]).map(drop)
    }

    /// Invalidates the attributes and ACLs of an inode. Does not block.
    ///
    /// # Errors
    /// The mount is gone.
    pub fn invalidate_attr(&self, node: fuser::INodeNo) -> io::Result<NotifyOutcome> {
        self.invalidate_inode(node, -1, 0)
    }

    /// As [`KernelNotifier::invalidate_attr`], and drops the pages of a range (length 0: to the end). Waits for reads of them that are
    /// under way, and for writes of a part of a page.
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

    fn invalidate_inode(&self, node: fuser::INodeNo, offset: i64, length: i64) -> io::Result<NotifyOutcome> {
        let payload = [node.0.to_ne_bytes(), offset.to_ne_bytes(), length.to_ne_bytes()].concat();
        match self.send(INVAL_INODE, &payload) {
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

fn message(code: i32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(HEADER + payload.len()).expect("a few bytes");
    [&length.to_ne_bytes()[..], &code.to_ne_bytes(), &0_u64.to_ne_bytes(), payload].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_notification_is_a_header_without_a_request_and_its_payload() {
        assert_eq!(message(INC_EPOCH, &[]), [16, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(message(INVAL_INODE, &[7; 24])[..8], [40, 0, 0, 0, 2, 0, 0, 0]);
    }
}
