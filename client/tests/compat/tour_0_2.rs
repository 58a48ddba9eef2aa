//! Creates a directory, writes, reads, renames and lists a file in it, and removes both.
//!
//! ```text
//! DFS_MASTERS=host:port cargo run -p dfs-client --example tour -- /a/new/directory
//! ```

use dfs_client::{FileSystem, FsResult, OpenOptions};
use std::process::ExitCode;

#[tokio::main]
async fn main() -> ExitCode {
    let dir = std::env::args().nth(1).unwrap_or_else(|| format!("/tour-{}", std::process::id()));
    let run = async {
        let fs = FileSystem::connect_default().await?;
        let toured = tour(&fs, &dir).await;
        toured.and(fs.shutdown().await)
    };
    match run.await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("tour: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn tour(fs: &FileSystem, dir: &str) -> FsResult<()> {
    let (draft, done) = (format!("{dir}/draft"), format!("{dir}/greeting"));
    fs.mkdir(dir, 0o755).await?;
    fs.write(&draft, "hello, world").await?;

    let file = fs.open(&draft, OpenOptions::new().read(true).write(true)).await?;
    file.write_at(7, b"there").await?;
    println!("{}", String::from_utf8_lossy(&file.read_at(0, 100).await?));
    file.close().await?;

    fs.rename(&draft, &done).await?;
    println!("{done} has {} bytes", fs.stat(&done).await?.size);

    let mut cursor = None;
    loop {
        let page = fs.list(dir, cursor, 100).await?;
        for entry in &page.entries {
            println!("{:?} {}", entry.kind, String::from_utf8_lossy(&entry.name));
        }
        cursor = page.next;
        if cursor.is_none() {
            break;
        }
    }

    fs.remove(&done).await?;
    fs.remove(dir).await
}

// Above is `examples/tour.rs` of release 0.2.0, unchanged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_example_of_the_second_release_runs() {
    use crate::support::{Cluster, Shape, root};

    let cluster = Cluster::start(Shape { chunkds: 2, ..Shape::default() }).await;
    let fs = FileSystem::from_client(cluster.client().await, root());
    tour(&fs, "/tour").await.expect("the tour");
    fs.shutdown().await.expect("shutdown");
}
