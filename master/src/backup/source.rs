//! A backup file that is read. Each pass over it streams, and logs its progress.

use crate::encryption::{self, WrappingKey};
use crate::state::keys::tag;
use crate::storage::checkpoint::{CheckpointReader, PROGRESS_INTERVAL, SYNC_BYTES};
use crate::storage::files;
use crate::storage::raft_meta::AppliedRow;
use bytes::Bytes;
use dfs_env::Env;
use dfs_proto::v1::{ClusterRow, NodeRow};
use dfs_proto::{FsError, FsResult};
use prost::Message;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

/// A download logs its progress after this many bytes.
const LOGGED_BYTES: u64 = 256 << 20;

/// Called with the length of each read. It may sleep, or end the pass with an error.
pub type Pace = dyn Fn(u64) -> io::Result<()> + Send + Sync;

#[derive(Clone, Default)]
pub struct Source {
    pub path: PathBuf,
    /// A file without a name. `path` is then only for messages.
    pub unnamed: Option<Arc<File>>,
    /// The keys that the file may be encrypted with.
    pub keys: Vec<WrappingKey>,
    pub pace: Option<Arc<Pace>>,
}

/// The parts of a backup that do not grow with the namespace.
#[derive(Clone)]
pub struct Summary {
    pub header: AppliedRow,
    pub cluster: Option<ClusterRow>,
    pub daemons: Vec<NodeRow>,
}

impl Summary {
    /// The index of the last log entry that the backup covers.
    pub fn index(&self) -> u64 {
        self.header.last().map_or(0, |last| last.index)
    }
}

impl Source {
    pub fn at(path: &Path) -> Self {
        Self { path: path.to_owned(), ..Self::default() }
    }

    /// An empty file for a download. Unless `TMPDIR` is set, it is on the disk of the data directory, because
    /// `/tmp` may be in memory.
    pub fn for_download(data: &Path) -> io::Result<(Self, Arc<File>)> {
        let beside_data = data.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."));
        let dir = std::env::var_os("TMPDIR").map_or_else(|| beside_data.to_owned(), PathBuf::from);
        let file = tempfile::tempfile_in(&dir).map(Arc::new).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot download to {}: {error}", dir.display()))
        })?;
        Ok((Self { unnamed: Some(Arc::clone(&file)), ..Self::at(Path::new("(downloaded)")) }, file))
    }

    /// Begins a pass. `step` names it in the log. Blocks.
    pub fn open(&self, step: &'static str) -> io::Result<CheckpointReader> {
        let file = self.unnamed.clone().map_or_else(|| File::open(&self.path).map(Arc::new), Ok)?;
        let pass = Pass { file, offset: 0, step, logged: Instant::now(), pace: self.pace.clone() };
        CheckpointReader::new(encryption::backup::decode(pass, &self.keys)?)
    }

    /// Verifies the whole file. Blocks.
    ///
    /// # Errors
    /// When it cannot be read, or is damaged, cut off or of another format: one line, without its name.
    pub fn check(&self) -> io::Result<Summary> {
        self.summarise().map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => files::invalid("it is truncated, or not a backup"),
            _ => error,
        })
    }

    fn summarise(&self) -> io::Result<Summary> {
        let mut reader = self.open("checksums")?;
        let mut summary = Summary { header: reader.header.clone(), cluster: None, daemons: Vec::new() };
        let mut note = |key: &[u8], value: &[u8]| -> io::Result<()> {
            match key.first().copied() {
                Some(tag::CLUSTER) => summary.cluster = Some(ClusterRow::decode(value)?),
                // A damaged row must not prevent a restore.
                Some(tag::NODE) => summary.daemons.extend(NodeRow::decode(value).ok()),
                _ => {}
            }
            Ok(())
        };

        while reader.each_row(&mut note)? {}
        Ok(summary)
    }
}

/// Writes a part of a backup that is being received.
pub async fn write_at(env: &Env, file: &Arc<File>, data: Bytes, offset: u64) -> FsResult<()> {
    let end = offset + data.len() as u64;
    let passes = move |step: u64| end / step > offset / step;
    if passes(LOGGED_BYTES) {
        tracing::info!(offset = end, "receiving a backup");
    }

    let file = Arc::clone(file);
    let written = env.blocking(move || {
        file.write_all_at(&data, offset)?;
        if passes(SYNC_BYTES) { file.sync_data() } else { Ok(()) }
    });
    written.await.map_err(|error| FsError::from(error).during("writing a temporary file"))
}

struct Pass {
    file: Arc<File>,
    offset: u64,
    step: &'static str,
    logged: Instant,
    pace: Option<Arc<Pace>>,
}

impl Read for Pass {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.file.read_at(buffer, self.offset)?;
        self.offset += length as u64;
        if let Some(pace) = &self.pace {
            pace(length as u64)?;
        }

        if self.logged.elapsed() >= PROGRESS_INTERVAL {
            self.logged = Instant::now();
            let bytes = self.file.metadata()?.len();
            tracing::info!(step = self.step, offset = self.offset, bytes, "reading a backup");
        }
        Ok(length)
    }
}
