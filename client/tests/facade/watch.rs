//! Watches through the library.

use super::{code, start};
use crate::support::user;
use dfs_client::{ChangeKind, ErrorCode, InodeNo, Watch};
use std::time::Duration;
use tokio::time::{sleep, timeout};

async fn next(watch: &mut Watch) -> (ChangeKind, String) {
    let change = timeout(Duration::from_secs(60), watch.next()).await.expect("in time").expect("a change");
    (change.kind, String::from_utf8_lossy(&change.path).into_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_acts_as_its_user_and_resumes() {
    let (_cluster, client, fs) = start(1).await;
    let open = InodeNo(fs.mkdir("/open", 0o755).await.expect("mkdir").ino);
    let closed = InodeNo(fs.mkdir("/closed", 0o700).await.expect("mkdir").ino);
    let guest = fs.as_user(user(1000));
    assert_eq!(
        guest.watch("/closed", None).await.err().map(|error| error.code),
        Some(ErrorCode::ErrorAccess)
    );

    let mut watch = guest.watch("/", None).await.expect("watch");
    assert!(timeout(Duration::from_millis(50), watch.next()).await.is_err());
    fs.mkdir("/closed/a", 0o755).await.expect("mkdir");
    fs.write("/open/b", "text").await.expect("write");
    client.rename(fs.cred(), open, b"b", closed, b"a", false, true).await.expect("exchange");
    assert_eq!(next(&mut watch).await, (ChangeKind::Create, "/open/b".to_owned()));

    let mut resumed = guest.watch("/", Some(watch.position())).await.expect("watch");
    for watch in [&mut watch, &mut resumed] {
        assert_eq!(next(watch).await, (ChangeKind::Write, "/open/b".to_owned()));
        let exchanged = watch.next().await.expect("a change");
        assert_eq!((exchanged.kind, exchanged.is_dir, exchanged.new_path), (ChangeKind::Create, true, None));
    }

    fs.shutdown().await.expect("shutdown");
    assert_eq!(code(watch.next().await), ErrorCode::ErrorIo);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_watches_of_one_user_are_bounded() {
    let (_cluster, _, fs) = start(1).await;
    let mut watches = Vec::new();
    for _ in 0..64 {
        watches.push(fs.watch("/", None).await.expect("watch"));
    }
    assert_eq!(fs.watch("/", None).await.err().map(|error| error.code), Some(ErrorCode::ErrorBusy));
    assert!(fs.as_user(user(1000)).watch("/", None).await.is_ok());

    watches.pop();
    let freed = async {
        while fs.watch("/", None).await.is_err() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(60), freed).await.expect("a dropped watch frees its place");
}
