//! The spool: an unnamed file in which one daemon's deferred reports wait. After an election the reports name
//! every replica of the cluster, and the leader must take them in to get at the heartbeats behind them.

use dfs_env::Env;
use dfs_proto::checksum::crc32c;
use dfs_proto::v1::ChunkReport;
use prost::Message;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Weak};

/// The file lives as long as a report waits in it.
#[derive(Default)]
pub struct Spool(Weak<File>);

pub enum Waiting {
    InMemory(ChunkReport),
    OnDisk { file: Arc<File>, offset: u64, length: usize, checksum: u32 },
}

impl Spool {
    /// Appends a report to the file in `dir`. If that fails, the report stays in memory.
    pub async fn store(&mut self, env: &Env, dir: &Path, report: ChunkReport) -> Waiting {
        let bytes = report.encode_to_vec();
        let length = bytes.len();
        let checksum = crc32c(&bytes);
        let open = self.0.upgrade();
        let dir = dir.to_owned();

        let appended = env.blocking(move || {
            let file = open.map_or_else(|| tempfile::tempfile_in(dir).map(Arc::new), Ok)?;
            let offset = file.metadata()?.len();
            file.write_all_at(&bytes, offset)?;
            Ok((file, offset))
        });
        let Ok((file, offset)) = appended.await else { return Waiting::InMemory(report) };
        self.0 = Arc::downgrade(&file);
        Waiting::OnDisk { file, offset, length, checksum }
    }
}

impl Waiting {
    pub async fn load(self, env: &Env) -> io::Result<ChunkReport> {
        match self {
            Self::InMemory(report) => Ok(report),
            Self::OnDisk { file, offset, length, checksum } => {
                let read = move || {
                    let mut bytes = vec![0; length];
                    file.read_exact_at(&mut bytes, offset)?;
                    if crc32c(&bytes) != checksum {
                        return Err(io::Error::other("its checksum is wrong"));
                    }
                    ChunkReport::decode(bytes.as_slice()).map_err(io::Error::other)
                };
                env.blocking(read).await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::ChunkFound;

    fn report(chunk: u64) -> ChunkReport {
        ChunkReport { chunks: vec![ChunkFound { chunk, ..ChunkFound::default() }], last: false }
    }

    #[tokio::test]
    async fn reports_wait_in_a_file_that_ends_with_them_or_else_in_memory() {
        let env = Env::real();
        let dir = tempfile::tempdir().unwrap();
        let mut spool = Spool::default();

        let first = spool.store(&env, &dir.path().join("missing"), report(1)).await;
        let second = spool.store(&env, dir.path(), report(2)).await;
        let third = spool.store(&env, dir.path(), report(3)).await;
        assert_eq!(spool.0.strong_count(), 2);

        for (waiting, chunk) in [first, second, third].into_iter().zip(1..) {
            assert_eq!(waiting.load(&env).await.unwrap(), report(chunk));
        }
        assert_eq!(spool.0.strong_count(), 0);
    }
}
