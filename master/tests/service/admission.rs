//! Which chunk daemons and clients a master refuses because they belong to another cluster history.

use crate::daemon;
use crate::harness::*;
use dfs_proto::v1::{ErrorCode, Hello, NodeHello};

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
