//! The example of the manual's page on the client library builds and runs.
#![allow(dead_code, reason = "its `main` would read this machine's settings")]

use crate::support::{Cluster, Shape, root};

include!("publish.rs");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_example_in_the_manual_runs() {
    let page = include_str!("../../../docs/reference/client-library.md");
    assert!(page.contains(include_str!("publish.rs")), "the page shows another program");

    let cluster = Cluster::start(Shape { chunkds: 2, ..Shape::default() }).await;
    let fs = FileSystem::from_client(cluster.client().await, root());
    for text in ["first", "second"] {
        publish(&fs, text).await.expect("publish");
        assert_eq!(fs.read("/reports/latest").await.expect("read"), text.as_bytes());
    }
}
