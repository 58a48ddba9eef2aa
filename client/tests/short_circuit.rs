//! Short-circuit reads of chunks on the client's machine.

mod support;

use dfs_client::{Client, InodeNo, OpenFlags, Privileges, v1};
use dfs_env::Disk;
use dfs_env::disk::{OpenMode, RealDisk};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use support::{Cluster, ROOT, Shape, new, root};

const READ: OpenFlags =
    OpenFlags { read: true, write: false, append: false, truncate: false, exec: false, sync: false };
const CHUNK: usize = 1 << 20;

async fn read(client: &Client) -> Vec<u8> {
    let attr = client.lookup(&root(), ROOT, b"f").await.expect("there");
    let file = client.open(&root(), InodeNo(attr.ino), READ).await.expect("open");
    let mut all = Vec::new();
    loop {
        let part = client.read(&file, all.len() as u64, 64 << 10).await.expect("read");
        if part.is_empty() {
            break;
        }
        all.extend_from_slice(&part);
    }
    client.release(file).await.expect("closed");
    all
}

/// Reads 4 KiB here and there, twice all over the file.
async fn read_at_random(client: &Client, data: &[u8]) {
    let attr = client.lookup(&root(), ROOT, b"f").await.expect("there");
    let file = client.open(&root(), InodeNo(attr.ino), READ).await.expect("open");
    let pages = data.len() / 4096;
    for at in (0..2 * pages).map(|nth| nth * 769 % pages * 4096) {
        let part = client.read(&file, at as u64, 4096).await.expect("read");
        assert!(part == data[at..at + 4096], "at {at}");
    }
    client.release(file).await.expect("closed");
}

/// Whether the file system of a directory can read without waiting for its disk: tmpfs and overlayfs, say,
/// refuse.
fn reports_page_cache_residency(dir: &Path) -> bool {
    let path = dir.join("just written");
    std::fs::write(&path, b"x").expect("written");
    RealDisk.open(&path, OpenMode::ReadCached).and_then(|file| file.read_exact_at(&mut [0], 0)).is_ok()
}

/// The chunk files below a data directory, of chunks with even numbers or with odd ones.
fn chunk_files(cluster: &Cluster, daemon: usize, odd: bool) -> Vec<PathBuf> {
    let chunks = cluster.dir.path().join(format!("chunkd-{daemon}/chunks"));
    let folders =
        std::fs::read_dir(chunks).expect("a data directory").map(|entry| entry.expect("entry").path());
    let files = folders.flat_map(|folder| std::fs::read_dir(folder).expect("a directory"));
    let is_odd = |path: &PathBuf| {
        let number = path.file_stem().and_then(|stem| u64::from_str_radix(stem.to_str()?, 16).ok());
        number.expect("a number") % 2 == 1
    };
    files.map(|entry| entry.expect("entry").path()).filter(|path| is_odd(path) == odd).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sealed_local_chunks_are_read_directly_and_corruption_is_left_to_the_daemon() {
    let cluster = Cluster::start(Shape { chunkds: 2, chunk_size: CHUNK as u64, ..Shape::default() }).await;
    let data: Vec<u8> = (0..8 * CHUNK).map(|at| (at * 31 + at / 251) as u8).collect();
    let writer = cluster.client().await;
    let (_, file) = writer
        .create_open(&root(), new(ROOT, "f", v1::Kind::File), OpenFlags { write: true, ..READ })
        .await
        .expect("made");
    for (at, part) in data.chunks(128 << 10).enumerate() {
        writer.write(&file, (at * (128 << 10)) as u64, part, &Privileges::Keep).await.expect("written");
    }
    writer.fsync(file.ino).await.expect("synced");
    writer.release(file).await.expect("closed");

    let asks = cluster.client_with(|config| config.local_reads = false).await;
    assert!(read(&asks).await == data && asks.short_circuit_reads().all == 0);
    let reads = cluster.client().await;
    // Excludes the first readahead, which starts before any daemon has reported where its files are.
    let near = cluster.client_with(|config| config.readahead = 0).await;
    assert!(read(&reads).await == data && read(&near).await == data);
    assert!(near.short_circuit_reads().all >= 4, "{:?}", near.short_circuit_reads());
    // Without a cache of its own every read goes to a file, and soon to one that was prefetched.
    let scattered = cluster.client_with(|config| config.read_cache = 0).await;
    read_at_random(&scattered, &data).await;
    let counted = scattered.short_circuit_reads();
    assert!(counted.all > 1000, "{counted:?}");
    assert!(counted.at_once > 0 || !reports_page_cache_residency(cluster.dir.path()), "{counted:?}");

    // A flipped byte in one replica of every chunk: some are read here, some are not.
    for path in chunk_files(&cluster, 0, false).into_iter().chain(chunk_files(&cluster, 1, true)) {
        let file = std::fs::File::options().read(true).write(true).open(&path).expect("a chunk file");
        let mut byte = [0];
        file.read_exact_at(&mut byte, 70_000).expect("long enough");
        file.write_all_at(&[byte[0] ^ 1], 70_000).expect("written");
    }
    let afresh = cluster.client_with(|config| config.readahead = 0).await;
    assert!(read(&afresh).await == data);
    read_at_random(&scattered, &data).await;
}
