//! Reads: readahead, holes, overwrites and layout queries.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_file_comes_back_from_memory_and_from_the_daemons() {
    let cluster = Cluster::start(2, 2, 4 << 20).await;
    // However slow the machine is, the data must stay in memory until the flush.
    let data =
        cluster.client_with(DataConfig { write_behind: Duration::from_secs(3600), ..DataConfig::default() });
    let bytes = pattern(1, (9 << 20) + 12_345);
    write(&data, 7, 0, &bytes, 100_000).await;
    assert_eq!(data.dirty(InodeNo(7)).unwrap().end, bytes.len() as u64);
    assert!(read(&data, 7, bytes.len(), 70_000).await == bytes, "before the flush");

    let attr = data.flush(InodeNo(7)).await.unwrap().unwrap();
    assert_eq!(attr.size, bytes.len() as u64);
    assert_eq!(data.dirty(InodeNo(7)), None);
    assert!(data.flush(InodeNo(7)).await.unwrap().is_none());
    assert!(read(&data, 7, bytes.len(), 1 << 20).await == bytes, "after the flush");

    let other = cluster.client();
    assert!(read(&other, 7, bytes.len(), 128 << 10).await == bytes, "another client");
    let state = ReadState::default();
    let at = 5_000_001;
    let part = other.read(InodeNo(7), &state, &sized(bytes.len() as u64), at, 4096).await.unwrap();
    assert!(part == bytes[at as usize..at as usize + 4096]);

    assert!(
        other
            .read(InodeNo(7), &state, &sized(bytes.len() as u64), bytes.len() as u64, 10)
            .await
            .unwrap()
            .is_empty()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adjacent_records_become_one_slice_and_full_chunks_are_handed_back() {
    // With more daemons, a backlog would be striped over chunks that do not fill.
    let cluster = Cluster::start(1, 1, 4 << 20).await;
    let data =
        cluster.client_with(DataConfig { write_behind: Duration::from_secs(3600), ..DataConfig::default() });
    write(&data, 7, 0, &pattern(1, (9 << 20) + 12_345), 100_000).await;
    data.flush(InodeNo(7)).await.unwrap();

    assert!(
        cluster.books(|books| books.commits.iter().map(|commit| commit.slices.len()).sum::<usize>()) <= 8
    );

    let given_back = async {
        while cluster.books(|books| books.ended.len()) < 2 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), given_back).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_is_read_ahead_from_the_chunks_that_follow() {
    const MIB: usize = 1 << 20;

    // Each chunk holds a megabyte, and there is no second replica to hedge to.
    let cluster = Cluster::start(1, 1, MIB as u64).await;
    let writer = cluster.client();
    let bytes = pattern(2, 6 * MIB);
    write(&writer, 7, 0, &bytes, MIB).await;
    writer.flush(InodeNo(7)).await.unwrap();

    let reader = cluster.client_with(DataConfig { local_reads: false, ..DataConfig::default() });
    let state = ReadState::default();
    let attr = sized(bytes.len() as u64);
    for at in (0..3 * MIB).step_by(MIB) {
        let part = reader.read(InodeNo(7), &state, &attr, at as u64, MIB).await.unwrap();
        assert!(part == bytes[at..at + MIB]);
    }

    let two_more = async {
        while reader.daemon_read_count() < 5 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), two_more).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_block_cache_only_the_requested_range_is_fetched() {
    const STEP: usize = 4096;

    let cluster = Cluster::start(1, 1, 4 << 20).await;
    let writer = cluster.client();
    let bytes = pattern(3, 4 << 20);
    write(&writer, 7, 0, &bytes, 1 << 20).await;
    writer.flush(InodeNo(7)).await.unwrap();

    let config = DataConfig { read_cache: 4 << 20, local_reads: false, ..DataConfig::default() };
    let reader = cluster.client_with(config);
    let state = ReadState::default();
    let attr = sized(bytes.len() as u64);
    for at in (0..16 * STEP).step_by(STEP) {
        let part = reader.read(InodeNo(7), &state, &attr, at as u64, STEP).await.unwrap();
        assert!(part == bytes[at..at + STEP]);
    }

    // Each fetch returns a whole checksum unit, which serves the next reads.
    let asked = reader.daemon_read_count();
    assert!(asked <= 8, "{asked} questions");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overwrites_and_holes_read_right_at_every_stage() {
    let cluster = Cluster::start(2, 2, 1 << 20).await;
    let data = cluster.client();
    let mut model = vec![0_u8; 300_000];
    let size = model.len() as u64;
    for round in 0..30_u64 {
        let random = pattern(round + 100, 16);
        let offset = u64::from(u32::from_le_bytes(random[..4].try_into().unwrap())) % 250_000;
        let bytes =
            pattern(round, 1 + usize::from(u16::from_le_bytes(random[4..6].try_into().unwrap())) % 40_000);
        write(&data, 9, offset, &bytes, 7000).await;
        model[offset as usize..offset as usize + bytes.len()].copy_from_slice(&bytes);

        if round % 3 == 0 {
            data.flush(InodeNo(9)).await.unwrap();
        }

        let state = ReadState::default();
        let whole = data.read(InodeNo(9), &state, &sized(size), 0, model.len()).await.unwrap();
        assert!(whole == model, "round {round}");
    }

    data.flush_all().await.unwrap();
    assert!(read(&cluster.client(), 9, model.len(), 33_333).await == model);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_scattered_slices_take_few_layout_queries() {
    const PIECES: u64 = 4096;

    let cluster = Cluster::start(1, 1, 1 << 20).await;
    let data = cluster.client();
    write(&data, 9, 0, b"12345678", 8).await;
    data.flush(InodeNo(9)).await.unwrap();

    // Repeat the same eight bytes with holes between them, far from offset 0.
    let first = cluster.books(|books| books.commits[0].slices[0]);
    let begin = 16 << 20;
    let piece = |nth: u64| v1::CommitSlice { file_offset: begin + nth * 16, ..first };
    let slices = (0..3 * PIECES).map(piece).collect();
    let commit = v1::Commit { ino: 9, slices, ..v1::Commit::default() };
    cluster.master.commit(&Cred::default(), commit, &[]).await.unwrap();

    let reader = cluster.client();
    let attr = sized(begin + 3 * PIECES * 16);
    let before = cluster.books(|books| books.layout_queries);
    for nth in 0..3 {
        let at = begin + nth * PIECES * 16;
        let bytes = reader.read(InodeNo(9), &ReadState::default(), &attr, at, 16 << 10).await.unwrap();
        assert!(bytes[..] == b"12345678\0\0\0\0\0\0\0\0".repeat(1 << 10));
    }

    // The first two reads take one query each, which includes the following slices. The third starts with a
    // small query.
    let asked = cluster.books(|books| books.layout_queries) - before;
    assert!(asked <= 5, "{asked} questions");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_reads_are_cached_unless_the_file_far_exceeds_the_cache() {
    let cluster = Cluster::start(1, 1, 32 << 20).await;
    let bytes = pattern(1, 20 << 20);
    let writer = cluster.client();
    write(&writer, 7, 0, &bytes, 1 << 20).await;
    writer.flush(InodeNo(7)).await.unwrap();

    for (read_cache, fetches) in [(16 << 20, 2), (9 << 20, 4)] {
        let reader =
            cluster.client_with(DataConfig { read_cache, local_reads: false, ..DataConfig::default() });
        let state = ReadState::default();
        for at in [3 << 20, 8 << 20, 3 << 20, 8 << 20] {
            let page =
                reader.read(InodeNo(7), &state, &sized(bytes.len() as u64), at as u64, 4096).await.unwrap();
            assert!(page == bytes[at..at + 4096]);
        }
        assert_eq!(reader.daemon_read_count(), fetches);
    }
}
