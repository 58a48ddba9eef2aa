//! Asynchronous versions: the request at a close follows the file's data, as a rename does. Later writes wait
//! for its answer, or they could join that data's commit and become part of the version.

use super::{OrWait, require};
use crate::vfs::open_files::FileState;
use crate::vfs::{ClientState, OpenFile};
use dfs_proto::v1::{self, Cred, WaitCause, tree_change};
use dfs_proto::{FeatureLevel, FsResult};
use std::sync::atomic::Ordering;

impl ClientState {
    /// Keeps a version of what has been written to a file so far, asynchronously.
    pub(in crate::vfs) fn keep_version_async(&self, file: &OpenFile) -> OrWait<()> {
        require(self.session.level() >= FeatureLevel::V8, WaitCause::Operation)?;
        require(!file.state.is_near_quota(), WaitCause::Quota)?;

        // A replay of the journal opens the file as this user. If the master has no open yet, it is the owner.
        let writer =
            self.session.writer_of(file.ino).unwrap_or_else(|| Cred { uid: file.uid, ..Cred::nobody() });
        let (mut order, cred) = self.begin_async(&writer)?;
        let has_data = self.data.dirty(file.ino).is_some();
        let attr = self.write_leased_attr(file.ino)?;
        require(attr.flags == 0, WaitCause::Permission)?;
        require(self.data.may_be_followed(file.ino), WaitCause::Data)?;
        require(!self.session.is_keeping_version(file.ino), WaitCause::Order)?;

        let keep = tree_change::Op::KeepVersion(v1::KeepVersion::default()).on(file.ino);
        let made =
            v1::Behind { made: Some(self.time_after(&[&self.overlaid(attr)])), ..v1::Behind::default() };
        let place = self.submit_async(&mut order, &cred, keep, made, &attr, has_data)?;
        self.follow(&attr, has_data, place);
        Ok(())
    }

    /// Whether a write must wait for a version.
    pub(in crate::vfs) fn awaits_version(&self, file: &FileState) -> bool {
        file.keeps_versions.load(Ordering::Relaxed) && self.session.is_keeping_version(file.ino)
    }

    /// Returns when a write can no longer change a version.
    pub(in crate::vfs) async fn await_version(&self, file: &FileState) -> FsResult<()> {
        if !self.awaits_version(file) {
            return Ok(());
        }

        let _waiting = self.session.waiting(WaitCause::Order);
        Box::pin(self.session.caught_up()).await
    }
}
