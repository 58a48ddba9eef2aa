//! File bytes, from the client to real chunk daemons and back.

mod support;

use dfs_client::{Attr, Client, InodeNo, Kernel, OpenFile, OpenFlags, Privileges, SeekKind, v1};
use dfs_proto::error::ErrorCode;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};
use support::{Cluster, ROOT, Shape, new, root, user};

const READ: OpenFlags =
    OpenFlags { read: true, write: false, append: false, truncate: false, exec: false, sync: false };
const WRITE: OpenFlags = OpenFlags { write: true, ..READ };
const APPEND: OpenFlags = OpenFlags { append: true, ..WRITE };

async fn cluster(chunk_size: u64) -> Cluster {
    Cluster::start(Shape { chunkds: 2, chunk_size, ..Shape::default() }).await
}

async fn create(client: &Client, name: &str) -> Arc<OpenFile> {
    let (entry, file) =
        client.create_open(&root(), new(ROOT, name, v1::Kind::File), WRITE).await.expect(name);
    assert!(entry.created);
    file
}

async fn write(client: &Client, file: &OpenFile, offset: u64, data: &[u8]) {
    for (at, part) in data.chunks(128 << 10).enumerate() {
        let offset = offset + (at * (128 << 10)) as u64;
        match client.try_write(file, offset, part, &Privileges::Keep) {
            Some(result) => result.expect("written"),
            None => client.write(file, offset, part, &Privileges::Keep).await.expect("written"),
        }
    }
}

async fn read(client: &Client, file: &OpenFile) -> Vec<u8> {
    let mut all = Vec::new();
    loop {
        let part = client.read(file, all.len() as u64, 128 << 10).await.expect("read");
        if part.is_empty() {
            return all;
        }
        all.extend_from_slice(&part);
    }
}

/// Another client's view: only what is committed.
async fn read_afresh(cluster: &Cluster, name: &str) -> Vec<u8> {
    let client = cluster.client().await;
    let attr = client.lookup(&root(), ROOT, name.as_bytes()).await.expect(name);
    let file = client.open(&root(), InodeNo(attr.ino), READ).await.expect("open");
    let data = read(&client, &file).await;
    client.release(file).await.expect("closed");
    client.shutdown().await.expect("clean end");
    data
}

fn pattern(len: usize) -> Vec<u8> {
    (0..len).map(|at| (at * 31 + at / 251) as u8).collect()
}

fn by_handle(file: &OpenFile) -> v1::SetAttr {
    v1::SetAttr { ino: file.ino.get(), by_handle: true, ..v1::SetAttr::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bytes_come_back_before_and_after_the_commit() {
    let cluster = cluster(1 << 20).await;
    let client = cluster.client().await;
    let data = pattern(5 << 20);
    let file = create(&client, "f").await;
    write(&client, &file, 0, &data).await;
    assert_eq!(
        client.getattr(file.ino).await.expect("attr").size,
        data.len() as u64,
        "own writes show at once"
    );
    assert!(read(&client, &file).await == data, "before the flush");

    client.flush(&file).await.expect("flushed");
    let committed: Attr = client.getattr(file.ino).await.expect("attr");
    assert_eq!(committed.size, data.len() as u64);
    assert!(read(&client, &file).await == data, "after the flush");
    assert!(read_afresh(&cluster, "f").await == data, "for others");

    write(&client, &file, 1000, b"over").await;
    client.release(file).await.expect("closed");
    client.shutdown().await.expect("clean end");

    let mut expected = data;
    expected[1000..1004].copy_from_slice(b"over");
    assert!(
        read_afresh(&cluster, "f").await == expected,
        "what a closed file had left is flushed at the end"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chunks_of_eight_bytes_work() {
    let cluster = cluster(8).await;
    let client = cluster.client().await;
    let file = create(&client, "f").await;
    let data = pattern(1001);
    for (at, part) in data.chunks(7).enumerate() {
        client.write(&file, (at * 7) as u64, part, &Privileges::Keep).await.expect("written");
        if at % 20 == 0 {
            client.fsync(file.ino).await.expect("flushed");
        }
    }

    client.flush(&file).await.expect("flushed");
    assert!(read_afresh(&cluster, "f").await == data);
    client.unlink(&root(), ROOT, b"f").await.expect("unlinked");
    assert!(read(&client, &file).await == data, "it lives while it is open");
    client.release(file).await.expect("closed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appends_land_one_after_the_other() {
    let cluster = cluster(1 << 20).await;
    let client = cluster.client().await;
    let first = create(&client, "log").await;
    client.write(&first, 0, b"head", &Privileges::Keep).await.expect("written");

    let writers: Vec<_> = (0..4)
        .map(|writer: u8| {
            let client = client.clone();
            let ino = first.ino;
            tokio::spawn(async move {
                let file = client.open(&root(), ino, APPEND).await.expect("open");
                for _ in 0..50 {
                    client.append(&file, &[writer; 10], &Privileges::Keep).await.expect("appended");
                }
                client.flush(&file).await.expect("flushed");
                client.release(file).await.expect("closed");
            })
        })
        .collect();

    for writer in writers {
        writer.await.expect("no panic");
    }
    client.flush(&first).await.expect("flushed");

    let data = read_afresh(&cluster, "log").await;
    assert_eq!(data.len(), 4 + 2000);
    assert!(data[4..].chunks(10).all(|part| part.iter().all(|byte| *byte == part[0])), "none is torn");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_append_beside_a_truncation_leaves_no_hole() {
    let cluster = cluster(1 << 20).await;
    let client = cluster.client().await;
    let ino = create(&client, "log").await.ino;
    let log = client.open(&root(), ino, APPEND).await.expect("open");

    for round in 0..20 {
        let is_done = AtomicBool::new(false);
        let append = async {
            while !is_done.load(Ordering::Relaxed) {
                client.append(&log, b"line", &Privileges::Keep).await.expect("appended");
                tokio::task::yield_now().await;
            }
        };
        let truncate = async {
            if round % 2 == 0 {
                client.open(&root(), ino, OpenFlags { truncate: true, ..WRITE }).await.expect("emptied");
            } else {
                let empty = v1::SetAttr { size: Some(0), ..by_handle(&log) };
                client.setattr(&root(), empty).await.expect("emptied");
            }
            is_done.store(true, Ordering::Relaxed);
        };
        tokio::join!(append, truncate);

        assert!(!read(&client, &log).await.contains(&0), "round {round}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncation_holes_and_seeks() {
    let cluster = cluster(1 << 20).await;
    let client = cluster.client().await;
    let file = create(&client, "sparse").await;
    let far = 1_u64 << 40;
    client.write(&file, far, b"end", &Privileges::Keep).await.expect("written");
    assert_eq!(client.getattr(file.ino).await.expect("attr").size, far + 3);
    assert_eq!(client.seek(&file, 0, SeekKind::Data).await, Ok(far));
    assert_eq!(client.seek(&file, 0, SeekKind::Hole).await, Ok(0));
    assert_eq!(client.seek(&file, far + 1, SeekKind::Hole).await, Ok(far + 3));
    let past = client.seek(&file, far + 3, SeekKind::Data).await.expect_err("past the end");
    assert_eq!(past.code, ErrorCode::ErrorNoDeviceAddress);
    assert!(client.read(&file, far / 2, 100).await.expect("hole").iter().all(|byte| *byte == 0));
    assert!(client.getattr(file.ino).await.expect("attr").blocks < 10_000);

    client.setattr(&root(), v1::SetAttr { size: Some(4), ..by_handle(&file) }).await.expect("cut");
    client.write(&file, 8, b"x", &Privileges::Keep).await.expect("written");
    assert_eq!(read(&client, &file).await, b"\0\0\0\0\0\0\0\0x");
    client.setattr(&root(), v1::SetAttr { size: Some(20), ..by_handle(&file) }).await.expect("extended");
    client.flush(&file).await.expect("flushed");
    assert_eq!(read_afresh(&cluster, "sparse").await, b"\0\0\0\0\0\0\0\0x\0\0\0\0\0\0\0\0\0\0\0");
    let truncating = OpenFlags { truncate: true, ..WRITE };
    let again = client.open(&root(), file.ino, truncating).await.expect("open");
    assert_eq!(client.getattr(file.ino).await.expect("attr").size, 0);
    assert!(read(&client, &again).await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_others_make_immutable_is_written_again_when_it_is_so_no_more() {
    let cluster = cluster(1 << 20).await;
    let client = cluster.client().await;
    let other = cluster.client().await;
    let file = create(&client, "f").await;
    for flags in [0x10, 0, 0x10, 0] {
        let change = v1::SetAttr { ino: file.ino.get(), flags: Some(flags), ..v1::SetAttr::default() };
        other.setattr(&root(), change).await.expect("set");
        let written = client.write(&file, 0, b"x", &Privileges::Keep).await;
        assert_eq!(written.is_err(), flags != 0, "{written:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn allocation_and_copies_by_reference() {
    let cluster = cluster(1 << 20).await;
    let client = cluster.client().await;
    let from = create(&client, "from").await;
    let to = create(&client, "to").await;
    let data = pattern(300_000);
    write(&client, &from, 0, &data).await;

    let copied = client.copy_range(&root(), &from, 0, &to, 5, data.len() as u64).await.expect("copied");
    assert_eq!(copied, data.len() as u64);
    let both = read(&client, &to).await;
    assert!(both.len() == data.len() + 5 && both[5..] == data[..] && both[..5] == [0; 5]);

    client.fallocate(&root(), &to, 0, 100, true, true, false).await.expect("punched");
    let punched = read(&client, &to).await;
    assert!(punched[..100].iter().all(|byte| *byte == 0) && punched[100..] == both[100..]);
    assert!(read(&client, &from).await == data, "the original is whole");

    client.fallocate(&root(), &to, 0, 400_000, false, false, false).await.expect("extended");
    assert_eq!(client.getattr(to.ino).await.expect("attr").size, 400_000);
}

/// As programs do that know how long a file will be.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_was_allocated_and_then_filled_is_closed_without_waiting() {
    const LEN: usize = 100_000;

    let cluster = cluster(1 << 20).await;
    let client = cluster.client().await;
    // The first files wait, because the client does not know the free space yet.
    let at_once = async {
        for number in 0.. {
            let file = create(&client, &format!("f{number}")).await;
            let allocated = client.fallocate(&root(), &file, 0, LEN as u64, false, false, false).await;
            allocated.expect("allocated");
            write(&client, &file, 0, &pattern(LEN)).await;
            let mut closing = std::pin::pin!(client.close(&file));
            if let Poll::Ready(closed) = futures::poll!(closing.as_mut()) {
                closed.expect("closed");
                return file.ino;
            }
            closing.await.expect("closed");
        }

        unreachable!()
    };

    let ino = tokio::time::timeout(Duration::from_secs(20), at_once).await.expect("it does not wait");
    let blocks = LEN.div_ceil(512) as u64;
    assert_eq!(client.getattr(ino).await.expect("attr").blocks, blocks, "before they are stored");
    client.sync().await.expect("synced");
    assert_eq!(cluster.client().await.getattr(ino).await.expect("attr").blocks, blocks);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_than_is_free_is_not_allocated() {
    let cluster = cluster(1 << 20).await;
    let client = cluster.client().await;
    let file = create(&client, "f").await;
    write(&client, &file, 0, b"by now the masters know a daemon").await;
    client.flush(&file).await.expect("flushed");

    let free = client.statfs().await.expect("space").free_bytes;
    let cred = root();
    let allocate = |length, punch| client.fallocate(&cred, &file, 0, length, true, punch, false);
    allocate(free / 2, false).await.expect("there is room");

    // Other daemons may bring as much again meanwhile.
    let refused = allocate(free * 8, false).await.expect_err("there is no room");
    assert_eq!(refused.code, ErrorCode::ErrorNoSpace);
    allocate(free * 8, true).await.expect("a hole needs none");

    // By now all daemons are known.
    let free = client.statfs().await.expect("space").free_bytes;
    let single = v1::SetAttr { ino: file.ino.get(), replicas: Some(1), ..v1::SetAttr::default() };
    client.setattr(&cred, single).await.expect("set");
    allocate(free / 2 * 3, false).await.expect("one replica takes half of what two take");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_space_of_a_removed_file_counts_as_available_before_it_is_freed() {
    const LEN: usize = 4 << 20;

    let cluster = cluster(1 << 20).await;
    let client = cluster.client().await;
    let file = create(&client, "f").await;
    write(&client, &file, 0, &pattern(LEN)).await;
    client.flush(&file).await.expect("flushed");
    client.release(file).await.expect("closed");
    client.unlink(&root(), ROOT, b"f").await.expect("removed");

    let counts = async {
        while client.statfs().await.expect("space").given_up_bytes < LEN as u64 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), counts).await.expect("it counts");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn times_and_modes_follow_writes_and_are_kept_when_set() {
    let cluster = cluster(1 << 20).await;
    let client = cluster.client().await;
    let file = create(&client, "f").await;
    let before = client.getattr(file.ino).await.expect("attr");
    tokio::time::sleep(Duration::from_millis(20)).await;
    client.write(&file, 0, b"x", &Privileges::Keep).await.expect("written");
    let dirty = client.getattr(file.ino).await.expect("attr");
    assert!(dirty.mtime.map(|time| time.key()) > before.mtime.map(|time| time.key()));
    let old = v1::Timestamp { seconds: 1_000_000_000, nanos: 5 };
    let set = v1::SetAttr { mtime: Some(old), ..by_handle(&file) };
    client.setattr(&root(), set).await.expect("set");
    client.flush(&file).await.expect("flushed");
    assert_eq!(client.getattr(file.ino).await.expect("attr").mtime, Some(old), "no later commit undoes it");

    let mode = v1::SetAttr { mode: Some(0o6777), ..by_handle(&file) };
    client.setattr(&root(), mode).await.expect("set");
    let others = client.open(&user(1000), file.ino, WRITE).await.expect("open");
    assert!(client.try_write(&others, 0, b"y", &Privileges::of_writer(&user(1000))).is_none());
    client.write(&others, 0, b"y", &Privileges::of_writer(&user(1000))).await.expect("written");
    assert_eq!(
        client.getattr(file.ino).await.expect("attr").mode,
        0o777,
        "a write by a user clears the bits"
    );

    assert!(!client.wants_a_read(&file), "it is new");
    let set = v1::SetAttr { atime: Some(old), ..by_handle(&file) };
    client.setattr(&root(), set).await.expect("set");
    let seen = client.getattr(file.ino).await.expect("attr");
    assert!(client.wants_a_read(&file), "its access time is years old");
    client.read(&file, 0, 1).await.expect("read");
    assert!(!client.wants_a_read(&file), "it was read just now");
    let read = client.getattr(file.ino).await.expect("attr");
    assert!(read.atime.map(|time| time.key()) > seen.mtime.map(|time| time.key()), "relatime");
    client.sync().await.expect("synced");
    let fresh = cluster.client().await.getattr(file.ino).await.expect("attr");
    assert_eq!(fresh.atime, read.atime, "the master has it too");
}

/// As `rsync --inplace` does when it has written a file.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncating_to_the_current_size_updates_the_times_without_waiting() {
    let cluster = cluster(1 << 20).await;
    let client = cluster.client().await;
    let other = cluster.client().await;
    let cred = root();
    let file = create(&client, "f").await;
    let old = Some(v1::Timestamp { seconds: 1_000_000_000, nanos: 5 });
    let age = v1::SetAttr { ino: file.ino.get(), mtime: old, ..v1::SetAttr::default() };
    let cut = v1::SetAttr { size: Some(4), ..by_handle(&file) };

    for stored in [false, true] {
        // When a busy machine keeps the master silent for a moment, it is waited for.
        let at_once = async {
            loop {
                write(&client, &file, 0, b"four").await;
                client.setattr(&cred, age).await.expect("set");
                if stored {
                    client.sync().await.expect("synced");
                }
                let mut cutting = std::pin::pin!(client.setattr(&cred, cut));
                if let Poll::Ready(attr) = futures::poll!(cutting.as_mut()) {
                    return attr.expect("cut");
                }
                cutting.await.expect("cut");
            }
        };

        let ours = tokio::time::timeout(Duration::from_secs(20), at_once).await.expect("nobody is asked");
        assert_eq!(ours.size, 4);
        assert_ne!(ours.mtime, old, "stored: {stored}");

        let theirs = other.getattr(file.ino).await.expect("attr");
        assert_eq!((theirs.size, theirs.mtime), (4, ours.mtime), "stored: {stored}");
    }

    // A user who has it open may truncate it, but only the owner may set its times.
    client.setattr(&cred, age).await.expect("set");
    assert_ne!(client.setattr(&user(1000), cut).await.expect("cut").mtime, old);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_access_time_that_is_set_outlives_earlier_reads_elsewhere() {
    let cluster = cluster(1 << 20).await;
    let client = cluster.client().await;
    let other = cluster.client().await;
    let file = create(&client, "f").await;
    write(&client, &file, 0, b"x").await;
    client.flush(&file).await.expect("flushed");

    let theirs = other.open(&root(), file.ino, READ).await.expect("open");
    other.read(&theirs, 0, 1).await.expect("read");
    let old = Some(v1::Timestamp { seconds: 1_000_000_000, nanos: 5 });
    client.setattr(&root(), v1::SetAttr { atime: old, ..by_handle(&file) }).await.expect("set");
    assert_eq!(other.getattr(file.ino).await.expect("attr").atime, old, "the reader knows it, too");

    other.sync().await.expect("synced");
    assert_eq!(cluster.client().await.getattr(file.ino).await.expect("attr").atime, old);
    other.read(&theirs, 0, 1).await.expect("read");

    let read = other.getattr(file.ino).await.expect("attr").atime;
    assert_ne!(read, old, "a later read counts");
    other.sync().await.expect("synced");
    assert_eq!(cluster.client().await.getattr(file.ino).await.expect("attr").atime, read);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_by_squashed_root_clears_privileges() {
    let cluster = Cluster::start(Shape { chunkds: 2, squash: true, ..Shape::default() }).await;
    let client = cluster.client().await;
    let owner = user(1000);
    let (_, file) = client.create_open(&owner, new(ROOT, "f", v1::Kind::File), WRITE).await.expect("f");
    let (_, source) = client.create_open(&owner, new(ROOT, "g", v1::Kind::File), WRITE).await.expect("g");
    write(&client, &source, 0, &pattern(200_000)).await;

    let privileged = v1::SetAttr { mode: Some(0o6777), ..by_handle(&file) };
    client.setattr(&owner, privileged).await.expect("set");
    let nobodys = client.open(&root(), file.ino, WRITE).await.expect("open");
    assert!(client.try_write(&nobodys, 0, b"y", &Privileges::Keep).is_none());

    client.write(&nobodys, 0, b"y", &Privileges::Keep).await.expect("written");
    assert_eq!(client.getattr(file.ino).await.expect("attr").mode, 0o777, "after a write");
    client.setattr(&owner, privileged).await.expect("set again");
    client.copy_range(&root(), &source, 0, &nobodys, 0, 200_000).await.expect("copied");
    assert_eq!(client.getattr(file.ino).await.expect("attr").mode, 0o777, "after a copy by reference");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attributes_set_just_after_the_last_close_persist() {
    let cluster = cluster(1 << 20).await;
    let client = cluster.client().await;
    let mut files = Vec::new();
    for at in 0..40 {
        let file = create(&client, &format!("f{at}")).await;
        write(&client, &file, 0, b"bytes").await;
        let ino = file.ino;
        client.release(file).await.expect("closed");

        // While its bytes are on their way, and, for some, just when they have arrived.
        tokio::time::sleep(Duration::from_millis(at * 3)).await;
        for mode in [0o640, 0o600] {
            let change = v1::SetAttr { ino: ino.get(), mode: Some(mode), ..v1::SetAttr::default() };
            client.setattr(&root(), change).await.expect("set");
        }
        files.push(ino);
    }

    client.sync().await.expect("nothing was refused");
    let other = cluster.client().await;
    for ino in files {
        assert_eq!(other.getattr(ino).await.expect("there").mode & 0o777, 0o600);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unlinked_file_lives_until_it_is_closed() {
    let cluster = cluster(1 << 20).await;
    let client = cluster.client().await;
    let file = create(&client, "f").await;
    client.write(&file, 0, b"before", &Privileges::Keep).await.expect("written");
    client.unlink(&root(), ROOT, b"f").await.expect("unlinked");
    client.write(&file, 6, b" after", &Privileges::Keep).await.expect("written");
    client.fsync(file.ino).await.expect("flushed");
    assert_eq!(read(&client, &file).await, b"before after");
    assert_eq!(client.getattr(file.ino).await.expect("attr").nlink, 0);
    let ino = file.ino;
    client.release(file).await.expect("closed");
    let freed = async {
        loop {
            match client.getattr(ino).await {
                Ok(_) => tokio::time::sleep(Duration::from_millis(50)).await,
                Err(error) => return error,
            }
        }
    };
    let error = tokio::time::timeout(Duration::from_secs(20), freed).await.expect("it is freed");
    assert_eq!(error.code, ErrorCode::ErrorStale);

    let hidden = v1::Create { anonymous: true, ..new(ROOT, "", v1::Kind::File) };
    let (_, file) = client.create_open(&root(), hidden, WRITE).await.expect("O_TMPFILE");
    client.write(&file, 0, b"shown", &Privileges::Keep).await.expect("written");
    client.link(&root(), file.ino, ROOT, b"named").await.expect("linked");
    client.release(file).await.expect("closed");
    client.sync().await.expect("synced");
    assert_eq!(read_afresh(&cluster, "named").await, b"shown");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_small_files_are_all_there() {
    let cluster = cluster(1 << 20).await;
    let client = cluster.client().await;
    let parts: Vec<_> = (0..8)
        .map(|part| {
            let client = client.clone();
            tokio::spawn(async move {
                for number in 0..50 {
                    let name = format!("{part}-{number}");
                    let file = create(&client, &name).await;
                    write(&client, &file, 0, name.repeat(100).as_bytes()).await;
                    client.flush(&file).await.expect("flushed");
                    client.release(file).await.expect("closed");
                }
            })
        })
        .collect();

    for part in parts {
        part.await.expect("no panic");
    }

    let other = cluster.client().await;
    for part in 0..8 {
        for number in 0..50 {
            let name = format!("{part}-{number}");
            let attr = other.lookup(&root(), ROOT, name.as_bytes()).await.expect("there");
            let file = other.open(&root(), InodeNo(attr.ino), READ).await.expect("open");
            assert_eq!(read(&other, &file).await, name.repeat(100).as_bytes());
            other.release(file).await.expect("closed");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_was_there_is_opened_with_the_right_to_it() {
    let cluster = cluster(1 << 20).await;
    let client = cluster.client().await;
    let secret = v1::Create { mode: 0o600, ..new(ROOT, "f", v1::Kind::File) };
    client.create(&root(), secret).await.expect("made");

    let shared = v1::SetAttr { ino: ROOT.get(), mode: Some(0o777), ..v1::SetAttr::default() };
    client.setattr(&root(), shared).await.expect("set");
    let open = v1::Create { exclusive: false, ..new(ROOT, "f", v1::Kind::File) };
    let denied = client.create_open(&user(5), open.clone(), WRITE).await.err().expect("denied");
    assert_eq!(denied.code, ErrorCode::ErrorAccess);

    let (entry, file) = client.create_open(&root(), open, WRITE).await.expect("opened");
    assert!(!entry.created);
    client.release(file).await.expect("closed");

    let read_only = client.open(&root(), InodeNo(entry.attr.ino), READ).await.expect("open");
    assert!(client.write(&read_only, 0, b"x", &Privileges::Keep).await.is_err());
}

/// The master counts the create as an open without any access, and the open that follows may be delegated.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_create_that_finds_the_file_lets_its_caller_read_later_data() {
    let cluster = cluster(1 << 20).await;
    let client = cluster.client().await;
    let other = cluster.client().await;
    let writer = create(&other, "f").await;
    other.fsync(writer.ino).await.expect("synced");
    client.read_lease(writer.ino).await.expect("a lease");

    let open = v1::Create { exclusive: false, ..new(ROOT, "f", v1::Kind::File) };
    let (_, reader) = client.create_open(&root(), open, READ).await.expect("opened");
    write(&other, &writer, 0, b"new").await;
    other.fsync(writer.ino).await.expect("synced");
    assert_eq!(read(&client, &reader).await, b"new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_keeps_the_access_that_an_uncommitted_chmod_gave_it() {
    let cluster = cluster(1 << 20).await;
    let client = cluster.client().await;
    let other = cluster.client().await;

    for round in 0..40 {
        let secret = v1::Create { mode: 0o600, ..new(ROOT, &format!("f{round}"), v1::Kind::File) };
        let (_, writer) = client.create_open(&root(), secret, WRITE).await.expect("made");
        client.fsync(writer.ino).await.expect("synced");
        // With data the change is buffered; without, it is an asynchronous operation.
        if round % 2 == 0 {
            write(&client, &writer, 0, b"old").await;
        }
        let public = v1::SetAttr { ino: writer.ino.get(), mode: Some(0o644), ..v1::SetAttr::default() };
        client.setattr(&root(), public).await.expect("set");

        let reader = client.open(&user(5), writer.ino, READ).await.expect("open");
        // A removal registers all delegated opens.
        client.unlink(&root(), ROOT, b"missing").await.expect_err("there is none");
        client.release(writer).await.expect("closed");

        let remote = other.open(&root(), reader.ino, WRITE).await.expect("open");
        write(&other, &remote, 0, b"new").await;
        other.fsync(remote.ino).await.expect("synced");
        assert_eq!(read(&client, &reader).await, b"new", "round {round}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_chunk_daemon_is_a_pause() {
    for chunk_size in [64, 4 << 20] {
        let mut cluster = Cluster::start(Shape { chunkds: 3, chunk_size, ..Shape::default() }).await;
        let client = cluster.client().await;
        let data = pattern(if chunk_size == 64 { 4_000 } else { 24 << 20 });
        let file = create(&client, "f").await;
        let half = data.len() / 2;
        write(&client, &file, 0, &data[..half]).await;
        client.fsync(file.ino).await.expect("durable");

        let writing = {
            let client = client.clone();
            let file = Arc::clone(&file);
            let rest = data[half..].to_vec();
            tokio::spawn(async move {
                for (at, part) in rest.chunks(rest.len() / 20).enumerate() {
                    write(&client, &file, (half + at * (rest.len() / 20)) as u64, part).await;
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                client.flush(&file).await.expect("durable");
            })
        };

        tokio::time::sleep(Duration::from_millis(60)).await;
        cluster.chunkds[0].take().expect("it runs").shutdown().await;
        writing.await.expect("no error was seen");
        assert!(read(&client, &file).await == data, "with chunks of {chunk_size}");
        assert!(read_afresh(&cluster, "f").await == data, "with chunks of {chunk_size}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reading_all_files_of_a_directory_takes_few_requests() {
    const FILES: u64 = 100;

    let cluster = cluster(1 << 20).await;
    let writer = cluster.client().await;
    let reader = cluster.client_with(|config| config.local_reads = false).await;
    for number in 0..FILES {
        let file = create(&writer, &format!("f{number}")).await;
        write(&writer, &file, 0, format!("old {number}").as_bytes()).await;
        writer.release(file).await.expect("closed");
    }

    writer.shutdown().await.expect("clean end");
    let listed = reader.read_dir(&root(), ROOT, 0, 1024, true).await.expect("listed");
    assert_eq!(listed.entries.len() as u64, FILES);

    let before = reader.requests();
    let mut changed = None;
    for entry in &listed.entries {
        let number = std::str::from_utf8(&entry.name[1..]).expect("text");
        let is_changed = changed.as_deref() == Some(number);
        let file = reader.open(&root(), InodeNo(entry.ino), READ).await.expect("open");
        let now = if is_changed { "new" } else { "old" };
        assert_eq!(read(&reader, &file).await, format!("{now} {number}").as_bytes());

        reader.release(file).await.expect("closed");
        if changed.is_none() && reader.requests() > before + 1 {
            // The layouts that the reader prefetched can become stale.
            let last = listed.entries.last().expect("some");
            let number = String::from_utf8(last.name[1..].to_vec()).expect("text");
            let other = cluster.client().await;
            let file = other.open(&root(), InodeNo(last.ino), WRITE).await.expect("open");
            write(&other, &file, 0, b"new").await;
            other.release(file).await.expect("closed");
            other.shutdown().await.expect("clean end");
            changed = Some(number);
        }
    }

    assert!(changed.is_some());
    let asked = reader.requests() - before;
    assert!(asked < FILES / 5, "{asked} requests for {FILES} files");

    let reads = reader.daemon_read_count();
    assert!(reads < FILES / 5, "{reads} reads for {FILES} files that lie one after the other");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cold_random_read_in_an_open_file_is_one_message() {
    // Where there is another replica it is asked, too, when one is late.
    let shape = Shape { chunkds: 1, replicas: 1, chunk_size: 16 << 20, ..Shape::default() };
    let cluster = Cluster::start(shape).await;
    let writer = cluster.client().await;
    let data = pattern(10 << 20);
    let file = create(&writer, "f").await;
    write(&writer, &file, 0, &data).await;
    writer.release(file).await.expect("closed");
    writer.shutdown().await.expect("clean end");

    // Access times would be sent to the master.
    let reader = cluster.client_with(|config| (config.local_reads, config.noatime) = (false, true)).await;
    let ino = InodeNo(reader.lookup(&root(), ROOT, b"f").await.expect("there").ino);

    // The first answers come without a lease.
    let leased = async {
        while reader.cached_attr(ino).is_none() {
            reader.getattr(ino).await.expect("there");
        }
    };
    tokio::time::timeout(Duration::from_secs(20), leased).await.expect("a lease");

    let file = reader.open(&root(), ino, READ).await.expect("open");
    // Not in order, and far from each other.
    for at in [9_usize, 3, 7, 1, 5].map(|mib| (mib << 20) + 12_288) {
        let before = (reader.daemon_read_count(), reader.requests());
        let part = reader.read(&file, at as u64, 4096).await.expect("read");
        assert!(part == data[at..at + 4096]);
        let now = (reader.daemon_read_count(), reader.requests());
        assert_eq!((now.0 - before.0, now.1 - before.1), (1, 0), "daemons and masters asked at {at}");
    }
    reader.release(file).await.expect("closed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_written_and_removed_at_once_is_intact_for_other_clients_that_have_it_open() {
    let cluster = cluster(1 << 20).await;
    let client = cluster.client().await;
    let other = cluster.client().await;
    for (name, removed_open) in [("closed", false), ("open", true)] {
        let file = create(&client, name).await;
        write(&client, &file, 0, b"first").await;
        client.fsync(file.ino).await.expect("synced");

        let reader = other.open(&root(), file.ino, READ).await.expect("open");
        assert_eq!(read(&other, &reader).await, b"first");
        write(&client, &file, 5, b" and last").await;

        if removed_open {
            client.unlink(&root(), ROOT, name.as_bytes()).await.expect("removed");
            client.release(file).await.expect("closed");
        } else {
            client.release(file).await.expect("closed");
            client.unlink(&root(), ROOT, name.as_bytes()).await.expect("removed");
        }

        assert_eq!(read(&other, &reader).await, b"first and last", "{name}");
        other.release(reader).await.expect("closed");
    }
}

/// Has pages of a file that a program has changed in a shared mapping, and takes its time to hand them over.
struct SlowKernel {
    client: Client,
    ino: InodeNo,
    done: Arc<AtomicBool>,
}

impl Kernel for SlowKernel {
    fn forget(&self, ino: InodeNo) -> BoxFuture<'static, ()> {
        let client = self.client.clone();
        let done = Arc::clone(&self.done);
        let has_pages = ino == self.ino;
        Box::pin(async move {
            let began = Instant::now();
            while has_pages && began.elapsed() < Duration::from_secs(2) {
                client.write_back(ino, 0, &[1; 4096]).await.expect("taken");
                // So there is nearly always a commit under way.
                client.fsync(ino).await.expect("synced");
            }
            done.fetch_or(has_pages, Ordering::SeqCst);
        })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_writer_waits_for_the_last_page_of_a_mapping() {
    let cluster = cluster(1 << 20).await;
    let client = cluster.client().await;
    let other = cluster.client().await;
    let file = create(&client, "f").await;
    write(&client, &file, 0, &[0; 4096]).await;
    client.fsync(file.ino).await.expect("synced");

    let theirs = other.open(&root(), file.ino, WRITE).await.expect("open");
    // Brings the write lease back.
    write(&client, &file, 0, &[0; 4096]).await;

    let done = Arc::new(AtomicBool::new(false));
    let kernel = SlowKernel { client: client.clone(), ino: file.ino, done: Arc::clone(&done) };
    client.serve_kernel(Arc::new(kernel));
    other.write(&theirs, 0, b"theirs", &Privileges::Keep).await.expect("written");
    assert!(done.load(Ordering::SeqCst), "the rest of the pages would come over what was written");
}
