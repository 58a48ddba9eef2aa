//! The write path's part in the journal: copies a file's buffered changes, and buffers such a copy again.

use super::attrs::AttrSet;
use super::close_policy::SMALL;
use super::core::Core;
use super::inode::Record;
use crate::data::DataPlane;
use crate::journal::record::{Attrs, Data};
use crate::journal::{Journal, Stamp};
use dfs_proto::InodeNo;
use std::sync::Arc;
use std::time::Duration;

/// What a journal needs to record for a file.
pub(crate) enum Snapshot {
    /// Everything is durable, or in the journal already.
    Needless,
    TooLarge,
    /// Only the fields that the write path knows are set.
    Taken(Box<Data>, Stamp),
}

impl Core {
    /// None: none of the inode's changes would be lost with the process.
    fn stamp(&self, ino: InodeNo) -> Option<Stamp> {
        self.inodes.get(&ino).filter(|inode| !inode.is_durable()).map(|inode| inode.stamp)
    }

    fn snapshot(&self, ino: InodeNo, journaled: Option<Stamp>) -> Snapshot {
        let Some(inode) = self.inodes.get(&ino) else { return Snapshot::Needless };
        if inode.is_durable() || journaled == Some(inode.stamp) {
            return Snapshot::Needless;
        }
        if inode.held_bytes() > SMALL {
            return Snapshot::TooLarge;
        }

        let setter = inode.attrs_unsettled().next().map(|attrs| attrs.cred.clone());
        let attrs = inode.attrs_shown().zip(setter);
        let in_flight = inode.committing.as_ref().and_then(|commit| commit.kill_priv.as_ref());
        let data = Data {
            pieces: inode.extents.read(0, usize::MAX).into_iter().map(Into::into).collect(),
            appended_from: inode.extents.appended_from,
            mtime: inode.mtime,
            attrs: attrs.map(|((set, ctime), cred)| Attrs { set: set.change(), cred, ctime }),
            kill_priv: inode.kill_priv.as_ref().or(in_flight).cloned(),
            commit_ends: inode.in_commits().map(Record::file_end).collect(),
            ..Data::default()
        };
        Snapshot::Taken(Box::new(data), inode.stamp)
    }

    /// Finishes an inode's entry if its changes have become durable, or were dropped.
    pub(super) fn settle_entry(&self, ino: InodeNo, journal: &Journal) {
        if self.stamp(ino).is_none()
            && let Some(entry) = journal.entry_of(ino)
        {
            journal.finish_file(ino, entry);
        }
    }

    fn buffer_snapshot(&mut self, ino: InodeNo, data: &Data, now: Duration) {
        if let Some(writer) = &data.kill_priv {
            self.kill_priv(ino, writer, now);
        }
        for piece in &data.pieces {
            self.buffer(ino, piece.offset, &piece.bytes, data.mtime, now);
        }

        if let Some(Attrs { set, cred, ctime }) = &data.attrs
            && let Some(set) = AttrSet::of(set, *ctime)
        {
            let is_buffered = self.set_attrs(ino, cred, set, *ctime, now);
            debug_assert!(is_buffered, "they follow data, and nothing else is buffered");
        }
    }
}

impl DataPlane {
    pub(crate) fn use_journal(&self, journal: Arc<Journal>) {
        self.writer.journal.get_or_init(|| journal);
    }

    pub(crate) fn stamp(&self, ino: InodeNo) -> Option<Stamp> {
        self.writer.inspect(|core| core.stamp(ino))
    }

    /// `journaled`: the state that the journal has.
    pub(crate) fn snapshot_for_journal(&self, ino: InodeNo, journaled: Option<Stamp>) -> Snapshot {
        self.writer.inspect(|core| core.snapshot(ino, journaled))
    }

    pub(crate) fn settle_entry(&self, ino: InodeNo) {
        self.writer.inspect(|core| self.writer.settle_entry(core, ino));
    }

    /// Buffers a journal's data with its original times, whatever the memory limit. It must have pieces.
    pub(crate) fn buffer_snapshot(&self, ino: InodeNo, data: &Data) {
        self.writer.with(|core, now| core.buffer_snapshot(ino, data, now));
    }
}
