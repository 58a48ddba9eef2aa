//! Writes: shared chunks, tiny chunks and the memory limit.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_files_share_a_chunk_and_cost_one_commit_each() {
    let cluster = Cluster::start(2, 2, 64 << 20).await;
    let data = cluster.client();
    let mut flushes = Vec::new();
    for ino in 1..=200_u64 {
        write(&data, ino, 0, &pattern(ino, 3000), 4096).await;
        let data = Arc::clone(&data);
        flushes.push(tokio::spawn(async move { data.flush(InodeNo(ino)).await }));
    }

    for flush in flushes {
        flush.await.unwrap().unwrap().unwrap();
    }
    cluster.books(|books| {
        assert_eq!(books.commits.len(), 200);
        let used: BTreeSet<u64> =
            books.commits.iter().flat_map(|commit| &commit.slices).map(|slice| slice.chunk).collect();
        assert_eq!(used.len(), 1);
        assert!(books.commits.iter().all(|commit| commit.mtime.is_some()));
    });

    let other = cluster.client();
    for ino in 1..=200 {
        assert!(read(&other, ino, 3000, 4096).await == pattern(ino, 3000));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chunks_of_eight_bytes_work() {
    let cluster = Cluster::start(2, 2, 8).await;
    let data = cluster.client();
    let bytes = pattern(3, 3003);
    write(&data, 5, 0, &bytes, 500).await;
    data.flush(InodeNo(5)).await.unwrap();
    assert!(read(&cluster.client(), 5, bytes.len(), 1000).await == bytes);
    write(&data, 5, 1001, b"overwritten", 100).await;
    data.flush(InodeNo(5)).await.unwrap();
    let mut bytes = bytes;
    bytes[1001..1012].copy_from_slice(b"overwritten");
    assert!(read(&cluster.client(), 5, bytes.len(), 4096).await == bytes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writers_wait_for_memory_and_everything_gets_through() {
    let cluster = Cluster::start(2, 2, 64 << 20).await;
    let config = DataConfig { write_memory: 2 << 20, read_cache: 1 << 20, ..DataConfig::default() };
    let data = cluster.client_with(config);
    let mut writers = Vec::new();
    for ino in 1..=4 {
        let data = Arc::clone(&data);
        writers.push(tokio::spawn(async move {
            let bytes = pattern(ino, 6 << 20);
            write(&data, ino, 0, &bytes, 100_000).await;
            data.flush(InodeNo(ino)).await.unwrap();
        }));
    }

    for writer in writers {
        writer.await.unwrap();
    }
    for ino in 1..=4 {
        assert!(read(&data, ino, 6 << 20, 300_000).await == pattern(ino, 6 << 20));
    }
}
