//! The backup file: the state as of one log entry, in the checkpoint format. Entries continue to be applied
//! during the export.

use crate::encryption::{self, WrappingKey};
use crate::raft::replica::{ReplicaState, StateExport};
use crate::storage::checkpoint::{CheckpointReader, CheckpointWriter, Draft};
use crate::storage::files;
use crate::storage::state_store::export::Piece;
use bytes::Bytes;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// A backup that is being taken, piece by piece.
pub struct Backup {
    export: StateExport,
    /// None after the end.
    writer: Option<CheckpointWriter>,
}

impl Backup {
    /// Begins a backup of the state as it is now.
    ///
    /// # Errors
    /// When the state store cannot be read.
    pub fn begin(shared: &Arc<ReplicaState>) -> io::Result<Self> {
        let (export, header) = shared.export_with_header()?;
        let writer = CheckpointWriter::new(Draft::Memory(Vec::new()), &header)?;
        Ok(Self { export, writer: Some(writer) })
    }

    /// Returns the next bytes, possibly empty, or None after the last. Blocks.
    ///
    /// # Errors
    /// When the state store cannot be read, or another leader's state took its place.
    pub fn piece(&mut self) -> io::Result<Option<Bytes>> {
        let Some(mut writer) = self.writer.take() else { return Ok(None) };
        let bytes = match self.export.next()? {
            Piece::Rows(rows) => {
                writer.block(&rows)?;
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

/// Opens a backup file, which may be encrypted with one of these keys.
pub fn open(path: &Path, keys: &[WrappingKey]) -> io::Result<CheckpointReader> {
    CheckpointReader::new(encryption::backup::decode(std::fs::File::open(path)?, keys)?)
}

/// Verifies a whole backup file. Returns its cluster id and the index of the last log entry that it covers.
///
/// # Errors
/// When it cannot be read, or is damaged, cut off or of another format: one line, without the file's name.
pub fn check(path: &Path, keys: &[WrappingKey]) -> io::Result<(String, u64)> {
    let row = open(path, keys).and_then(CheckpointReader::verify).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => files::invalid("it is truncated, or not a backup"),
        _ => error,
    })?;
    let index = row.last().map_or(0, |last| last.index);
    Ok((row.cluster, index))
}
