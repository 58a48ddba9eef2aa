//! The generated state. A file's rows never change after its batch, and follow all earlier rows of their
//! tables. So they go straight to a temporary checkpoint for each table. The other rows stay in memory.

use dfs_env::disk::RealDisk;
use dfs_master::state::keys::tag;
use dfs_master::state::{Kv, MemKv, write_set};
use dfs_master::storage::{CheckpointData, CheckpointWriter, Checkpoints};
use dfs_proto::FeatureLevel;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

const FILE_TABLES: [u8; 5] = [tag::INODE, tag::DENTRY, tag::SLICE, tag::EXTENT, tag::PARENT];
const BLOCK_ROWS: usize = 4096;

type Row = (Vec<u8>, Vec<u8>);

/// A checkpoint that is being written, in a directory of its own.
struct Output {
    dir: PathBuf,
    checkpoints: Checkpoints,
    writer: CheckpointWriter,
    block: Vec<Row>,
    last_key: Vec<u8>,
}

impl Output {
    fn create(dir: PathBuf, backup: &CheckpointData) -> io::Result<Self> {
        let checkpoints = Checkpoints::open(Arc::new(RealDisk), dir.clone())?;
        let draft = checkpoints.draft("rows")?;
        let writer = CheckpointWriter::at_level(draft, &backup.open()?.header, FeatureLevel::NEWEST)?;
        Ok(Self { dir, checkpoints, writer, block: Vec::new(), last_key: Vec::new() })
    }

    fn push(&mut self, (key, value): Row) -> io::Result<()> {
        if key <= self.last_key {
            return Err(io::Error::other(format!("key {key:02x?} is out of order")));
        }
        if self.block.len() == BLOCK_ROWS {
            self.writer.block(&self.block)?;
            self.block.clear();
        }

        self.last_key.clone_from(&key);
        self.block.push((key, value));
        Ok(())
    }

    fn finish(mut self, cluster: &str) -> io::Result<CheckpointData> {
        self.writer.block(&self.block)?;
        let ((_, data), _) = self.checkpoints.keep(self.writer.finish()?, cluster)?;
        Ok(data)
    }
}

pub struct Rows {
    pub resident: MemKv,
    pub cluster: String,
    /// Of the current directory. They are ordered by their hashes.
    entries: Vec<Row>,
    tables: BTreeMap<u8, Output>,
    result: Output,
}

impl Rows {
    /// The result is the only file in `out/backup`.
    pub fn open(backup: &Path, out: &Path) -> io::Result<Self> {
        let backup = CheckpointData::file(&RealDisk, backup)?;
        let mut reader = backup.open()?;
        let resident = MemKv::new();
        while let Some(block) = reader.block()? {
            resident.apply(&write_set(block.into_iter().map(|(key, value)| (key, Some(value)))))?;
        }

        let mut tables = BTreeMap::new();
        for table in FILE_TABLES {
            tables.insert(table, Output::create(out.join(format!("table-{table}")), &backup)?);
        }
        let result = Output::create(out.join("backup"), &backup)?;
        let cluster = reader.header.cluster.clone();
        Ok(Self { resident, cluster, entries: Vec::new(), tables, result })
    }

    /// Adds a row of a file. All directories must exist, and be filled in the order of their inode numbers.
    pub fn push(&mut self, key: Vec<u8>, value: Vec<u8>) -> io::Result<()> {
        if key[0] == tag::DENTRY {
            self.entries.push((key, value));
            return Ok(());
        }
        self.tables.get_mut(&key[0]).expect("it is a table of files").push((key, value))
    }

    pub fn end_directory(&mut self) -> io::Result<()> {
        let table = self.tables.get_mut(&tag::DENTRY).expect("entries are among the tables of files");
        self.entries.sort_unstable();
        self.entries.drain(..).try_for_each(|row| table.push(row))
    }

    pub fn finish(mut self) -> io::Result<()> {
        for table in tag::CLUSTER..u8::MAX {
            let mut resident = Vec::new();
            self.resident.scan(&[table], &[table + 1], &mut |key, value| {
                resident.push((key.to_vec(), value.to_vec()));
                ControlFlow::Continue(())
            })?;
            resident.into_iter().try_for_each(|row| self.result.push(row))?;

            let Some(of_files) = self.tables.remove(&table) else { continue };
            let dir = of_files.dir.clone();
            let mut reader = of_files.finish(&self.cluster)?.open()?;
            while let Some(block) = reader.block()? {
                block.into_iter().try_for_each(|row| self.result.push(row))?;
            }
            fs::remove_dir_all(dir)?;
        }
        self.result.finish(&self.cluster).map(drop)
    }
}
