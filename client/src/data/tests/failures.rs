//! Failures: dead daemons, corrupt replicas, expired sessions, write-back errors and suspended processes.

use super::*;

/// Fails the write-back of inode 6 while a call waits for it.
async fn lose_data_during<T>(data: &DataPlane, call: impl Future<Output = T>) -> T {
    let fail = async { data.fail(InodeNo(6), &ErrorCode::ErrorNoSpace.into()) };
    futures::future::join(call, fail).await.0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_replica_dies_in_the_middle_and_every_byte_arrives() {
    let mut cluster = Cluster::start(3, 2, 64 << 20).await;
    let data = cluster.client();
    let bytes = pattern(4, 12 << 20);
    let (front, back) = bytes.split_at(5 << 20);
    write(&data, 6, 0, front, 128 << 10).await;

    // Appends are in flight from here on.
    let first = loop {
        if let Some(node) = cluster.books(|books| books.chunks.get(&1).map(|chunk| chunk.replicas[0].node)) {
            break node;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    };

    let at = cluster.daemons.iter().position(|daemon| daemon.as_ref().unwrap().node() == first).unwrap();
    drop(cluster.daemons[at].take());
    write(&data, 6, front.len() as u64, back, 128 << 10).await;
    data.flush(InodeNo(6)).await.unwrap();

    // The flush may have used a spare chunk, which does not wait for the failure report.
    let reported = async {
        while !cluster.books(|books| books.suspects.contains(&first)) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), reported).await.expect("the client reports the daemon");

    // Data that was committed to the dead replica is read from the other one.
    assert!(read(&cluster.client(), 6, bytes.len(), 128 << 10).await == bytes);
    assert!(read(&data, 6, bytes.len(), 128 << 10).await == bytes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_chunk_is_replaced_on_other_daemons() {
    let mut cluster = Cluster::start(4, 3, 64 << 20).await;
    // The first allocation has two chunks, and both use this daemon.
    let daemon = cluster.daemons[2].take().unwrap();
    let failed = daemon.node();
    daemon.shutdown().await;
    let data = cluster.client();
    write(&data, 6, 0, b"data", 4).await;
    data.flush(InodeNo(6)).await.unwrap();
    let mut chunks = cluster.books(|books| books.chunks.clone());
    chunks.retain(|_, chunk| chunk.replicas.iter().any(|replica| replica.node == failed));
    assert_eq!(chunks.into_keys().collect::<Vec<_>>(), [1, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_bytes_of_one_replica_are_never_shown() {
    let cluster = Cluster::start(2, 2, 64 << 20).await;
    let data = cluster.client();
    let bytes = pattern(5, 3 << 20);
    write(&data, 6, 0, &bytes, 128 << 10).await;
    data.flush(InodeNo(6)).await.unwrap();

    let mut flipped = 0;
    for path in chunk_files(&cluster.dir.path().join("data0")) {
        let mut file = std::fs::read(&path).unwrap();
        if file.len() > 1 << 20 {
            for at in (100_000..file.len()).step_by(50_000) {
                file[at] ^= 1;
            }
            std::fs::write(&path, file).unwrap();
            flipped += 1;
        }
    }

    assert!(flipped > 0);
    assert!(read(&cluster.client(), 6, bytes.len(), 128 << 10).await == bytes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_that_are_damaged_in_different_places_have_all_bytes_together() {
    let cluster = Cluster::start(2, 2, 64 << 20).await;
    let bytes = pattern(6, 512 << 10);
    let writer = cluster.client();
    write(&writer, 6, 0, &bytes, bytes.len()).await;
    writer.flush(InodeNo(6)).await.unwrap();

    let flip = |daemon: &str, at: usize| damage(&cluster.dir.path().join(daemon), &bytes[at..at + 16]);
    flip("data0", 100_000);
    flip("data1", 300_000);
    assert!(read(&cluster.client(), 6, bytes.len(), bytes.len()).await == bytes);

    // One unit is corrupt on both replicas. The rest is still readable.
    flip("data0", 400_000);
    flip("data1", 400_000);

    let reader = cluster.client();
    let attr = sized(bytes.len() as u64);
    let part = async |at: usize| reader.read(InodeNo(6), &ReadState::default(), &attr, at as u64, 4096).await;
    for at in [0, 100_000, 300_000, 450_000] {
        assert!(part(at).await.unwrap() == bytes[at..at + 4096]);
    }
    assert_eq!(part(398_000).await.unwrap_err().code, ErrorCode::ErrorIo);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_records_next_to_a_corrupt_one_are_read_with_few_requests() {
    const RECORD: usize = 64;

    let cluster = Cluster::start(1, 1, 1 << 20).await;
    let writer = cluster.client();
    let bytes = pattern(8, 200 * RECORD);
    for (nth, record) in bytes.chunks(RECORD).enumerate() {
        write(&writer, 7, (nth * RECORD) as u64, record, RECORD).await;
        writer.flush(InodeNo(7)).await.unwrap();
    }

    // One slice, because the masters merge adjacent ones.
    let first = cluster.books(|books| books.commits[0].slices[0]);
    let slices = vec![v1::CommitSlice { length: bytes.len() as u64, ..first }];
    let commit = v1::Commit { ino: 8, slices, ..v1::Commit::default() };
    cluster.master.commit(&Cred::default(), commit, &[]).await.unwrap();

    let sound = bytes.len() - RECORD;
    damage(&cluster.dir.path().join("data0"), &bytes[sound..]);
    let reader = cluster.client_with(DataConfig { local_reads: false, ..DataConfig::default() });
    let attr = sized(bytes.len() as u64);
    let part = reader.read(InodeNo(8), &ReadState::default(), &attr, 0, sound).await.unwrap();
    assert!(part == bytes[..sound]);

    let asked = reader.daemon_read_count();
    assert!(asked <= 20, "{asked} questions");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_session_costs_nothing_but_another_chunk() {
    let cluster = Cluster::start(2, 2, 64 << 20).await;
    let data = cluster.client();
    let bytes = pattern(8, 4 << 20);
    write(&data, 6, 0, &bytes, 128 << 10).await;
    {
        let mut books = cluster.master.books.lock();
        let all: Vec<u64> = books.chunks.keys().copied().collect();
        books.fenced.extend(all);
    }
    cluster.master.session.send_replace(SessionId(2));
    data.flush(InodeNo(6)).await.unwrap();
    assert!(read(&cluster.client(), 6, bytes.len(), 128 << 10).await == bytes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_that_no_daemon_accepts_ends_in_an_error_and_memory_stays_bounded() {
    let mut cluster = Cluster::start(1, 1, 64 << 20).await;
    cluster.stop_daemons().await;
    let config = DataConfig {
        operation_timeout: Some(Duration::from_secs(2)),
        write_memory: 1 << 20,
        ..DataConfig::default()
    };

    let data = cluster.client_with(config);
    write(&data, 6, 0, &[1; 1 << 20], 128 << 10).await;
    assert!(data.try_write(InodeNo(6), 1 << 20, &[1; 4096]).is_none());

    let error = data.flush(InodeNo(6)).await.unwrap_err();
    assert!(matches!(error.code, ErrorCode::ErrorIo | ErrorCode::ErrorNoSpace), "{error}");
    assert!(data.try_write(InodeNo(6), 1 << 20, &[1; 4096]).is_none(), "the data stays");
    data.flush(InodeNo(6)).await.unwrap_err();
    data.discard(InodeNo(6));
    data.flush(InodeNo(6)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_error_that_no_caller_received_goes_to_the_next_caller() {
    let mut cluster = Cluster::start(1, 1, 64 << 20).await;
    cluster.stop_daemons().await;
    let config = DataConfig { operation_timeout: Some(Duration::from_secs(3)), ..DataConfig::default() };
    let data = cluster.client_with(config);
    let ino = InodeNo(6);
    write(&data, 6, 0, &[1; 10], 10).await;
    lose_data_during(&data, data.sync(ino, None)).await.unwrap_err().tell(|_| false);
    assert!(data.flush(ino).await.is_err());

    data.flush(ino).await.unwrap();
    write(&data, 6, 0, &[1; 10], 10).await;
    let (killed, other) =
        lose_data_during(&data, futures::future::join(data.sync(ino, None), data.sync(ino, None))).await;
    other.unwrap_err().tell(|_| true);
    killed.unwrap_err().tell(|_| false);
    data.flush(ino).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_error_that_a_write_was_answered_does_not_come_back_for_ever() {
    let cluster = Cluster::start(1, 1, 64 << 20).await;
    let data = cluster.client();
    let ino = InodeNo(6);
    let fails = || {
        data.keep_error(ino, ErrorCode::ErrorIo.into());
        data.try_write(ino, 0, &[1; 10]).unwrap().unwrap_err()
    };

    // The program exits on the error, and nothing checks the result of closing its files.
    fails();
    data.leave(ino, None).unwrap_err().tell(|_| false);
    write(&data, 6, 0, &[1; 10], 10).await;
    data.sync(ino, None).await.unwrap();

    // Another program continues after the error, and a third one syncs everything.
    fails();
    write(&data, 6, 0, &[1; 10], 10).await;
    data.sync_all().await.unwrap();
    write(&data, 6, 0, &[1; 10], 10).await;
    data.sync(ino, None).await.unwrap_err().tell(|_| true);
    data.sync(ino, None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sync_reports_data_loss_that_another_callers_write_reported() {
    let mut cluster = Cluster::start(1, 1, 64 << 20).await;
    let config = DataConfig { operation_timeout: Some(Duration::from_secs(3)), ..DataConfig::default() };
    let data = cluster.client_with(config);
    let ino = InodeNo(6);
    // An error that an earlier write returned does not fail this one.
    data.keep_error(ino, ErrorCode::ErrorIo.into());
    data.try_write(ino, 0, &[1; 10]).unwrap().unwrap_err();
    write(&data, 6, 0, &[1; 10], 10).await;
    data.settle_write(ino, false, None).await.unwrap();
    data.sync(ino, None).await.unwrap_err().tell(|_| true);
    cluster.stop_daemons().await;
    write(&data, 6, 0, &[1; 4096], 4096).await;

    // Through another open file, with O_DSYNC.
    write(&data, 6, 4096, &[1; 10], 10).await;
    lose_data_during(&data, data.settle_write(ino, false, None)).await.unwrap_err();
    data.sync(ino, None).await.unwrap_err().tell(|_| true);
    data.sync(ino, None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_does_not_answer_is_not_waited_for_while_there_is_another() {
    let cluster = Cluster::start(2, 2, 4 << 20).await;
    let bytes = pattern(4, 10_000);
    let writer = cluster.client();
    write(&writer, 7, 0, &bytes, 10_000).await;
    writer.flush(InodeNo(7)).await.unwrap();

    // This listener accepts connections and never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    for chunk in cluster.master.books.lock().chunks.values_mut() {
        let near = chunk.replicas.iter_mut().find(|replica| replica.host == "h0").unwrap();
        near.address.clone_from(&address);
    }

    let reader = cluster.client();
    reader.prefer_host("h0");
    // The time-out for a single daemon is five seconds.
    let read = tokio::time::timeout(Duration::from_secs(4), read(&reader, 7, bytes.len(), bytes.len())).await;
    assert!(read.unwrap() == bytes);

    silent.set_nonblocking(true).unwrap();
    assert!(silent.accept().is_ok(), "the near one was asked first");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bytes_outlive_an_hour_in_which_the_process_did_not_run() {
    let cluster = Cluster::start(1, 1, 64 << 20).await;
    let (leases, clock) = crate::leases::testing::leases();
    let env = Env { clock: Arc::clone(&clock) as Arc<dyn Clock>, ..Env::real() };
    let master = Arc::clone(&cluster.master) as Arc<dyn Master>;
    let data = DataPlane::new(env, master, DataConfig::default(), leases);
    write(&data, 6, 0, &[1; 4096], 4096).await;
    clock.pass(Duration::from_secs(3600));

    // The data is old now, so background write-back stores it.
    let stored = async {
        while data.dirty(InodeNo(6)).is_some() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), stored).await.unwrap();
    data.flush(InodeNo(6)).await.unwrap();
    assert_eq!(cluster.books(|books| books.sizes[&6]), 4096);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_outlives_an_hour_in_which_the_machine_slept() {
    let cluster = Cluster::start(1, 1, 4 << 20).await;
    let bytes = pattern(5, 10_000);
    let writer = cluster.client();
    write(&writer, 7, 0, &bytes, 10_000).await;
    writer.flush(InodeNo(7)).await.unwrap();

    let is_at = |address: &str| {
        for chunk in cluster.master.books.lock().chunks.values_mut() {
            address.clone_into(&mut chunk.replicas[0].address);
        }
    };

    // This listener accepts connections and never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    is_at(&silent.local_addr().unwrap().to_string());

    let (leases, clock) = crate::leases::testing::leases();
    let env = Env { clock: Arc::clone(&clock) as Arc<dyn Clock>, ..Env::real() };
    let master = Arc::clone(&cluster.master) as Arc<dyn Master>;
    let reader = DataPlane::new(env, master, DataConfig::default(), leases);
    let sleeps = async {
        let connection = tokio::task::spawn_blocking(move || silent.accept().unwrap()).await.unwrap();
        clock.pass(Duration::from_secs(3600));
        is_at(&cluster.books(|books| books.nodes[0].address.clone()));
        // The peer has closed the connection meanwhile.
        drop(connection);
    };

    let (read, ()) = tokio::join!(read(&reader, 7, bytes.len(), bytes.len()), sleeps);
    assert!(read == bytes);
}
