//! The path-based facade: files, listings, bad paths and permissions.

mod watch;

use crate::support::{Cluster, ROOT, Shape, new, root, user};
use dfs_client::v1::{self, Kind};
use dfs_client::{Client, ClientConfig, Cred, ErrorCode, FileSystem, FsResult, InodeNo, OpenOptions};
use std::time::Duration;

async fn start(chunkds: usize) -> (Cluster, Client, FileSystem) {
    let cluster = Cluster::start(Shape { chunkds, ..Shape::default() }).await;
    let client = cluster.client().await;
    let fs = FileSystem::from_client(client.clone(), root());
    (cluster, client, fs)
}

#[track_caller]
fn code<T: std::fmt::Debug>(result: FsResult<T>) -> ErrorCode {
    result.expect_err("an error").code
}

fn reading() -> OpenOptions {
    OpenOptions::new().read(true)
}

fn creating() -> OpenOptions {
    OpenOptions::new().write(true).create_new(true)
}

async fn touch(fs: &FileSystem, path: impl AsRef<[u8]>, mode: u32) {
    fs.open(path, creating().mode(mode)).await.expect("create").close().await.expect("close");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_are_written_read_renamed_and_removed() {
    let (cluster, _, fs) = start(2).await;
    let other = FileSystem::connect(ClientConfig::new(cluster.addresses())).await.expect("connect");
    let contents: Vec<u8> = (0..(4 << 20) + 3).map(|at: u32| (at % 251) as u8).collect();
    fs.mkdir("/d", 0o755).await.expect("mkdir");
    fs.write("/d/a", &contents).await.expect("write");
    assert!(other.read("//d//a").await.expect("read") == contents);

    fs.write("/d/a", "ab").await.expect("overwrite");
    let file = fs.open("/d/a", reading().write(true)).await.expect("open");
    file.write_at(3, b"c").await.expect("write");
    assert_eq!(file.read_at(1, 100).await.expect("read"), b"b\0c"[..]);
    assert_eq!(file.stat().await.expect("stat").size, 4);
    file.sync().await.expect("sync");
    file.close().await.expect("close");

    touch(&fs, b"/d/\xff", 0o644).await;
    fs.rename("/d/a", b"/d/\xff").await.expect("rename");
    assert_eq!(other.read(b"/d/\xff").await.expect("read"), b"ab\0c");
    assert_eq!(code(other.stat("/d/a").await), ErrorCode::ErrorNotFound);
    assert_eq!(code(fs.remove("/d").await), ErrorCode::ErrorNotEmpty);
    fs.remove(b"/d/\xff").await.expect("remove");
    fs.remove("/d/").await.expect("remove");
    fs.shutdown().await.expect("shutdown");
    assert!(other.list("/", None, 10).await.expect("list").entries.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dropped_handle_is_stored_and_released() {
    let (_cluster, client, fs) = start(2).await;
    let file = fs.create("/f").await.expect("create");
    let ino = InodeNo(file.stat().await.expect("stat").ino);
    file.write_at(0, b"kept").await.expect("write");
    assert!(client.is_open(ino));

    std::thread::spawn(move || drop(file)).join().expect("a drop outside the runtime");
    let released = async {
        while client.is_open(ino) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), released).await.expect("released");
    fs.sync().await.expect("sync");
    assert_eq!(fs.read("/f").await.expect("read"), b"kept");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn close_reports_a_write_back_error_and_releases() {
    // Without chunk daemons nothing can be stored.
    let (cluster, _, _) = start(0).await;
    let client = cluster.client_with(|config| config.operation_timeout = Some(Duration::from_secs(2))).await;
    let file = FileSystem::from_client(client.clone(), root()).create("/f").await.expect("create");
    let ino = InodeNo(file.stat().await.expect("stat").ino);
    file.write_at(0, b"lost").await.expect("buffered");
    assert!(file.close().await.expect_err("not stored").message.contains("/f"));
    assert!(!client.is_open(ino));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_list_each_name_once() {
    let (_cluster, _, fs) = start(0).await;
    let names: Vec<String> = (10..35).map(|number| number.to_string()).collect();
    for name in &names {
        fs.mkdir(format!("/{name}"), 0o755).await.expect("mkdir");
    }

    let mut found = Vec::new();
    let mut cursor = None;
    loop {
        let page = fs.list("/", cursor, 10).await.expect("list");
        assert!(page.entries.len() <= 10);
        assert!(page.entries.iter().all(|entry| entry.kind == Kind::Dir && entry.attr.is_some()));
        found.extend(page.entries.iter().map(|entry| String::from_utf8_lossy(&entry.name).into_owned()));
        cursor = page.next;
        if cursor.is_none() {
            break;
        }
    }

    found.sort();
    assert_eq!(found, names);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_paths_and_options_are_refused() {
    let (_cluster, client, fs) = start(0).await;
    fs.mkdir("/d", 0o755).await.expect("mkdir");
    touch(&fs, "/d/f", 0o644).await;
    for path in ["", "d", "/d/..", "/d/./f", "/d\0"] {
        assert_eq!(code(fs.stat(path).await), ErrorCode::ErrorInvalid, "{path:?}");
    }
    for path in [format!("/{}", "n".repeat(256)), "/n".repeat(2049)] {
        assert_eq!(code(fs.stat(path).await), ErrorCode::ErrorNameTooLong);
    }
    assert!(fs.stat("/d/none").await.expect_err("missing").message.contains("/d/none"));
    assert_eq!(code(fs.create("/none/f").await), ErrorCode::ErrorNotFound);
    assert_eq!(code(fs.stat("/d/f/x").await), ErrorCode::ErrorNotDir);
    assert_eq!(code(fs.list("/d/f", None, 1).await), ErrorCode::ErrorNotDir);
    assert_eq!(code(fs.remove("/d/f/").await), ErrorCode::ErrorNotDir);
    assert_eq!(code(fs.rename("/d/f", "/d/g/").await), ErrorCode::ErrorNotDir);
    assert_eq!(code(fs.create("/d/g/").await), ErrorCode::ErrorIsDir);
    assert_eq!(code(fs.read("/d").await), ErrorCode::ErrorIsDir);
    assert_eq!(code(fs.mkdir("/", 0o755).await), ErrorCode::ErrorExists);
    assert_eq!(code(fs.mkdir("/d", 0o755).await), ErrorCode::ErrorExists);
    assert_eq!(code(fs.remove("/").await), ErrorCode::ErrorInvalid);
    assert_eq!(code(fs.open("/d/f", creating()).await), ErrorCode::ErrorExists);
    assert_eq!(code(fs.open("/d/f", OpenOptions::new()).await), ErrorCode::ErrorInvalid);
    assert_eq!(code(fs.open("/d/f", reading().truncate(true)).await), ErrorCode::ErrorInvalid);

    let link = v1::Create { target: "d".into(), ..new(ROOT, "link", Kind::Symlink) };
    client.create(&root(), link).await.expect("symlink");
    assert_eq!(fs.stat("/link").await.expect("stat").kind(), Kind::Symlink);
    assert_eq!(code(fs.stat("/link/f").await), ErrorCode::ErrorNotDir);
    assert_eq!(code(fs.create("/link").await), ErrorCode::ErrorLoop);
    fs.remove("/link").await.expect("remove");
    fs.stat("/d/f").await.expect("the target stays");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permissions_hold_for_names_that_another_user_cached() {
    let (_cluster, client, fs) = start(0).await;
    for (dir, mode) in [("/private", 0o750), ("/search", 0o711), ("/names", 0o744), ("/public", 0o755)] {
        fs.mkdir(dir, mode).await.expect("mkdir");
        touch(&fs, format!("{dir}/f"), 0o644).await;
        fs.list(dir, None, 10).await.expect("fills the cache");
    }
    touch(&fs, "/public/secret", 0o622).await;
    let guest = fs.as_user(user(1000));
    let denied = ErrorCode::ErrorAccess;
    assert_eq!(code(guest.stat("/private/f").await), denied);
    assert_eq!(code(guest.stat("/private/none").await), denied);
    assert_eq!(code(guest.read("/private/f").await), denied);
    assert_eq!(code(guest.list("/search", None, 10).await), denied);
    guest.read("/search/f").await.expect("search permission is enough");
    let names = guest.list("/names", None, 10).await.expect("read permission is enough");
    assert_eq!(names.entries.iter().map(|entry| entry.attr).collect::<Vec<_>>(), [None]);
    fs.as_user(Cred { groups: vec![0], ..user(1000) }).stat("/private/f").await.expect("a group member");

    assert_eq!(code(guest.read("/public/secret").await), denied);
    assert_eq!(code(guest.create("/public/f").await), denied);
    assert_eq!(code(guest.create("/public/new").await), denied);
    assert_eq!(code(guest.mkdir("/public/new", 0o755).await), denied);
    assert_eq!(code(guest.rename("/public/f", "/public/new").await), denied);
    assert_eq!(code(guest.remove("/public/f").await), denied);
    let write_only = guest.open("/public/secret", OpenOptions::new().write(true)).await.expect("open");
    assert_eq!(code(write_only.read_at(0, 1).await), denied);
    let read_only = guest.open("/public/f", reading()).await.expect("open");
    assert_eq!(code(read_only.write_at(0, b"x").await), denied);

    // user::rwx, user:1000:---, group::r-x, mask::r-x, other::r-x
    let mut acl = 2_u32.to_le_bytes().to_vec();
    let any = u32::MAX;
    for (tag, bits, id) in [(1_u16, 7_u16, any), (2, 0, 1000), (4, 5, any), (16, 5, any), (32, 5, any)] {
        acl.extend(tag.to_le_bytes().into_iter().chain(bits.to_le_bytes()).chain(id.to_le_bytes()));
    }
    let public = InodeNo(fs.stat("/public").await.expect("stat").ino);
    client
        .setxattr(&root(), public, dfs_proto::posix::acl::ACCESS, &acl, false, false)
        .await
        .expect("an ACL");
    fs.as_user(user(1001)).stat("/public/f").await.expect("the ACL allows others");
    assert_eq!(code(guest.stat("/public/f").await), denied);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_squashed_root_has_no_privileges() {
    let cluster = Cluster::start(Shape { squash: true, ..Shape::default() }).await;
    let owner = FileSystem::from_client(cluster.client().await, user(1000));
    owner.mkdir("/private", 0o700).await.expect("mkdir");
    touch(&owner, "/private/f", 0o644).await;
    assert_eq!(owner.stat("/private/f").await.expect("stat").uid, 1000);
    assert_eq!(code(owner.as_user(root()).stat("/private/f").await), ErrorCode::ErrorAccess);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_mode_binds_the_owner_too() {
    let (_cluster, _, fs) = start(0).await;
    fs.mkdir("/tmp", 0o777).await.expect("mkdir");
    let owner = fs.as_user(user(1000));
    touch(&owner, "/tmp/read-only", 0o444).await;
    touch(&owner, "/tmp/write-only", 0o200).await;
    assert_eq!(code(owner.create("/tmp/read-only").await), ErrorCode::ErrorAccess);
    assert_eq!(code(owner.read("/tmp/write-only").await), ErrorCode::ErrorAccess);
    owner.read("/tmp/read-only").await.expect("readable");
    owner.create("/tmp/write-only").await.expect("writable");
    fs.read("/tmp/write-only").await.expect("root");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_is_bounded() {
    let (_cluster, client, fs) = start(0).await;
    touch(&fs, "/sparse", 0o644).await;
    let ino = fs.stat("/sparse").await.expect("stat").ino;
    client
        .setattr(&root(), v1::SetAttr { ino, size: Some(1 << 40), ..Default::default() })
        .await
        .expect("truncate");
    assert_eq!(code(fs.read("/sparse").await), ErrorCode::ErrorFileTooBig);
    let file = fs.open("/sparse", reading()).await.expect("open");
    assert_eq!(code(file.read_at(0, usize::MAX).await), ErrorCode::ErrorInvalid);
    assert_eq!(file.read_at(1 << 39, 2).await.expect("read"), [0, 0][..]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_removal_completes() {
    let (_cluster, _, fs) = start(0).await;
    fs.mkdir("/d", 0o755).await.expect("mkdir");
    drop(futures::FutureExt::now_or_never(fs.remove("/d")));
    let removed = async {
        while fs.stat("/d").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), removed).await.expect("removed");
    assert_eq!(code(fs.stat("/d").await), ErrorCode::ErrorNotFound);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_takeover_undoes_the_first() {
    let (_cluster, _, fs) = start(0).await;
    for (path, mode) in [("/new", 0o600), ("/open", 0o644), ("/private", 0o600)] {
        touch(&fs, path, mode).await;
    }

    let new = fs.inode("/new").await.expect("inode");
    for path in ["/open", "/private"] {
        let old = fs.inode(path).await.expect("inode");
        new.take_over_from(&old).await.expect("take over");
        assert_eq!(fs.stat("/new").await.expect("stat").mode, old.attr().mode);
    }
}
