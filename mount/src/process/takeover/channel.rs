//! The takeover codec: versioned frames, with file descriptors, over a Unix stream socket
//! (`docs/WIRE.md`).

use bytes::Bytes;
use dfs_proto::takeover::Frame;
use dfs_proto::takeover::frame::Body;
use nix::errno::Errno;
use nix::sys::socket::{self, ControlMessage, ControlMessageOwned, MsgFlags, sockopt};
use prost::Message;

use std::io::{self, IoSlice, IoSliceMut};
use std::net::Shutdown;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const MAGIC: [u8; 4] = *b"DFST";
const VERSION: u32 = 1;
/// The magic, the version and the length of the body.
const HEADER: usize = 12;
/// The longest body. An inode takes about 50 bytes of a snapshot.
const BODY_MAX: usize = 1 << 30;
/// The most descriptors that come with a frame.
const DESCRIPTORS_MAX: usize = 8;

/// One end of a conversation. Every call has a deadline.
pub struct Channel(UnixStream);

impl Channel {
    pub fn new(stream: UnixStream) -> Self {
        Self(stream)
    }

    /// The effective user id of the process that created the other end.
    pub fn peer_uid(&self) -> io::Result<u32> {
        Ok(socket::getsockopt(&self.0, sockopt::PeerCredentials)?.uid())
    }

    /// The id of that process, or 0 if it is in another pid namespace.
    pub fn peer_pid(&self) -> io::Result<u32> {
        Ok(socket::getsockopt(&self.0, sockopt::PeerCredentials)?.pid().cast_unsigned())
    }

    /// Fails unless the peer is root or this process's user.
    pub fn check_peer(&self) -> io::Result<()> {
        let peer = self.peer_uid()?;
        if peer != 0 && peer != nix::unistd::geteuid().as_raw() {
            return Err(io::Error::other(format!("user {peer} is neither root nor the mount's owner")));
        }
        Ok(())
    }

    pub fn send(&self, body: Body, deadline: Instant) -> io::Result<()> {
        self.send_with(body, &[], deadline)
    }

    /// Sends a frame with descriptors. A short frame is one write, so it arrives whole or not at all.
    pub fn send_with(&self, body: Body, descriptors: &[BorrowedFd<'_>], deadline: Instant) -> io::Result<()> {
        // Freeing a large snapshot takes time, so the frame lives until the peer has it.
        let frame = Frame { body: Some(body) };
        let bytes = encode(&frame)?;
        let descriptors: Vec<RawFd> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();

        let mut sent = 0;
        while sent < bytes.len() {
            self.0.set_write_timeout(Some(time_left(deadline)))?;
            let rights =
                (sent == 0 && !descriptors.is_empty()).then(|| ControlMessage::ScmRights(&descriptors));
            let rest = [IoSlice::new(&bytes[sent..])];
            let flags = MsgFlags::MSG_NOSIGNAL;
            match socket::sendmsg::<()>(self.0.as_raw_fd(), &rest, rights.as_slice(), flags, None) {
                Ok(count) => sent += count,
                Err(errno) => retry_if_interrupted(errno)?,
            }
        }

        Ok(())
    }

    pub fn receive(&self, deadline: Instant) -> io::Result<Body> {
        self.receive_with(&mut Vec::new(), deadline)
    }

    /// Receives a frame and adds its descriptors to the list. A `failed` frame is returned as an error.
    pub fn receive_with(&self, descriptors: &mut Vec<OwnedFd>, deadline: Instant) -> io::Result<Body> {
        let mut header = [0; HEADER];
        self.fill(&mut header, descriptors, deadline)?;
        let mut body = vec![0; body_length(header)?];
        self.fill(&mut body, descriptors, deadline)?;
        match Frame::decode(Bytes::from(body))?.body {
            Some(Body::Failed(line)) => Err(io::Error::other(line.replace(char::is_control, " "))),
            Some(body) => Ok(body),
            None => Err(unexpected()),
        }
    }

    /// Receives the last frame. From then on the peer's sends fail, so both sides agree on whether it was
    /// sent in time.
    pub fn receive_last(&self, deadline: Instant) -> io::Result<Body> {
        let arrived = loop {
            self.0.set_read_timeout(Some(time_left(deadline)))?;
            match socket::recv(self.0.as_raw_fd(), &mut [0], MsgFlags::MSG_PEEK) {
                Err(Errno::EINTR) => {}
                result => break result != Err(Errno::EAGAIN),
            }
        };
        self.0.shutdown(Shutdown::Read)?;
        self.receive(deadline).map_err(|error| if arrived { error } else { timed_out() })
    }

    fn fill(&self, buffer: &mut [u8], descriptors: &mut Vec<OwnedFd>, deadline: Instant) -> io::Result<()> {
        let mut control = nix::cmsg_space!([RawFd; DESCRIPTORS_MAX]);
        let mut filled = 0;
        while filled < buffer.len() {
            self.0.set_read_timeout(Some(time_left(deadline)))?;
            let mut rest = [IoSliceMut::new(&mut buffer[filled..])];
            let flags = MsgFlags::MSG_CMSG_CLOEXEC;
            match socket::recvmsg::<()>(self.0.as_raw_fd(), &mut rest, Some(&mut control), flags) {
                Ok(message) if message.bytes == 0 => return Err(closed()),
                Ok(message) => {
                    filled += message.bytes;
                    for control in message.cmsgs()? {
                        let ControlMessageOwned::ScmRights(received) = control else { continue };
                        // SAFETY: the kernel has just installed these descriptors, so they have no other
                        // owner.
                        descriptors
                            .extend(received.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }));
                    }
                }
                Err(errno) => retry_if_interrupted(errno)?,
            }
        }

        Ok(())
    }
}

fn encode(frame: &Frame) -> io::Result<Vec<u8>> {
    let mut bytes = [MAGIC, VERSION.to_le_bytes(), [0; 4]].concat();
    frame.encode(&mut bytes)?;
    let length = check_length(bytes.len() - HEADER)?;
    bytes[8..HEADER].copy_from_slice(&u32::try_from(length).expect("at most BODY_MAX").to_le_bytes());
    Ok(bytes)
}

fn body_length(header: [u8; HEADER]) -> io::Result<usize> {
    let ([magic, version, length], []) = header.as_chunks::<4>() else { unreachable!("three words") };
    if *magic != MAGIC {
        return Err(unexpected());
    }
    match u32::from_le_bytes(*version) {
        VERSION => check_length(u32::from_le_bytes(*length) as usize),
        other => Err(io::Error::other(format!(
            "takeover format version {other} is not supported (only {VERSION}); unmount and mount again"
        ))),
    }
}

fn check_length(length: usize) -> io::Result<usize> {
    if length > BODY_MAX {
        return Err(io::Error::other(format!("a takeover message of {length} bytes is too long")));
    }
    Ok(length)
}

/// Never zero: that would disable the socket's timeout, and data that has arrived must be read even after the
/// deadline.
fn time_left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now()).max(Duration::from_micros(1))
}

fn retry_if_interrupted(errno: Errno) -> io::Result<()> {
    match errno {
        Errno::EINTR => Ok(()),
        Errno::EAGAIN => Err(timed_out()),
        Errno::EPIPE | Errno::ECONNRESET => Err(closed()),
        other => Err(other.into()),
    }
}

fn timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "no response in time")
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the other process ended or gave up")
}

/// The error for a frame that does not belong at this point.
pub fn unexpected() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "unexpected takeover message")
}

pub fn after(timeout: Duration) -> Instant {
    Instant::now() + timeout
}

pub fn encode_path(path: &Path) -> Bytes {
    Bytes::copy_from_slice(path.as_os_str().as_bytes())
}

pub fn decode_path(bytes: &Bytes) -> PathBuf {
    std::ffi::OsStr::from_bytes(bytes).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::takeover::{Empty, Inode, MountSnapshot, Name};
    use proptest::prelude::*;
    use std::io::Write;
    use std::os::fd::AsFd;

    fn pair() -> (Channel, Channel) {
        let (one, other) = UnixStream::pair().expect("a socket pair");
        (Channel::new(one), Channel::new(other))
    }

    fn soon() -> Instant {
        after(Duration::from_secs(10))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        /// The larger snapshots exceed the socket's buffer.
        #[test]
        fn frames_and_descriptors_survive_the_trip(ino: u64, name: Vec<u8>, count in 0..20_000_usize, fds in 0..4_usize) {
            let names = vec![Name { parent: !ino, name: name.into(), left_ms: 1 }];
            let inodes = vec![Inode { ino, names, ..Inode::default() }; count];
            let body = Body::Snapshot(MountSnapshot { inodes, ..MountSnapshot::default() });
            let (sender, receiver) = pair();
            let mut descriptors = Vec::new();
            let received = std::thread::scope(|scope| {
                scope.spawn(|| sender.send_with(body.clone(), &vec![sender.0.as_fd(); fds], soon()));
                receiver.receive_with(&mut descriptors, soon())
            });
            prop_assert!(received? == body);
            prop_assert_eq!(descriptors.len(), fds);
        }
    }

    #[test]
    fn version_1_keeps_its_bytes() {
        let frame = Frame { body: Some(Body::Serving(Empty {})) };
        assert_eq!(encode(&frame).expect("short"), b"DFST\x01\0\0\0\x02\0\0\0\x32\0");
    }

    #[test]
    fn invalid_frames_are_refused_with_their_cause() {
        for (bytes, cause) in [
            (&b"DFST\x02\0\0\0\0\0\0\0"[..], "version 2 is not supported"),
            (b"HTTP\x01\0\0\0\0\0\0\0", "unexpected"),
            (b"DFST\x01\0\0\0\0\0\0\0", "unexpected"),
            (b"DFST\x01\0\0\0\xff\xff\xff\xff", "too long"),
            (b"DFST\x01\0\0\0\x02\0\0\0\x32", "ended"),
        ] {
            let (mut sender, receiver) = pair();
            sender.0.write_all(bytes).expect("written");
            drop(sender);
            let error = receiver.receive(soon()).expect_err(cause).to_string();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn the_last_frame_is_either_received_or_fails_to_be_sent() {
        let serving = || Body::Serving(Empty {});
        let (new, old) = pair();
        new.send(serving(), soon()).expect("in time");
        assert_eq!(old.receive_last(Instant::now()).expect("it has arrived"), serving());
        let (new, old) = pair();
        assert_eq!(old.receive_last(Instant::now()).expect_err("none").kind(), io::ErrorKind::TimedOut);
        new.send(serving(), soon()).expect_err("too late");
    }
}
