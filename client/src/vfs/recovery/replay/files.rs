//! Replays the data of a journal's files, each under its write lease. `plan.rs` decides.

use super::{Replay, plan};
use crate::data::write::outage::Pieces;
use crate::journal::record::{Attrs, Body, Data, EntryId, Record};
use crate::vfs::recovery::plan::span;
use crate::vfs::{OpenFile, OpenFlags, own_cred};
use dfs_proto::posix::attr::FLAG_APPEND;
use dfs_proto::v1::{self, Attr, Cred, ErrorCode, Timestamp};
use dfs_proto::{FsResult, InodeNo};
use futures::future::join_all;
use std::sync::Arc;

const OWNER_WRITES: u32 = 0o200;

pub(super) type File = (EntryId, Box<Data>);

impl Replay {
    /// Writes the data of different files, or saves it as conflicts.
    pub(super) async fn restore_files(&mut self, files: Vec<File>) -> FsResult<()> {
        let results = join_all(files.iter().map(|(id, data)| self.restore_file(*id, data))).await;

        let mut first_error = Ok(());
        for ((id, data), result) in files.iter().zip(results) {
            match result.map_err(|error| self.check_refusal(error)) {
                Ok(()) => self.journal.finish(*id),
                Err(Ok(cause)) => {
                    self.conflicts += 1;
                    self.incomplete.insert(data.base.ino);
                    if self.save_data(data, cause).await {
                        self.journal.finish(*id);
                    }
                }
                Err(Err(error)) => first_error = first_error.and(Err(error)),
            }
        }

        first_error
    }

    async fn restore_file(&self, id: EntryId, data: &Data) -> FsResult<()> {
        let ino = self.ino(data.base.ino);
        let file = self.open_to_write(ino, &data.writer, plan::recorded_at(data)).await?;
        self.journal.attach(ino, id);

        let written = self.write_file(id, ino, data).await;
        self.journal.detach(ino);
        self.client.release(file).await?;
        written
    }

    async fn write_file(&self, id: EntryId, ino: InodeNo, data: &Data) -> FsResult<()> {
        let inner = &self.client.inner;
        let leases = inner.session.leases();
        loop {
            // This waits for the end of the old session, and for the outcome of its prepared commit.
            inner.take_write_lease(ino).await?;
            let Some(term) = leases.term(ino) else { continue };
            let now = self.attr_of(ino).await?;

            let mut adapted = data.clone();
            if !plan::is_untouched(data, &now) {
                let stored = self.read_ranges(data, &now).await?;
                adapted = plan::merge(data, &now, &stored, inner.master.now())?;
            }

            let spans: Vec<_> = adapted.to_pieces().iter().map(span).collect();
            if spans.is_empty() {
                return self.set_attrs(&adapted, &now).await;
            }
            for span in spans {
                inner.take_credit(ino, span.start, (span.end - span.start) as usize).await?;
            }

            let buffer = || {
                if adapted.is_merged {
                    self.journal.note(Record::of(id, Body::Data(Box::new(adapted.clone()))));
                }
                inner.data.buffer_snapshot(ino, &adapted);
            };
            if leases.writing(ino, Some(term), buffer).is_some() {
                return Ok(inner.data.writer.flush(ino).await.map(drop)?);
            }
        }
    }

    /// Sets the attributes of a file that has all its data.
    async fn set_attrs(&self, data: &Data, now: &Attr) -> FsResult<()> {
        match &data.attrs {
            Some(Attrs { set, cred, .. }) if *set != v1::SetAttr::default() => {
                self.set_quietly(cred, now, *set).await
            }
            _ => Ok(()),
        }
    }

    /// What a file has in the ranges of the data.
    async fn read_ranges(&self, data: &Data, now: &Attr) -> FsResult<Pieces> {
        let mut pieces = data.to_pieces();
        pieces.retain(|(offset, _)| *offset < now.size);
        if pieces.is_empty() || now.nlink == 0 {
            return Ok(Pieces::new());
        }

        let flags = OpenFlags { read: true, ..OpenFlags::default() };
        let file = self.client.open(&self.opener(&data.writer), InodeNo(now.ino), flags).await?;
        let reads = pieces.iter().map(async |(offset, bytes)| {
            self.client.read(&file, *offset, bytes.len()).await.map(|stored| (*offset, stored))
        });
        let stored = join_all(reads).await.into_iter().collect::<FsResult<Pieces>>();

        self.client.release(file).await?;
        Ok(stored?.into_iter().filter(|(_, bytes)| !bytes.is_empty()).collect())
    }

    /// The permission was checked at the first open, and outlasts a chmod.
    fn opener(&self, writer: &Cred) -> Cred {
        if self.client.inner.taken_for(&own_cred()).is_root() { own_cred() } else { writer.clone() }
    }

    /// Opens a file that `writer` had open at time `recorded`.
    pub(super) async fn open_to_write(
        &self,
        ino: InodeNo,
        writer: &Cred,
        recorded: Timestamp,
    ) -> FsResult<Arc<OpenFile>> {
        let now = self.attr_of(ino).await?;
        let is_untouched = now.ctime.unwrap_or_default().key() <= recorded.key();
        let opener = self.opener(writer);
        let flags = OpenFlags { write: true, append: now.flags & FLAG_APPEND != 0, ..OpenFlags::default() };
        let opened = self.client.open(&opener, ino, flags).await;

        let is_refused = opened.as_ref().is_err_and(|error| error.code == ErrorCode::ErrorAccess);
        if !is_refused || !is_untouched || now.mode & OWNER_WRITES != 0 {
            return opened;
        }

        // Programs such as git write files that they create read-only. The owner may change that.
        let chmod = |mode| v1::SetAttr { mode: Some(mode), ..v1::SetAttr::default() };
        self.set_quietly(&opener, &now, chmod(now.mode | OWNER_WRITES)).await?;
        let opened = self.client.open(&opener, ino, flags).await;
        self.set_quietly(&opener, &now, chmod(now.mode)).await?;
        opened
    }
}
