//! Tests of a daemon that runs out of descriptors or memory: only the requests of that moment fail.

use super::disk::TestDisk;
use super::{ID, add, code, open};
use dfs_proto::error::ErrorCode;

#[tokio::test]
async fn a_file_that_cannot_be_created_fails_no_disk() {
    for number in [libc::EMFILE, libc::ENFILE, libc::ENOMEM] {
        let disk = TestDisk::default();
        let store = open(&disk).await;
        *disk.faults.shortage.lock() = Some(number);
        assert_eq!(code(add(&store, 1, 0, 100, true).await), ErrorCode::ErrorUnavailable);

        *disk.faults.shortage.lock() = None;
        assert_eq!(add(&store, 1, 0, 100, true).await.expect("appended").synced, 100);
    }
}

#[tokio::test]
async fn a_sync_that_cannot_open_its_directory_is_repeated() {
    let disk = TestDisk::default();
    let store = open(&disk).await;
    add(&store, 1, 0, 100, false).await.expect("appended");
    *disk.faults.shortage.lock() = Some(libc::EMFILE);
    assert_eq!(code(add(&store, 1, 100, 100, true).await), ErrorCode::ErrorUnavailable);
    assert!(!store.found(ID).expect("it is here").damaged);

    *disk.faults.shortage.lock() = None;
    add(&store, 1, 100, 100, true).await.expect("synced");
    disk.cut_power(|| false);
    assert_eq!(open(&disk).await.found(ID).expect("it is durable").length, 200);
}

#[tokio::test]
async fn a_start_finds_its_replicas_after_a_shortage() {
    let disk = TestDisk::default();
    add(&open(&disk).await, 1, 0, 100, true).await.expect("synced");

    *disk.faults.shortage.lock() = Some(libc::ENFILE);
    let faults = std::sync::Arc::clone(&disk.faults);
    let relief = std::thread::spawn(move || {
        std::thread::sleep(std::time::Duration::from_millis(200));
        *faults.shortage.lock() = None;
    });

    let store = open(&disk).await;
    relief.join().expect("it ends");
    assert_eq!(store.found(ID).expect("it is found").length, 100);
}
