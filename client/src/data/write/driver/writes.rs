//! Buffers writes under their lease, and waits while the buffer is full.

use super::Writer;
use crate::data::write::Under;
use crate::data::write::errors::{DataError, DataResult};
use crate::data::write::extents::payload::{LARGE, Payload};
use dfs_proto::{FsResult, InodeNo};
use dfs_telemetry::trace;
use std::time::Duration;

/// How often a writer that waits for memory checks its time-out.
const MEMORY_CHECK: Duration = Duration::from_millis(500);

impl Writer {
    /// Buffers data. None: the buffer is full.
    pub(crate) fn try_write(&self, ino: InodeNo, offset: u64, data: &[u8]) -> Option<FsResult<()>> {
        let payload = self.payload(ino, offset, data);
        let mtime = self.master.now();
        self.with(|core, now| core.write(ino, offset, payload, mtime, now))
    }

    pub(crate) fn try_append(&self, ino: InodeNo, offset: u64, data: &[u8]) -> Option<FsResult<()>> {
        let payload = self.payload(ino, offset, data);
        let mtime = self.master.now();
        self.with(|core, now| core.append(ino, offset, payload, mtime, now))
    }

    fn payload<'a>(&self, ino: InodeNo, offset: u64, data: &'a [u8]) -> Payload<'a> {
        if data.len() < LARGE {
            return Payload::Borrowed(data);
        }

        let preceding = self.lock().core.preceding(ino, offset, data.len());
        preceding.map_or(Payload::Borrowed(data), |preceding| Payload::copy(data, preceding))
    }

    /// Buffers data, and waits for memory if necessary. Returns the number of bytes accepted: all, or fewer
    /// if the lease in `under` ended.
    pub(crate) async fn write(
        &self,
        ino: InodeNo,
        offset: u64,
        data: &[u8],
        under: Under<'_>,
    ) -> DataResult<usize> {
        let mut done = 0;
        loop {
            // In pieces, so that a large write waits for as little as possible at a time.
            let piece = (data.len() - done).min(dfs_proto::limits::RECORD_MAX);
            let at = offset.saturating_add(done as u64);
            if !self.write_piece(ino, at, &data[done..done + piece], under).await? {
                return Ok(done);
            }
            done += piece;
            if done == data.len() {
                return Ok(done);
            }
        }
    }

    /// Returns false if the client does not hold the lease.
    async fn write_piece(
        &self,
        ino: InodeNo,
        offset: u64,
        data: &[u8],
        under: Under<'_>,
    ) -> DataResult<bool> {
        let began = self.time();
        loop {
            // Registered before the attempt: memory that comes free right after it wakes us.
            let freed = self.freed.notified();
            let attempt = match under {
                Under::WriteLease(leases) => {
                    leases.writing_at(ino, offset, data.len(), || self.try_write(ino, offset, data))
                }
                Under::AnyLease(leases) => leases.keeping(ino, || self.try_write(ino, offset, data)),
                #[cfg(test)]
                Under::Nothing => Some(self.try_write(ino, offset, data)),
            };

            match attempt {
                None => return Ok(false),
                Some(Some(result)) => return result.map(|()| true).map_err(DataError::Failed),
                Some(None) => {}
            }

            match (self.wait_for_memory(freed, began).await, under) {
                (Ok(true), _) => {}
                (Ok(false), _) => tracing::debug!(%ino, "a write waits for memory"),
                // The kernel drops a page whose write-back fails. It has only a few such requests in flight,
                // so the buffer exceeds its limit by that much for each time-out.
                (Err(_), Under::AnyLease(leases)) => {
                    let mtime = self.master.now();
                    let buffer = || self.with(|core, now| core.buffer(ino, offset, data, mtime, now));
                    return Ok(leases.keeping(ino, buffer).is_some());
                }
                (Err(error), _) => return Err(error),
            }
        }
    }

    /// Waits until memory has come free.
    pub(crate) async fn room(&self) -> DataResult<()> {
        let began = self.time();
        loop {
            let freed = self.freed.notified();
            let used = self.lock().core.used();
            if used == 0 || self.wait_for_memory(freed, began).await? {
                return Ok(());
            }
        }
    }

    /// Waits briefly for memory. False: none was freed. Fails if the wait since `began` exceeds the operation
    /// time-out.
    async fn wait_for_memory(&self, freed: impl Future<Output = ()>, began: Duration) -> DataResult<bool> {
        let waited = self.time().saturating_sub(began);
        if !self.operation_timeout.is_zero() && waited > self.operation_timeout {
            return Err(DataError::TimedOut(self.lock().core.full_error()));
        }
        let _phase = trace::phase("write_buffer");
        Ok(tokio::time::timeout(MEMORY_CHECK, freed).await.is_ok())
    }

    fn time(&self) -> Duration {
        self.lock().now(&self.env)
    }
}
