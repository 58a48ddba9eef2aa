//! Tests with a hung disk: requests that need it fail, and no other request waits for it.

use super::disk::{Point, TestDisk};
use super::{ID, build, code, open, payload, record};
use crate::store::disk_watchdog::HUNG;
use crate::store::*;
use dfs_proto::limits::SYNCS_AT_ONCE;
use std::path::{Path, PathBuf};

const PATIENCE: Duration = Duration::from_secs(1);
const SOON: Duration = Duration::from_secs(20);

/// Lets the disk go on when the test ends, also when it fails: its threads must end.
struct Hangs(TestDisk);

impl Drop for Hangs {
    fn drop(&mut self) {
        self.0.faults.go_on();
    }
}

async fn soon<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(SOON, work).await.expect("nobody waits for the disk that hangs")
}

async fn start(disk: &TestDisk) -> Store {
    let env = Env { disk: Arc::new(disk.clone()), ..Env::real() };
    let all = ["/a", "/b"].map(|dir| DataDir::new(PathBuf::from(dir), None)).to_vec();
    Store::open(env.clone(), Dirs::new(env, all, None, 0).with_patience(PATIENCE), "cluster").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_hung_disk_fails_its_own_requests_and_blocks_no_other_disk() {
    let disk = TestDisk::default();
    let store = start(&disk).await;
    let append = |chunk: u64, offset: u64, sync: bool| {
        store.append(ChunkId(chunk), record(1, offset, payload(offset, 100)), sync)
    };
    for chunk in 1..=80 {
        append(chunk, 0, false).await.expect("appended");
    }
    let is_in_a = |chunk: &u64| {
        let dir = store.known(ChunkId(*chunk)).and_then(|chunk| chunk.dir());
        dir.is_some_and(|dir| dir.path == Path::new("/a"))
    };
    let (hung, good): (Vec<u64>, Vec<u64>) = (1..=80).partition(is_in_a);
    assert!(hung.len() > SYNCS_AT_ONCE && good.len() > SYNCS_AT_ONCE);

    let _hangs = Hangs(disk.clone());
    *disk.faults.hung.lock() = Some("/a".into());
    let mut waiting = vec![tokio::spawn(append(hung[0], 100, true))];
    soon(async {
        while disk.faults.hanging.load(Ordering::Relaxed) == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
    waiting.extend(hung[1..].iter().map(|chunk| tokio::spawn(append(*chunk, 100, true))));
    for chunk in &good {
        soon(append(*chunk, 100, true)).await.expect("its disk works");
    }
    let fence = || ChunkCommand::Fence(Epoch(2));
    let error = soon(store.order(ChunkId(hung[0]), fence())).await.expect_err("its disk hangs");
    assert!(error.code == ErrorCode::ErrorTimedOut && error.message.contains("/a"), "{error}");
    soon(store.order(ChunkId(good[0]), fence())).await.expect("its disk works");
    for chunk in 100..110 {
        soon(append(chunk, 0, true)).await.expect("new chunks go to the disk that works");
    }
    soon(store.refresh()).await;

    disk.faults.go_on();
    for answer in waiting {
        soon(answer).await.expect("no panic").expect("synced when the disk went on");
    }
    let fenced = soon(store.order(ChunkId(hung[0]), fence())).await.expect("again");
    assert_eq!((fenced.epoch, fenced.length), (Epoch(2), 200));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_disk_that_hangs_during_the_startup_scan_is_used_when_it_resumes() {
    let disk = TestDisk::default();
    let append = |store: &Store, chunk| store.append(ChunkId(chunk), record(1, 0, payload(0, 100)), true);
    let before = start(&disk).await;
    for chunk in 1..=20 {
        append(&before, chunk).await.expect("appended");
    }
    let is_in_a = |chunk: &u64| {
        let dir = before.dir_of(ChunkId(*chunk)).expect("it has a file");
        dir.path == Path::new("/a")
    };
    let (late, good): (Vec<u64>, Vec<u64>) = (1..=20).partition(is_in_a);

    let _hangs = Hangs(disk.clone());
    *disk.faults.hung.lock() = Some("/a".into());
    let store = soon(start(&disk)).await;
    let fence = |chunk| store.order(ChunkId(chunk), ChunkCommand::Fence(Epoch(2)));
    soon(fence(good[0])).await.expect("its disk works");
    assert_eq!(code(soon(fence(late[0])).await), ErrorCode::ErrorTimedOut, "it may be there");
    assert_eq!(code(soon(store.read(ChunkId(late[0]), 0, 100)).await), ErrorCode::ErrorTimedOut);
    soon(append(&store, 100)).await.expect("new chunks go to the disk that works");

    disk.faults.go_on();
    soon(async {
        while store.0.dirs.unread().is_some() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
    assert_eq!(store.count(), 21);
    for chunk in late {
        let fenced = soon(fence(chunk)).await.expect("its disk works");
        assert_eq!((fenced.epoch, fenced.length), (Epoch(2), 100));
    }
}

#[tokio::test]
async fn a_fence_of_what_may_be_on_a_disk_that_hangs_for_good_is_refused_for_good() {
    let store = open(&TestDisk::default()).await;
    let dir = store.0.dirs.all().next().expect("a directory");
    dir.set_unread(true);
    tokio::time::pause();
    let hanging = dir.reads.begin();
    tokio::time::advance(HUNG).await;
    assert_eq!(code(store.order(ID, ChunkCommand::Fence(Epoch(2))).await), ErrorCode::ErrorIo);
    drop(hanging);
    assert_eq!(code(store.order(ID, ChunkCommand::Fence(Epoch(2))).await), ErrorCode::ErrorTimedOut);
}

#[tokio::test]
async fn that_a_disk_hung_says_nothing_against_what_is_on_it() {
    let store = open(&TestDisk::default()).await;
    build(&store, &[100], true).await;
    let seal = || store.order(ID, ChunkCommand::Seal { epoch: Epoch(2), length: 100 });
    seal().await.expect("sealed");

    let found = || store.found(ID).map(|found| (found.damaged, found.away));
    let chunk = store.known(ID).expect("known");
    let dir = store.dir_of(ID).expect("it has a file");
    tokio::time::pause();

    let hanging = dir.changes.begin();
    tokio::time::advance(HUNG).await;
    assert_eq!(found(), Some((true, true)));
    assert_eq!(code(seal().await), ErrorCode::ErrorIo);

    chunk.state.lock().corruption_found = true;
    assert_eq!(found(), Some((true, false)), "that is known, too");
    assert_eq!(code(seal().await), ErrorCode::ErrorCorrupt);
    chunk.state.lock().corruption_found = false;
    drop(hanging);
    assert_eq!(found(), Some((false, false)));
    seal().await.expect("as good as before");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_scrubber_rests_after_a_slow_read_while_clients_are_served() {
    const SLOW: Duration = Duration::from_millis(100);
    let disk = TestDisk::default();
    let store = start(&disk).await;
    store.append(ChunkId(1), record(1, 0, payload(0, 100)), true).await.expect("appended");
    store.serves_client();

    disk.faults.at(Point::AfterOpen, || std::thread::sleep(SLOW));
    let began = std::time::Instant::now();
    let scrubbed = async {
        while store.0.counters.scrubbed_bytes.get() == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };

    tokio::select! {
        () = store.scrub(None) => unreachable!("it does not end"),
        () = soon(scrubbed) => assert!(began.elapsed() >= 20 * SLOW, "{:?}", began.elapsed()),
    }
}
