//! Replaces an inode's buffered data after other clients have changed the file. No I/O.

use super::Core;
use crate::data::write::CommitId;
use crate::data::write::attrs::AttrSet;
use crate::data::write::extents::Extents;
use crate::data::write::extents::payload::Payload;
use bytes::Bytes;
use dfs_proto::v1::{self, Cred, Timestamp};
use dfs_proto::{FsResult, InodeNo};
use std::time::Duration;

/// Disjoint parts of a file with their offsets, in file order.
pub(crate) type Pieces = Vec<(u64, Bytes)>;

/// An inode's uncommitted changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Buffered {
    pub pieces: Pieces,
    /// The data from this offset on was written with O_APPEND.
    pub appended_from: Option<u64>,
    pub set: AttrSet,
}

/// The changes to commit in place of the buffered ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Rewrite {
    pub buffered: Buffered,
    /// The new time of the last write.
    pub mtime: Option<Timestamp>,
    /// The commit must clear suid, sgid and capabilities.
    pub kill_priv: bool,
}

/// The state of an inode's prepared commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PreparedOutcome {
    NotPrepared,
    /// A daemon's or the master's response is outstanding.
    Pending,
    Known(v1::Confirmed),
}

impl Core {
    /// As [`Core::write`], with O_APPEND.
    pub(crate) fn append<'a>(
        &mut self,
        ino: InodeNo,
        offset: u64,
        data: impl Into<Payload<'a>>,
        mtime: Timestamp,
        now: Duration,
    ) -> Option<FsResult<()>> {
        let before = self.inodes.get(&ino).and_then(|inode| inode.extents.appended_from);
        let written = self.write(ino, offset, data, mtime, now)?;
        if let Some(inode) = self.inodes.get_mut(&ino).filter(|_| written.is_ok()) {
            inode.extents.appended_from = Some(before.map_or(offset, |from| from.min(offset)));
        }
        Some(written)
    }

    /// The data that is dropped if this commit is refused as a conflict.
    pub(crate) fn conflicting(&self, ino: InodeNo, id: CommitId) -> Pieces {
        let commit = self.inodes.get(&ino).and_then(|inode| inode.committing.as_ref());
        let drops_data = commit
            .is_some_and(|commit| commit.id == id && (!commit.records.is_empty() || commit.attrs.is_some()));
        if drops_data { self.read(ino, 0, usize::MAX) } else { Pieces::new() }
    }

    pub(crate) fn prepared_outcome(&self, ino: InodeNo) -> PreparedOutcome {
        let Some(inode) = self.inodes.get(&ino) else { return PreparedOutcome::NotPrepared };
        let is_preparing = inode.committing.as_ref().is_some_and(|commit| commit.ahead.is_some());
        match &inode.prepared {
            _ if is_preparing || !inode.may_confirm() => PreparedOutcome::Pending,
            Some(prepared) => PreparedOutcome::Known(prepared.ahead.outcome()),
            None => PreparedOutcome::NotPrepared,
        }
    }

    pub(crate) fn buffered_after_decision(&mut self, ino: InodeNo) -> Buffered {
        // A prepared commit that was dropped has no records: they were sent again.
        let prepared = self.inodes.get_mut(&ino).and_then(|inode| inode.prepared.as_mut());
        let applied = prepared.map(|prepared| std::mem::take(&mut prepared.records));
        self.remove_committed(ino, applied.unwrap_or_default());

        self.inodes.get(&ino).map_or_else(Buffered::default, |inode| Buffered {
            pieces: inode.extents.read(0, usize::MAX),
            appended_from: inode.extents.appended_from,
            set: inode.attrs_shown().map(|(set, _)| set).unwrap_or_default(),
        })
    }

    pub(crate) fn rewrite(&mut self, ino: InodeNo, rewrite: &Rewrite, now: Duration) {
        let Some(commit) = self.inodes.get_mut(&ino).and_then(|inode| inode.committing.take()) else {
            return;
        };
        self.restore_commit(ino, commit);
        let Some(inode) = self.inodes.get_mut(&ino) else { return };

        // Records name their file offsets, so everything is sent again.
        let sent = inode.sent.drain(..).collect();
        self.used -= inode.extents.unsent() + std::mem::take(&mut inode.queued_bytes);
        inode.queued.clear();
        inode.prepared = None;
        inode.extents = Extents::default();
        for (offset, bytes) in &rewrite.buffered.pieces {
            inode.extents.write(*offset, bytes, now);
        }
        inode.extents.appended_from = rewrite.buffered.appended_from;
        self.used += inode.extents.unsent();
        inode.cut_all();

        if let Some(attrs) = &mut inode.attrs {
            inode.last_run.0 += 1;
            attrs.run = inode.last_run;
            attrs.set = rewrite.buffered.set;
        }
        if rewrite.kill_priv {
            inode.kill_priv.get_or_insert_with(Cred::nobody);
        }
        inode.mtime = rewrite.mtime.unwrap_or(inode.mtime);
        inode.progress_at = now;
        for (target, _) in &mut inode.waiters {
            *target = inode.last_run;
        }

        self.drop_records(sent);
        self.start_write_back(ino, true, now);
        self.wake_satisfied(ino);
        self.forget_if_done(ino);
        self.dispatch(now);
    }
}
