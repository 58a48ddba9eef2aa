//! Tests of the disk cache on real directories.

use super::directory::Directory;
use super::writer::{Cause, Limits, Writer};
use super::*;
use std::path::Path;

struct Facts {
    encrypts: bool,
}

const PLAIN: Facts = Facts { encrypts: false };

impl Cluster for Facts {
    fn encrypts(&self) -> bool {
        self.encrypts
    }
}

fn start(dir: &Path, scope: u64, facts: Facts) -> DiskCache {
    DiskCache::start(DiskCacheConfig::new(dir, None).unwrap(), scope, Arc::new(facts)).unwrap()
}

async fn open(dir: &Path, scope: u64, facts: Facts) -> DiskCache {
    let cache = start(dir, scope, facts);
    cache.wait_until_open().await.unwrap();
    cache
}

fn chunk(length: u64) -> ChunkAccess {
    ChunkAccess { chunk: 1, length, ..ChunkAccess::default() }
}

fn writer(dir: &Path, records: usize) -> Writer {
    let directory = Directory::open(&DiskCacheConfig::new(dir, None).unwrap()).unwrap();
    Writer::load(directory, 1, Limits { bytes: 1 << 30, records }, Arc::default()).unwrap()
}

#[test]
fn every_range_reads_back_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let data: Vec<u8> = (0..300_000).map(|at| (at % 251) as u8).collect();
    let mut first = writer(dir.path(), 128);
    for range in [7..100_001, 99_000..150_000, 100_000..299_999, 299_999..300_000] {
        first.write(key(&chunk(0), range.start as u64), &data[range], false, Cause::Read).unwrap();
    }
    drop(first);

    let store = writer(dir.path(), 128).store;
    let edges = [7, 8, 4103, 50_000, 99_000, 100_001, 150_000, 250_000, 299_999, 300_000];
    for (at, &start) in edges.iter().enumerate() {
        for &end in &edges[at + 1..] {
            let pieces = store.index.lock().pieces(key(&chunk(0), start as u64), end as u64).unwrap();
            assert!(store.read(&pieces).unwrap() == data[start..end], "{start}..{end}");
        }
    }
}

#[test]
fn encryption_removes_the_plaintext_of_all_histories_of_its_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let load = |cluster, history| {
        let directory = Directory::open(&DiskCacheConfig::new(dir.path(), None).unwrap()).unwrap();
        let limits = Limits { bytes: 1 << 30, records: 128 };
        Writer::load(directory, format::scope(cluster, history), limits, Arc::default()).unwrap()
    };
    for cluster in ["ours", "theirs"] {
        load(cluster, "old").write(key(&chunk(0), 0), b"x", false, Cause::Read).unwrap();
    }

    let mut writer = load("ours", "new");
    writer.evict_plaintext().unwrap();
    let left: Vec<_> = writer.store.index.lock().segments().map(|name| name.scope).collect();
    assert_eq!(left, [format::scope("theirs", "old")]);
}

#[test]
fn tiny_records_do_not_grow_the_index_beyond_its_limit() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = writer(dir.path(), 128);
    for offset in 0..300 {
        writer.write(key(&chunk(0), offset), b"x", false, Cause::Read).unwrap();
    }
    assert_eq!(writer.store.index.lock().stretch(key(&chunk(0), 299), &(0..300)), 172..300);
    assert_eq!(writer.store.index.lock().record_count(), 128);
}

#[test]
fn a_loop_keeps_what_fits_and_warming_or_other_data_displaces_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = writer(dir.path(), 128);
    let mut misses = |offsets: Range<u64>, cause| {
        let is_missing = |offset: &u64| {
            let key = key(&chunk(0), *offset);
            let is_missing = writer.store.index.lock().pieces(key, offset + 1).is_none();
            writer.write(key, b"x", false, cause).unwrap();
            is_missing
        };
        offsets.filter(is_missing).count()
    };

    assert_eq!([(); 4].map(|()| misses(0..150, Cause::Read)), [150, 22, 22, 22]);
    assert_eq!([(); 2].map(|()| misses(1000..1128, Cause::Read)), [128, 0]);
    assert_eq!([(); 2].map(|()| misses(0..100, Cause::Warming)), [100, 0]);
}

#[tokio::test]
async fn bytes_beyond_the_committed_length_are_not_stored() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1, PLAIN).await;
    cache.put(&chunk(4), 0, &"headtail".into()).await.unwrap();
    cache.put(&chunk(4), 6, &"il".into()).await.unwrap();
    assert_eq!([0..4, 4..5, 6..7].map(|range| cache.lists(&chunk(8), &range)), [true, false, false]);
}

#[tokio::test]
async fn another_history_reads_no_chunk_and_another_cluster_purges_none() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), scope("a", "h"), PLAIN).await;
    cache.offer(&chunk(4), 0, &"data".into()).await;
    cache.close().await;

    for (cluster, history, encrypts, is_cached) in
        [("a", "i", false, false), ("b", "h", true, false), ("a", "h", false, true), ("a", "h", true, false)]
    {
        let cache = open(dir.path(), scope(cluster, history), Facts { encrypts }).await;
        assert_eq!(cache.lists(&chunk(4), &(0..4)), is_cached, "{history} {encrypts}");
        cache.close().await;
    }
}

#[tokio::test]
async fn an_encrypted_cluster_caches_no_chunk_from_before() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1, Facts { encrypts: true }).await;
    cache.offer(&chunk(4), 0, &"data".into()).await;
    assert!(matches!(cache.put(&chunk(4), 0, &"data".into()).await, Err(CacheError::Plaintext)));

    cache.close().await;
    assert_eq!(cache.metrics.written_bytes.load(Ordering::Relaxed), 0);
}
