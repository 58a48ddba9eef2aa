//! Request replay: starts the FUSE library on a connection that another process has initialized.
//!
//! The library expects FUSE_INIT first, and passes on interrupts only for requests that it has read itself.
//! So it starts on a socket, from which it reads FUSE_INIT and the blocked lock requests again. Then the
//! device replaces the socket under the same descriptor number. Until then nothing reaches the kernel.

use super::reader_gate::READERS;
use crate::fuse::convert::{kernel_lock_end, lock_number};
use crate::fuse::state::{Dfs, MountState};
use dfs_proto::takeover::{Connection, LockWait};
use fuser::{Config, InitFlags, Session};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

/// Opcodes and flags of linux/fuse.h.
const STATFS: u32 = 17;
const INIT: u32 = 26;
const SETLKW: u32 = 33;
const LK_FLOCK: u32 = 1;
const INT_REQ_BIT: u64 = 1;
/// The sizes of `struct fuse_in_header` and `struct fuse_out_header`.
const IN_HEADER: usize = 40;
const OUT_HEADER: u32 = 16;
/// Made-up requests count down from this number, which the kernel never reaches. It rejects their replies.
const MADE_UP: u64 = u64::MAX - 1;
/// How long the library may take to read the requests.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A FUSE session that does not read from the device yet.
pub struct Replay {
    socket: UnixDatagram,
    /// The library's end of the socket.
    session_fd: RawFd,
    lock_waits: Vec<LockWait>,
}

impl Replay {
    /// Creates the session. The caller runs it, and then calls [`Replay::feed`].
    ///
    /// # Errors
    /// The connection uses a capability that this program lacks, or no socket is available.
    pub fn begin(
        fs: Dfs,
        config: Config,
        connection: Connection,
        lock_waits: Vec<LockWait>,
    ) -> io::Result<(Self, Session<Dfs>)> {
        let wanted = fs.0.connection.wanted_capabilities().bits();
        if connection.enabled & !wanted != 0 {
            let unknown = InitFlags::from_bits_retain(connection.enabled & !wanted);
            return Err(io::Error::other(format!(
                "the mount uses unsupported FUSE capabilities: {unknown:?}"
            )));
        }

        fs.0.lock_waits.freeze();
        fs.0.readers.close();
        let (socket, session_end) = UnixDatagram::pair()?;
        socket.set_write_timeout(Some(TIMEOUT))?;

        // Capabilities cannot be added to a live connection, so those that the old process did not enable are
        // hidden.
        let offered = connection.offered & !(wanted & !connection.enabled) | InitFlags::FUSE_INIT_EXT.bits();
        let init = [connection.major, connection.minor, u32::MAX, offered as u32, (offered >> 32) as u32];
        socket.send(&request(INIT, MADE_UP, 0, &init.map(u32::to_ne_bytes).concat()))?;

        let session = Session::from_fd(fs, session_end.into(), config.acl, config)?;
        Ok((Self { socket, session_fd: session.as_fd().as_raw_fd(), lock_waits }, session))
    }

    /// Has the running session read the blocked lock requests, and parks its readers.
    ///
    /// # Errors
    /// The session does not read.
    pub fn feed(&self, fs: &MountState) -> io::Result<()> {
        for wait in &self.lock_waits {
            self.socket.send(&lock_request(wait))?;
        }
        for reader in 1..=*READERS as u64 {
            self.socket.send(&request(STATFS, MADE_UP - 2 * reader, fuser::INodeNo::ROOT.0, &[]))?;
        }
        if fs.readers.wait_for_parked(*READERS, TIMEOUT) {
            Ok(())
        } else {
            Err(io::ErrorKind::TimedOut.into())
        }
    }

    /// Switches the session to the device and starts serving.
    ///
    /// # Errors
    /// As dup3(2), which needs no resources here.
    pub fn finish(self, fs: &MountState, mut device: &File) -> io::Result<()> {
        // SAFETY: both descriptors are open: the session owns the second and cannot end while its readers are
        // parked.
        if unsafe { libc::dup3(device.as_raw_fd(), self.session_fd, libc::O_CLOEXEC) } < 0 {
            return Err(io::Error::last_os_error());
        }

        for wait in &self.lock_waits {
            // The old process may have read the request's only FUSE_INTERRUPT. EAGAIN makes the kernel send
            // it again, and fails with EINVAL if there was none (`queue_interrupt` in fs/fuse/dev.c).
            let length = OUT_HEADER.to_ne_bytes();
            let errno = (-libc::EAGAIN).to_ne_bytes();
            let again = [&length[..], &errno, &(wait.unique | INT_REQ_BIT).to_ne_bytes()].concat();
            let _not_interrupted = device.write(&again);
        }

        fs.client.resume();
        fs.unpause();
        Ok(())
    }
}

/// `struct fuse_in_header` and a body. The caller is the mount's owner, whom the library always admits.
fn request(opcode: u32, unique: u64, node: u64, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(IN_HEADER + body.len()).expect("a few bytes");
    let uid = nix::unistd::geteuid().as_raw();
    let head = [length, opcode].map(u32::to_ne_bytes);
    let ids = [unique, node].map(u64::to_ne_bytes);
    let caller = [uid, 0, 0, 0].map(u32::to_ne_bytes);
    [head.as_flattened(), ids.as_flattened(), caller.as_flattened(), body].concat()
}

/// FUSE_SETLKW with its `struct fuse_lk_in`.
fn lock_request(wait: &LockWait) -> Vec<u8> {
    let lock = wait.lock.unwrap_or_default();
    // The inverse of `convert::flock`, which ignores the range.
    let (owner, flags) = if wait.flock { (!lock.owner, LK_FLOCK) } else { (lock.owner, 0) };
    let wide = [wait.handle, owner, lock.start, kernel_lock_end(lock.end)].map(u64::to_ne_bytes);
    let narrow = [lock_number(lock.r#type()).cast_unsigned(), lock.pid, flags, 0].map(u32::to_ne_bytes);
    request(SETLKW, wait.unique, wait.node, &[wide.as_flattened(), narrow.as_flattened()].concat())
}
