//! The backup file: the state as of one log entry, in the checkpoint format. Entries continue to be applied
//! during the export.

use crate::raft::replica::{ReplicaState, StateExport};
use crate::state;
use crate::storage::checkpoint::{CheckpointWriter, Draft, PROGRESS_INTERVAL};
use crate::storage::state_store::export::Piece;
use bytes::Bytes;
use dfs_proto::FeatureLevel;
use std::io;
use std::sync::Arc;
use std::time::Instant;

/// A backup that is being taken, piece by piece.
pub struct Backup {
    shared: Arc<ReplicaState>,
    export: StateExport,
    /// None after the end.
    writer: Option<CheckpointWriter>,
    logged: Instant,
}

impl Backup {
    /// Begins a backup of the state as it is now.
    ///
    /// # Errors
    /// When the state store cannot be read.
    pub fn begin(shared: &Arc<ReplicaState>) -> io::Result<Self> {
        let level = FeatureLevel::of(state::cluster_row(&*shared.store)?.unwrap_or_default().format);
        let (export, header) = shared.export_with_header()?;
        let writer = CheckpointWriter::at_level(Draft::Memory(Vec::new()), &header, level)?;
        Ok(Self { shared: Arc::clone(shared), export, writer: Some(writer), logged: Instant::now() })
    }

    /// Whether clients are making changes, and the backup can wait for them.
    pub fn should_pause(&self) -> bool {
        self.export.should_pause()
    }

    /// Returns the next bytes, possibly empty, or None after the last. Blocks.
    ///
    /// # Errors
    /// When the state store cannot be read, or another leader's state took its place.
    pub fn piece(&mut self) -> io::Result<Option<Bytes>> {
        let Some(mut writer) = self.writer.take() else { return Ok(None) };
        if self.shared.exports.hold_needed_space() {
            return Err(io::Error::other("the leader's disk has no room for the rows that change meanwhile"));
        }

        let bytes = match self.export.next()? {
            Piece::Rows(rows) => {
                writer.block(&rows)?;
                if self.logged.elapsed() >= PROGRESS_INTERVAL {
                    self.logged = Instant::now();
                    tracing::info!(rows = writer.rows(), "writing a backup");
                }

                let bytes = writer.take();
                self.writer = Some(writer);
                bytes
            }
            Piece::End => writer.finish()?.take(),
            Piece::Cancelled => {
                return Err(io::Error::other("the stream switched to another leader's state"));
            }
        };
        Ok(Some(bytes.into()))
    }
}
