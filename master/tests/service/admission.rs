//! Which chunk daemons and clients a master refuses because they belong to another cluster history.

use crate::daemon;
use crate::harness::*;
use crate::upgrade::{old_daemon, start_at_level_1};
use dfs_proto::v1::{ChunkFound, ChunkReport, ErrorCode, Failure, Hello, NodeFrame, NodeHello};

#[tokio::test(flavor = "multi_thread")]
async fn peers_of_another_history_are_refused_and_leave_no_trace() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let address = master.address();
    let other = "ffffffffffffffff".to_owned();
    let history = status(address).await.history;
    for hello in [
        NodeHello { history: other.clone(), ..daemon::hello(1, 1) },
        NodeHello { has_served: true, ..daemon::hello(2, 1) },
    ] {
        let (failure, _) = daemon::attach(address, hello).await.unwrap_err();
        assert_eq!(failure.code(), ErrorCode::ErrorWrongCluster);
        assert!(failure.message.contains("empty or wrong data directory"), "{failure:?}");
    }
    let failure = refused(address, Hello { history: other, session: 5, ..hello() }).await;
    assert_eq!(failure.code(), ErrorCode::ErrorWrongCluster, "not an expired session");
    let seen = status(address).await;
    assert!(seen.nodes.is_empty() && seen.sessions.is_empty());
    assert_eq!(seen.warnings.iter().filter(|line| line.contains("is refused")).count(), 2);

    // One that was removed and returns, and one that is registered and adopts the history.
    daemon::attach(address, NodeHello { history, has_served: true, ..daemon::hello(1, 1) }).await.unwrap();
    daemon::attach(address, daemon::hello(2, 1)).await.unwrap();
    daemon::attach(address, NodeHello { has_served: true, ..daemon::hello(2, 1) }).await.unwrap();
    master.shutdown().await;
}

/// Attaches an old daemon and sends its report; the refusal, if one comes before the stream ends.
async fn report(address: &str, chunks: Vec<ChunkFound>) -> Option<Failure> {
    let (out, mut inbound) = daemon::attach(address, old_daemon(1)).await.unwrap();
    let report = Some(ChunkReport { chunks, last: true });
    out.send(NodeFrame { report, ..NodeFrame::default() }).await.unwrap();
    soon(inbound.message()).await.unwrap().map(|frame| frame.refusal.unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_old_daemon_is_registered_only_if_it_reports_no_foreign_chunks() {
    let dir = tempfile::tempdir().unwrap();
    let master = start_at_level_1(dir.path()).await;
    for sealed in [true, false] {
        let found = ChunkFound { chunk: 1, epoch: 1, length: 9, sealed, ..ChunkFound::default() };
        assert_eq!(report(master.address(), vec![found]).await.unwrap().code(), ErrorCode::ErrorWrongCluster);
        assert!(status(master.address()).await.nodes.is_empty());
    }
    assert_eq!(report(master.address(), Vec::new()).await, None);
    let _attached = daemon::attach(master.address(), old_daemon(1)).await.unwrap();
    assert_eq!(status(master.address()).await.nodes[0].max_level, 1);
    master.shutdown().await;
}
