//! Reads, fetches and verifications that race with the deletion or the replacement of a replica: none of them
//! reports damage.

use super::disk::{Point, TestDisk};
use super::{ID, build, open, path};
use crate::store::*;
use dfs_env::Disk;
use std::sync::mpsc;

const LENGTH: u64 = 300;
const EPOCH: Epoch = Epoch(2);
/// How long a change pauses for a reader. A correct reader waits for the change, so the result does not
/// depend on this time.
const PAUSE: Duration = Duration::from_millis(100);
const BOUND: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy)]
enum Reader {
    Read,
    Fetch,
    Verify,
}

/// Each reader, and whether the chunk is sealed. A verification does not open an unsealed chunk.
const CASES: [(Reader, bool); 5] = [
    (Reader::Read, true),
    (Reader::Fetch, true),
    (Reader::Verify, true),
    (Reader::Read, false),
    (Reader::Fetch, false),
];

type Outcome = Result<(), ErrorCode>;

impl Reader {
    fn run(self, chunk: &Chunk) -> Outcome {
        let read = || match self {
            Self::Read => chunk.read(150, 100).map(drop),
            Self::Fetch => chunk.records(0, LENGTH).map(drop),
            Self::Verify => chunk.verify().map(drop),
        };
        chunk.checked_read(read).map_err(|error| error.code)
    }

    /// Runs on another thread between the next unlink or rename and the update of the chunk's state.
    fn run_after_unlink(self, disk: &TestDisk, chunk: &Arc<Chunk>) -> mpsc::Receiver<Outcome> {
        let chunk = Arc::clone(chunk);
        let (outcome, receiver) = mpsc::channel();
        disk.faults.at(Point::AfterUnlink, move || {
            let (running, ended) = mpsc::channel::<()>();
            std::thread::spawn(move || {
                outcome.send(self.run(&chunk)).expect("the test waits");
                drop(running);
            });
            let _ = ended.recv_timeout(PAUSE);
        });
        receiver
    }
}

/// A store with one chunk whose file is not open, as after a restart.
async fn replica(lengths: &[usize], sealed: bool) -> (TestDisk, Store, Arc<Chunk>) {
    let disk = TestDisk::default();
    let store = open(&disk).await;
    build(&store, lengths, true).await;
    if sealed {
        store.order(ID, ChunkCommand::Seal { epoch: EPOCH, length: LENGTH }).await.expect("sealed");
    }
    let store = open(&disk).await;
    let chunk = store.known(ID).expect("found");
    chunk.state.lock().file = None;
    (disk, store, chunk)
}

/// A finished copy for `store`, whose records have other boundaries than those of the replica there.
async fn copy_for(store: &Store) -> StagedReplica {
    let (_, source, _) = replica(&[200, 100], true).await;
    let mut draft =
        store.draft(ID, EPOCH, ByteLen(64 << 20), LENGTH, Default::default()).await.expect("begun");
    draft.add(&source.records(ID, 0, LENGTH).await.expect("fetched")).expect("added");
    draft.finish().expect("finished");
    draft
}

fn reports_damage(store: &Store) -> bool {
    !store.0.unreported.lock().is_empty() || store.report().iter().any(|found| found.damaged)
}

#[tokio::test]
async fn a_chunk_deleted_before_a_reader_opens_it_is_missing_and_not_corrupt() {
    for (reader, sealed) in CASES {
        let (disk, store, chunk) = replica(&[100, 200], sealed).await;
        let deleted = Arc::clone(&chunk);
        disk.faults.at(Point::BeforeOpen, move || deleted.delete().expect("deleted"));
        assert_eq!(reader.run(&chunk), Err(ErrorCode::ErrorNoChunk), "{reader:?}, sealed: {sealed}");
        assert_eq!(reader.run(&chunk), Err(ErrorCode::ErrorNoChunk), "{reader:?} again");
        assert!(!reports_damage(&store));
    }
}

#[tokio::test]
async fn a_chunk_whose_deletion_is_in_progress_is_missing_and_not_corrupt() {
    for (reader, sealed) in CASES {
        let (disk, store, chunk) = replica(&[100, 200], sealed).await;
        let outcome = reader.run_after_unlink(&disk, &chunk);
        chunk.delete().expect("deleted");
        let outcome = outcome.recv_timeout(BOUND).expect("the reader ends");
        assert_eq!(outcome, Err(ErrorCode::ErrorNoChunk), "{reader:?}, sealed: {sealed}");
        assert!(!reports_damage(&store));
    }
}

#[tokio::test]
async fn a_reader_does_not_keep_a_deleted_file_open() {
    let (disk, store, chunk) = replica(&[100, 200], true).await;
    let deleted = Arc::clone(&chunk);
    let generation = chunk.snapshot().generation;
    disk.faults.at(Point::AfterOpen, move || deleted.delete().expect("deleted"));
    let outcome = Reader::Read.run(&chunk);
    assert!(store.0.cache.file((ID, generation)).is_none());
    assert_eq!(outcome, Err(ErrorCode::ErrorNoChunk));
}

#[tokio::test]
async fn a_replica_whose_replacement_is_in_progress_is_read_from_the_new_file() {
    for (reader, sealed) in CASES {
        let (disk, store, chunk) = replica(&[100, 200], sealed).await;
        let draft = copy_for(&store).await;
        let outcome = reader.run_after_unlink(&disk, &chunk);
        chunk.install(draft).expect("installed");
        let outcome = outcome.recv_timeout(BOUND).expect("the reader ends");
        assert_eq!(outcome, Ok(()), "{reader:?}, sealed: {sealed}");
        assert!(!reports_damage(&store));
    }
}

#[tokio::test]
async fn a_replica_replaced_before_a_reader_opens_it_is_read_from_the_new_file() {
    for (reader, sealed) in CASES {
        let (disk, store, chunk) = replica(&[100, 200], sealed).await;
        let draft = copy_for(&store).await;
        let replaced = Arc::clone(&chunk);
        disk.faults.at(Point::BeforeOpen, move || {
            replaced.install(draft).expect("installed");
        });
        assert_eq!(reader.run(&chunk), Ok(()), "{reader:?}, sealed: {sealed}");
        assert!(!reports_damage(&store));
    }
}

#[tokio::test]
async fn a_sealed_file_that_vanishes_without_a_deletion_is_still_damage() {
    for reader in [Reader::Read, Reader::Fetch, Reader::Verify] {
        let (disk, store, chunk) = replica(&[100, 200], true).await;
        disk.remove(&path()).expect("removed");
        assert_eq!(reader.run(&chunk), Err(ErrorCode::ErrorCorrupt), "{reader:?}");
        assert!(reports_damage(&store));
    }
}
