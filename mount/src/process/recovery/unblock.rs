//! Lets a killed process exit whose notification waits for a request, without aborting the connection.
//!
//! That request may still be queued, or the process may have read it. The kernel lists no requests, but it
//! numbers them in sequence, and ignores a reply that matches none (`fuse_dev_do_write` in fs/fuse/dev.c).

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use std::fs::File;
use std::io::{Read, Write};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(20);
/// The kernel refuses a buffer that cannot take its longest request.
const BUFFER_BYTES: usize = 2 << 20;
/// `FUSE_REQ_ID_STEP`.
const ID_STEP: usize = 2;
/// How many ids are tried on each side between two checks.
const ROUND: usize = 8192;

/// A `struct fuse_out_header`.
fn fail(mut device: &File, id: u64) {
    let reply = [&16_u32.to_ne_bytes()[..], &(-libc::EIO).to_ne_bytes(), &id.to_ne_bytes()].concat();
    let _no_such_request = device.write(&reply);
}

/// Fails requests on the process's own descriptor, beginning around a recent id. Returns whether it has exited.
pub fn fail_requests(mut device: &File, recent: u64, has_exited: impl Fn() -> bool) -> bool {
    if fcntl(device, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).is_err() {
        return false;
    }

    let deadline = Instant::now() + TIMEOUT;
    let mut earlier = (1..=recent).rev().step_by(ID_STEP);
    let mut later = (recent..).step_by(ID_STEP).skip(1);
    let mut request = vec![0; BUFFER_BYTES];
    while Instant::now() < deadline {
        earlier.by_ref().take(ROUND).chain(later.by_ref().take(ROUND)).for_each(|id| fail(device, id));
        if has_exited() {
            return true;
        }

        if device.read(&mut request).is_ok() {
            fail(device, u64::from_ne_bytes(*request[8..].first_chunk().expect("a whole header")));
        }
    }
    false
}
