//! Tests of the data plane against real chunk daemons and an in-memory fake master. This file holds the
//! fixtures.

mod failures;
mod reads;
mod slow_link;
mod throughput;
mod writes;

use super::read::ReadState;
use super::read::layout::Layouts;
use super::write::Under;
use super::{DataConfig, DataPlane};
use crate::async_meta::ordered_queue::QueuePosition;
use crate::master::{Defaults, Master};
use async_trait::async_trait;
use bytes::Bytes;
use dfs_chunkd::Daemon;
use dfs_env::{Clock, Env};
use dfs_proto::error::ErrorCode;
use dfs_proto::token::{ClusterKey, Rights};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, ChunkAccess, Cred, Replica, Timestamp};
use dfs_proto::{ChunkId, FsResult, InodeNo, SessionId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const KEY: &[u8] = b"a key that only tests know";

struct Books {
    replicas: u32,
    chunk_size: u64,
    nodes: Vec<Replica>,
    suspects: BTreeSet<u64>,
    chunks: BTreeMap<u64, ChunkAccess>,
    fenced: BTreeSet<u64>,
    ended: BTreeSet<u64>,
    sizes: BTreeMap<u64, u64>,
    commits: Vec<v1::Commit>,
    layout_queries: usize,
}

struct FakeMaster {
    key: ClusterKey,
    books: Mutex<Books>,
    layouts: Layouts,
    session: watch::Sender<SessionId>,
}

impl FakeMaster {
    fn access(&self, chunk: &ChunkAccess, rights: Rights) -> ChunkAccess {
        let token = self.key.issue(*self.session.borrow(), ChunkId(chunk.chunk), rights, u64::MAX / 2);
        ChunkAccess { token: token.into(), ..chunk.clone() }
    }

    fn alloc(&self, request: &v1::AllocChunks) -> FsResult<Body> {
        let mut books = self.books.lock();
        let mut live: Vec<Replica> =
            books.nodes.iter().filter(|node| !books.suspects.contains(&node.node)).cloned().collect();
        if live.is_empty() {
            // A real master also uses reported daemons as a last resort. They may only have been slow.
            live.clone_from(&books.nodes);
        }

        let mut chunks = Vec::new();
        for _ in 0..request.count {
            let chunk = books.chunks.len() as u64 + 1;
            let count = live.len().min(request.replicas as usize);
            let replicas = (0..count).map(|at| live[(chunk as usize + at) % live.len()].clone()).collect();
            let access = ChunkAccess {
                chunk,
                epoch: 1,
                replicas,
                capacity: request.chunk_size,
                ..ChunkAccess::default()
            };
            books.chunks.insert(chunk, access.clone());
            chunks.push(self.access(&access, Rights::APPEND));
        }

        Ok(Body::Chunks(v1::Chunks { chunks }))
    }

    fn slices(&self, ask: &v1::GetSlices) -> Body {
        let mut books = self.books.lock();
        books.layout_queries += 1;
        let segments = self.layouts.get(InodeNo(ask.ino), ask.offset, ask.offset + ask.length, 0);
        let mut slices: Vec<v1::Slice> =
            segments.unwrap_or_default().iter().filter_map(|segment| segment.slice).collect();
        let more = slices.len() > ask.max_slices as usize;

        slices.truncate(ask.max_slices as usize);
        let end = slices.last().map_or(0, |slice| slice.file_offset + slice.length);
        let complete_to = if more { end } else { ask.offset + ask.length };
        let used: BTreeSet<u64> = slices.iter().map(|slice| slice.chunk).collect();

        // Include only a few chunk locations, so that the client must query the others.
        let chunks =
            used.iter().take(2).map(|chunk| self.access(&books.chunks[chunk], Rights::READ)).collect();
        Body::Layout(v1::Layout { slices, chunks, complete_to, attr: None })
    }
}

#[async_trait]
impl Master for FakeMaster {
    async fn mutate(&self, _: &Cred, change: v1::mutation::Op) -> FsResult<Body> {
        match change {
            v1::mutation::Op::AllocChunks(request) => self.alloc(&request),
            other => panic!("not asked of a master by the data plane: {other:?}"),
        }
    }

    async fn commit(&self, _: &Cred, commit: v1::Commit, _: &[QueuePosition]) -> FsResult<Body> {
        let mut books = self.books.lock();
        if commit.slices.iter().any(|slice| books.fenced.contains(&slice.chunk)) {
            return Err(ErrorCode::ErrorStaleEpoch.into());
        }

        let ino = InodeNo(commit.ino);
        if !books.sizes.contains_key(&commit.ino) {
            let asked = self.layouts.asking();
            self.layouts.learn(ino, &v1::Layout::default(), 0, u64::MAX, asked);
        }
        self.layouts.committed(ino, &commit.slices, None);

        let end = commit.slices.iter().map(|slice| slice.file_offset + slice.length).max().unwrap_or(0);
        let size = books.sizes.entry(commit.ino).or_default();
        *size = (*size).max(end);

        let attr = v1::Attr { ino: commit.ino, size: *size, ..v1::Attr::default() };
        books.commits.push(commit);
        Ok(Body::Entry(v1::Entry { attr: Some(attr), ..v1::Entry::default() }))
    }

    fn followed(&self, _: InodeNo, _: QueuePosition, _: FsResult<Option<v1::Attr>>) {}

    async fn query(&self, _: &Cred, query: v1::query::Op) -> FsResult<Body> {
        match query {
            v1::query::Op::GetSlices(ask) => Ok(self.slices(&ask)),
            v1::query::Op::GetChunks(ask) => {
                let books = self.books.lock();
                let known = ask.chunks.iter().filter_map(|chunk| books.chunks.get(chunk));
                let chunks = known.map(|chunk| self.access(chunk, Rights::READ)).collect();
                Ok(Body::Chunks(v1::Chunks { chunks }))
            }
            other => panic!("not asked of a master by the data plane: {other:?}"),
        }
    }

    async fn hold(&self, _: &Cred, hold: v1::hold::Op) -> FsResult<Body> {
        let v1::hold::Op::SealChunk(seal) = hold else { panic!("not asked by the data plane: {hold:?}") };
        if !seal.suspects.is_empty() {
            // A real master confirms its leadership first, and places chunks meanwhile.
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let mut books = self.books.lock();
        books.suspects.extend(seal.suspects);
        books.fenced.insert(seal.chunk);
        books.ended.insert(seal.chunk);
        Ok(Body::Empty(v1::Empty {}))
    }

    fn now(&self) -> Timestamp {
        Timestamp { seconds: 1_700_000_000, nanos: 5 }
    }

    fn session(&self) -> SessionId {
        *self.session.borrow()
    }

    fn defaults(&self) -> Defaults {
        let books = self.books.lock();
        Defaults { replicas: books.replicas, chunk_size: books.chunk_size }
    }

    fn session_changed(&self) -> watch::Receiver<SessionId> {
        self.session.subscribe()
    }
}

struct Cluster {
    dir: tempfile::TempDir,
    daemons: Vec<Option<Daemon>>,
    master: Arc<FakeMaster>,
}

impl Cluster {
    async fn start(daemons: usize, replicas: u32, chunk_size: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("key"), KEY).unwrap();
        let mut running = Vec::new();
        let mut nodes = Vec::new();
        for at in 0..daemons {
            let data = dir.path().join(format!("data{at}"));
            let text = format!(
                "listen = \"127.0.0.1:0\"\nmasters = [\"127.0.0.1:1\"]\ndata = [{data:?}]\ncluster_key_file = {:?}\nreserve = \"0\"\nhost = \"h{at}\"\n",
                dir.path().join("key")
            );
            let daemon = Daemon::start(Env::real(), dfs_chunkd::Config::parse(&text).unwrap()).await.unwrap();
            daemon.assume_admitted();
            nodes.push(Replica {
                node: daemon.node(),
                address: daemon.address().to_owned(),
                host: format!("h{at}"),
                disks: 1,
            });
            running.push(Some(daemon));
        }

        let books = Books {
            replicas,
            chunk_size,
            nodes,
            suspects: BTreeSet::new(),
            chunks: BTreeMap::new(),
            fenced: BTreeSet::new(),
            ended: BTreeSet::new(),
            sizes: BTreeMap::new(),
            commits: Vec::new(),
            layout_queries: 0,
        };

        let master = Arc::new(FakeMaster {
            key: ClusterKey::new(KEY).unwrap(),
            books: Mutex::new(books),
            layouts: Layouts::new(None),
            session: watch::channel(SessionId(1)).0,
        });
        Self { dir, daemons: running, master }
    }

    /// Shuts down every daemon. One that is only dropped may still accept a connection for a moment.
    async fn stop_daemons(&mut self) {
        for daemon in self.daemons.drain(..).flatten() {
            daemon.shutdown().await;
        }
    }

    fn client(&self) -> Arc<DataPlane> {
        self.client_with(DataConfig::default())
    }

    fn client_with(&self, config: DataConfig) -> Arc<DataPlane> {
        self.client_in(Env::real(), config)
    }

    fn client_in(&self, env: Env, config: DataConfig) -> Arc<DataPlane> {
        let (leases, _) = crate::leases::testing::leases();
        for ino in (0..100).map(InodeNo) {
            assert_eq!(leases.granted(ino, crate::leases::Kind::Read, 1, crate::leases::testing::SEEN), None);
        }
        DataPlane::new(env, Arc::clone(&self.master) as Arc<dyn Master>, config, leases)
    }

    fn books<T>(&self, look: impl FnOnce(&Books) -> T) -> T {
        look(&self.master.books.lock())
    }
}

fn pattern(seed: u64, len: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let next = move || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    };
    std::iter::repeat_with(next).flatten().take(len).collect()
}

async fn write(data: &DataPlane, ino: u64, offset: u64, bytes: &[u8], step: usize) {
    for (at, part) in bytes.chunks(step).enumerate() {
        let offset = offset + (at * step) as u64;
        match data.try_write(InodeNo(ino), offset, part) {
            Some(result) => result.unwrap(),
            None => drop(data.write(InodeNo(ino), offset, part, Under::Nothing).await.unwrap()),
        }
    }
}

async fn read(data: &DataPlane, ino: u64, size: usize, step: usize) -> Vec<u8> {
    let state = ReadState::default();
    let mut all = Vec::new();
    while all.len() < size {
        let part =
            data.read(InodeNo(ino), &state, &sized(size as u64), all.len() as u64, step).await.unwrap();
        assert!(!part.is_empty());
        all.extend_from_slice(&part);
    }
    all
}

fn chunk_files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(chunk_files(&path));
        } else {
            found.push(path);
        }
    }
    found
}

/// Finds these bytes in one of a daemon's chunks and flips a bit in the first of them.
fn damage(data: &Path, sought: &[u8]) {
    let flipped = chunk_files(data).iter().any(|path| {
        let mut file = std::fs::read(path).unwrap();
        let found = file.windows(sought.len()).take(1 << 20).position(|seen| seen == sought);
        if let Some(found) = found {
            file[found] ^= 1;
            std::fs::write(path, file).unwrap();
        }
        found.is_some()
    });
    assert!(flipped, "{} does not have these bytes", data.display());
}

fn sized(size: u64) -> v1::Attr {
    v1::Attr { size, ..v1::Attr::default() }
}
