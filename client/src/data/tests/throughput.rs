//! A throughput benchmark of the data plane.

use super::*;

/// A benchmark, not a test: `cargo test --release -p dfs-client --lib -- --ignored throughput --nocapture`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures"]
async fn throughput() {
    const MIB: usize = 1 << 20;

    let clock = Env::real().clock;
    let cluster = Cluster::start(3, 3, 64 << 20).await;
    let data = cluster.client();
    let piece = pattern(1, MIB);
    let total = 1024;
    let rate = |since: Duration| total as f64 / (clock.boot() - since).as_secs_f64();
    let began = clock.boot();

    for at in 0..total {
        write(&data, 1, (at * MIB) as u64, &piece, MIB).await;
    }
    println!("written to memory: {:.0} MiB/s", rate(began));
    data.flush(InodeNo(1)).await.unwrap();
    println!("written and synced, 3 replicas: {:.0} MiB/s", rate(began));

    let other = cluster.client();
    let state = ReadState::default();
    let began = clock.boot();
    let mut at = 0;
    while at < total * MIB {
        at += other
            .read(InodeNo(1), &state, &sized((total * MIB) as u64), at as u64, 128 << 10)
            .await
            .unwrap()
            .len();
    }

    println!("read: {:.0} MiB/s", rate(began));
    let began = clock.boot();
    for ino in 2..1002_u64 {
        write(&data, ino, 0, &piece[..4096], 4096).await;
        data.flush(InodeNo(ino)).await.unwrap();
    }
    println!("small files, one after the other: {:.0}/s", 1000.0 / (clock.boot() - began).as_secs_f64());
}
