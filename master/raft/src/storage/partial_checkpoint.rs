//! A partly received checkpoint. Its file outlives the connection and the process, so a transfer can resume.

use super::checkpoint::{CheckpointData, Checkpoints, Draft, DraftFile, PARTIAL_SUFFIX, SYNC_BYTES};
use super::files::{invalid, open_or_create};
use dfs_env::{Disk, DiskFile};
use prost::Message;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Identifies the bytes of a checkpoint. Two masters divide the same rows into different blocks.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct TransferId {
    #[prost(uint64, tag = "1")]
    pub index: u64,
    #[prost(uint64, tag = "2")]
    pub length: u64,
    /// The master that has the file.
    #[prost(uint64, tag = "3")]
    pub source: u64,
}

impl TransferId {
    fn file_name(self) -> String {
        format!("{}-{}-{}{PARTIAL_SUFFIX}", self.index, self.length, self.source)
    }

    fn of_path(path: &Path) -> Option<Self> {
        let name = path.file_name()?.to_str()?.strip_suffix(PARTIAL_SUFFIX)?;
        let mut numbers = name.split('-').map(|number| number.parse::<u64>().ok());
        Some(Self { index: numbers.next()??, length: numbers.next()??, source: numbers.next()?? })
    }
}

/// The first `received` bytes of a checkpoint.
pub struct PartialCheckpoint {
    pub id: TransferId,
    pub received: u64,
    disk: Arc<dyn Disk>,
    file: Arc<dyn DiskFile>,
    path: PathBuf,
}

impl PartialCheckpoint {
    fn open(checkpoints: &Checkpoints, id: TransferId, path: PathBuf, received: u64) -> io::Result<Self> {
        let disk = Arc::clone(&checkpoints.disk);
        let file = open_or_create(&*disk, &path)?;
        file.set_len(received)?;
        disk.sync_dir(&checkpoints.dir)?;
        Ok(Self { id, received, disk, file, path })
    }

    /// Begins an empty one.
    pub fn create(checkpoints: &Checkpoints, id: TransferId) -> io::Result<Self> {
        Self::open(checkpoints, id, checkpoints.dir.join(id.file_name()), 0)
    }

    /// Opens what an earlier process left, up to its last intact block: a power loss may have torn it.
    pub fn recover(checkpoints: &Checkpoints) -> io::Result<Option<Self>> {
        let mut found = None;
        for path in checkpoints.disk.list(&checkpoints.dir)? {
            let Some(id) = TransferId::of_path(&path) else { continue };
            // Release 0.3.0 may have left a file of unknown length.
            if id.length == 0 || found.is_some() {
                checkpoints.disk.remove(&path)?;
                continue;
            }

            let received = CheckpointData::file(&*checkpoints.disk, &path)?.intact_length();
            found = Some(Self::open(checkpoints, id, path, received)?);
        }
        Ok(found)
    }

    /// Writes bytes that leave no gap. They may repeat some that an earlier connection delivered late.
    pub fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if offset > self.received {
            return Err(invalid("the beginning of the checkpoint is missing"));
        }

        let end = offset + bytes.len() as u64;
        self.file.write_all_at(bytes, offset)?;
        if end / SYNC_BYTES > offset / SYNC_BYTES {
            self.file.sync_data()?;
        }
        self.received = end;
        Ok(())
    }

    /// The bytes so far.
    pub fn data(&self) -> io::Result<CheckpointData> {
        CheckpointData::file(&*self.disk, &self.path)
    }

    /// Ends the transfer. The file is deleted unless the draft is kept.
    pub fn into_draft(self) -> Draft {
        Draft::File(DraftFile { disk: self.disk, file: self.file, path: self.path, length: self.received })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::checkpoint::CheckpointWriter;
    use crate::storage::raft_meta::{AppliedRow, SnapshotMeta};

    #[test]
    fn a_restart_keeps_the_blocks_before_the_first_torn_one() {
        let header = AppliedRow::of_snapshot(&SnapshotMeta::default(), "c");
        let mut writer = CheckpointWriter::new(Draft::Memory(Vec::new()), &header).unwrap();
        writer.block(&[(vec![1], vec![1; 100])]).unwrap();
        let first = writer.take();
        writer.block(&[(vec![2], vec![2; 100])]).unwrap();
        let rest = writer.finish().unwrap().take();

        let dir = tempfile::tempdir().unwrap();
        let start = || crate::tests::checkpoints_in(dir.path());
        let id = TransferId { index: 5, length: (first.len() + rest.len()) as u64, source: 2 };
        let torn = [&first[..], &rest[..20], &[0; 100]].concat();
        PartialCheckpoint::create(&start(), id).unwrap().write_at(0, &torn).unwrap();

        let mut partial = PartialCheckpoint::recover(&start()).unwrap().unwrap();
        let offset = first.len() as u64;
        assert_eq!((partial.id, partial.received), (id, offset));
        assert!(partial.write_at(offset + 1, &rest).is_err());
        partial.write_at(offset, &rest).unwrap();
        partial.data().unwrap().verify().unwrap();

        drop(partial.into_draft());
        assert!(PartialCheckpoint::recover(&start()).unwrap().is_none());
    }
}
