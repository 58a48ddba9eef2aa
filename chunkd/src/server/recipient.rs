//! Refuses requests that are meant for another daemon, which had this address when the sender learned it.
//!
//! The refusal is `ERROR_UNAVAILABLE`, so the sender recovers as if nothing listened at the address.

use super::Context;
use dfs_proto::access::placed_token;
use dfs_proto::v1::{AppendRequest, ErrorCode};
use dfs_proto::{FsError, FsResult};
use std::sync::atomic::Ordering;

impl Context {
    /// `meant`: the daemon that a request names, or 0.
    pub(super) fn check_recipient(&self, meant: u64) -> FsResult<()> {
        if meant == 0 || meant == self.node {
            return Ok(());
        }
        Err(self.misaddressed(&format!("is not daemon {meant:016x}, which the request is for")))
    }

    pub(super) fn check_append_recipient(&self, request: &AppendRequest) -> FsResult<()> {
        if request.node != 0 {
            return self.check_recipient(request.node);
        }

        match placed_token::split(&request.token).1 {
            Some(placement) if placement.contains(self.node) => Ok(()),
            Some(_) => Err(self.misaddressed("is not among those that the chunk was placed on")),
            // The leader fences chunks with outdated addresses before it admits a daemon.
            None if self.awaiting_admission.load(Ordering::Relaxed) => {
                Err(self.misaddressed("has started, and the master has not admitted it"))
            }
            None => Ok(()),
        }
    }

    fn misaddressed(&self, cause: &str) -> FsError {
        let text = format!("chunk daemon {:016x} at {} {cause}", self.node, self.address);
        FsError::new(ErrorCode::ErrorUnavailable, text)
    }
}
