//! Asynchronous metadata operations: the outcome acknowledged to a program is the one that the master
//! produces, and other clients never see a different one.

mod support;

use dfs_client::{Attr, Client, InodeNo, OpenFlags, Privileges, v1};
use dfs_proto::error::ErrorCode;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::collections::{BTreeMap, BTreeSet};
use std::task::Poll;
use std::time::Duration;
use support::{Cluster, ROOT, Shape, new, root, user};

fn ino(attr: &Attr) -> InodeNo {
    InodeNo(attr.ino)
}

/// A directory that this client may change without asking: its own.
async fn own_dir(client: &Client, name: &str) -> InodeNo {
    // The first change brings numbers for what is made next.
    for number in 0.. {
        let made = client.create(&root(), new(ROOT, &format!("{name}{number}"), v1::Kind::Dir)).await;
        let dir = ino(&made.expect("made").attr);
        if client.async_op_count() > 0 {
            return dir;
        }
    }
    unreachable!()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn asynchronous_results_match_what_the_masters_apply() {
    let cluster = Cluster::start(Shape { chunkds: 2, ..Shape::default() }).await;
    let client = cluster.client().await;
    let other = cluster.client().await;
    let top = own_dir(&client, "d").await;
    let mut random = SmallRng::seed_from_u64(7);

    // Where, under which name, what; directories are never moved.
    let mut dirs = vec![top];
    let mut names: BTreeMap<(InodeNo, String), (InodeNo, bool)> = BTreeMap::new();
    let mut xattrs: BTreeMap<(InodeNo, String), String> = BTreeMap::new();
    let cred = root();
    let mut refused = 0;
    let rounds = 1500;
    for round in 0..rounds {
        let dir = dirs[random.random_range(0..dirs.len())];
        let name = format!("n{}", random.random_range(0..12));
        let picked = names
            .iter()
            .nth(random.random_range(0..names.len().max(1)))
            .map(|(at, what)| (at.clone(), *what));
        match (random.random_range(0..12), picked) {
            (0..5, _) | (_, None) => {
                let kind = [v1::Kind::File, v1::Kind::Dir, v1::Kind::Symlink, v1::Kind::Fifo]
                    [random.random_range(0..4)];
                let target = if kind == v1::Kind::Symlink { "somewhere" } else { "" };
                let what =
                    v1::Create { target: target.into(), mode: 0o777, umask: 0o027, ..new(dir, &name, kind) };
                match client.create(&cred, what).await {
                    Ok(made) => {
                        if kind == v1::Kind::Dir {
                            dirs.push(ino(&made.attr));
                        }
                        assert!(
                            names.insert((dir, name), (ino(&made.attr), kind == v1::Kind::Dir)).is_none()
                        );
                    }
                    Err(error) => {
                        assert_eq!(error.code, ErrorCode::ErrorExists);
                        assert!(names.contains_key(&(dir, name)));
                        refused += 1;
                    }
                }
            }
            (5..7, Some(((from, old), (what, is_dir)))) => {
                let removed = if is_dir {
                    client.rmdir(&cred, from, old.as_bytes()).await
                } else {
                    client.unlink(&cred, from, old.as_bytes()).await
                };

                let full = is_dir && names.keys().any(|(dir, _)| *dir == what);
                assert_eq!(
                    removed.map_err(|error| error.code),
                    if full { Err(ErrorCode::ErrorNotEmpty) } else { Ok(()) }
                );
                if !full {
                    names.remove(&(from, old));
                    dirs.retain(|dir| *dir != what || !is_dir);
                }
            }
            (7..9, Some(((from, old), (what, false)))) => {
                let over = names.get(&(dir, name.clone())).copied();
                let renamed =
                    client.rename(&cred, from, old.as_bytes(), dir, name.as_bytes(), false, false).await;
                match over {
                    Some((_, true)) => {
                        let code = renamed.expect_err("a directory").code;
                        assert!(matches!(code, ErrorCode::ErrorIsDir | ErrorCode::ErrorNotEmpty), "{code:?}");
                    }
                    // Two names of one inode stay.
                    Some((same, false)) if same == what => renamed.expect("nothing to do"),
                    _ => {
                        renamed.expect("renamed");
                        names.remove(&(from, old));
                        names.insert((dir, name), (what, false));
                    }
                }
            }
            (9, Some((_, (what, false)))) if !names.contains_key(&(dir, name.clone())) => {
                client.link(&cred, what, dir, name.as_bytes()).await.expect("linked");
                names.insert((dir, name), (what, false));
            }
            (10, Some((_, (what, _)))) => {
                let xattr = format!("trusted.{}", round % 3);
                let value = round.to_string();
                let at = (what, xattr.clone());
                if random.random_bool(0.3) {
                    let removed = client.removexattr(&cred, what, xattr.as_bytes()).await;
                    let there = xattrs.remove(&at).map(drop);
                    assert_eq!(removed.map_err(|error| error.code), there.ok_or(ErrorCode::ErrorNoData));
                } else {
                    let only_new = random.random_bool(0.3);
                    let set =
                        client.setxattr(&cred, what, xattr.as_bytes(), value.as_bytes(), only_new, false);
                    let set = set.await.map_err(|error| error.code);
                    let taken = only_new && xattrs.contains_key(&at);
                    assert_eq!(set, if taken { Err(ErrorCode::ErrorExists) } else { Ok(()) });
                    if !taken {
                        xattrs.insert(at, value);
                    }
                }
            }
            (_, Some((_, (what, _)))) => {
                let now = round % 2 == 0;
                let time = (!now).then_some(v1::Timestamp { seconds: round, nanos: 5 });
                let change =
                    v1::SetAttr { ino: what.get(), mtime: time, mtime_now: now, ..v1::SetAttr::default() };
                client.setattr(&cred, change).await.expect("set");
            }
        }

        // Now and then another client reads, and holds leases from then on. After a while this client gets
        // its own back.
        if round % 200 == 199 {
            same_for_both(&client, &other, &dirs, &names, &xattrs).await;
            tokio::time::sleep(Duration::from_millis(110)).await;
        }
    }

    same_for_both(&client, &other, &dirs, &names, &xattrs).await;
    let early = client.async_op_count();
    assert!(
        refused > 0 && early > u64::try_from(rounds).expect("positive") / 3,
        "{refused} refused, {early} asynchronous"
    );

    client.shutdown().await.expect("clean end");
    other.shutdown().await.expect("clean end");
}

/// Every attribute and every name, as both see them, and every extended attribute, as the other one does.
async fn same_for_both(
    client: &Client,
    other: &Client,
    dirs: &[InodeNo],
    names: &BTreeMap<(InodeNo, String), (InodeNo, bool)>,
    xattrs: &BTreeMap<(InodeNo, String), String>,
) {
    for what in names.values().map(|(ino, _)| *ino) {
        let of_it = xattrs.range((what, String::new())..).take_while(|((ino, _), _)| *ino == what);
        let listed = other.listxattr(&root(), what).await.expect("listed");
        assert_eq!(listed, of_it.clone().map(|((_, xattr), _)| xattr.clone()).collect::<Vec<_>>());
        for ((_, xattr), value) in of_it {
            assert_eq!(other.getxattr(&root(), what, xattr.as_bytes()).await.expect("set"), value.as_str());
        }
    }

    for dir in dirs {
        let mut listed: Vec<(String, u64)> = Vec::new();
        let page = other.read_dir(&root(), *dir, 0, 1000, false).await.expect("a page");
        listed.extend(
            page.entries.iter().map(|entry| (String::from_utf8_lossy(&entry.name).into_owned(), entry.ino)),
        );
        listed.sort();

        let expected: Vec<(String, u64)> = names
            .iter()
            .filter(|((of, _), _)| of == dir)
            .map(|((_, name), (ino, _))| (name.clone(), ino.get()))
            .collect();

        let mut expected = expected;
        expected.sort();
        assert_eq!(listed, expected, "in {dir}");
    }

    for what in dirs.iter().copied().chain(names.values().map(|(ino, _)| *ino)) {
        let ours = client.getattr(what).await.expect("ours");
        let theirs = other.getattr(what).await.expect("theirs");
        // Access times go to the master later.
        assert_eq!(ours, Attr { atime: ours.atime, ..theirs });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_is_not_made_yet_is_written_closed_read_and_removed() {
    let cluster = Cluster::start(Shape { chunkds: 2, ..Shape::default() }).await;
    let client = cluster.client().await;
    let other = cluster.client().await;
    let dir = own_dir(&client, "d").await;
    let flags = OpenFlags { read: true, write: true, ..OpenFlags::default() };
    let before = client.async_op_count();

    for number in 0..200 {
        let name = format!("f{number}");
        let (made, file) =
            client.create_open(&root(), new(dir, &name, v1::Kind::File), flags).await.expect("made");
        client.write(&file, 0, name.as_bytes(), &Privileges::Keep).await.expect("written");
        client.close(&file).await.expect("closed");
        client.release(file).await.expect("released");

        if number % 3 == 0 {
            client.unlink(&root(), dir, name.as_bytes()).await.expect("removed");
        } else if number % 3 == 1 {
            client
                .rename(&root(), dir, name.as_bytes(), dir, format!("g{number}").as_bytes(), false, false)
                .await
                .expect("renamed");
        } else {
            assert_eq!(client.getattr(ino(&made.attr)).await.expect("there").size, name.len() as u64);
        }
    }

    assert!(client.async_op_count() >= before + 200, "{} asynchronous", client.async_op_count() - before);
    for number in 0..200 {
        let name = if number % 3 == 1 { format!("g{number}") } else { format!("f{number}") };
        let found = other.lookup(&root(), dir, name.as_bytes()).await;
        if number % 3 == 0 {
            assert_eq!(found.expect_err("removed").code, ErrorCode::ErrorNotFound);
            continue;
        }
        let read = OpenFlags { read: true, ..OpenFlags::default() };
        let file = other.open(&root(), ino(&found.expect("there")), read).await.expect("opened");
        assert_eq!(other.read(&file, 0, 100).await.expect("read"), format!("f{number}"));
        other.release(file).await.expect("released");
    }
}

/// A directory of files f0, f1 and so on, made by a client that is gone.
async fn left_behind(cluster: &Cluster, files: u32) -> InodeNo {
    let maker = cluster.client().await;
    let dir = own_dir(&maker, "d").await;
    for number in 0..files {
        maker.create(&root(), new(dir, &format!("f{number}"), v1::Kind::File)).await.expect("made");
    }
    maker.shutdown().await.expect("clean end");
    dir
}

/// Its names are known after a listing, and what has them is leased a page at a time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_rename_of_an_existing_file_waits_for_the_master() {
    let cluster = Cluster::start(Shape::default()).await;
    let dir = left_behind(&cluster, 2500).await;
    let cred = root();
    let client = cluster.client().await;
    for number in 0..500 {
        let old = format!("f{number}");
        let new = format!("r{number}");
        // As the kernel does.
        client.lookup(&cred, dir, new.as_bytes()).await.expect_err("free");
        let renamed = client.rename(&cred, dir, old.as_bytes(), dir, new.as_bytes(), false, false);
        renamed.await.expect("renamed");
    }

    assert_eq!(client.async_op_count(), 0, "another client could claim the same files");
    client.shutdown().await.expect("clean end");
}

/// As dpkg does, which opens what it has unpacked once more to sync it, and then gives it its name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_reopened_for_writing_is_renamed_without_a_query() {
    const FILES: u64 = 200;

    let cluster = Cluster::start(Shape::default()).await;
    let client = cluster.client().await;
    let cred = root();
    let dir = own_dir(&client, "d").await;
    let write = OpenFlags { write: true, ..OpenFlags::default() };

    let mut early = 0;
    for number in 0..FILES {
        let old = format!("t{number}");
        let name = format!("f{number}");
        let made = client.create(&cred, new(dir, &old, v1::Kind::File)).await.expect("made");
        let file = client.open(&cred, ino(&made.attr), write).await.expect("opened");
        client.release(file).await.expect("closed");

        let before = client.async_op_count();
        // As the kernel does.
        client.lookup(&cred, dir, name.as_bytes()).await.expect_err("free");

        let renamed = client.rename(&cred, dir, old.as_bytes(), dir, name.as_bytes(), false, false);
        renamed.await.expect("renamed");
        early += client.async_op_count() - before;
    }

    assert!(early > FILES * 3 / 4, "{early} of {FILES} asynchronous");
    client.sync().await.expect("synced");
    // A client that lists the directory needs no query for each file. Its first response may carry no leases.
    let mut known: u64 = 0;
    for _ in 0..5 {
        let other = cluster.client().await;
        let page = other.read_dir(&cred, dir, 0, 1000, true).await.expect("listed");
        assert_eq!(page.entries.len() as u64, FILES);
        let is_known = |entry: &&v1::DirEntry| other.cached_attr(InodeNo(entry.ino)).is_some();
        known = known.max(page.entries.iter().filter(is_known).count() as u64);
        other.shutdown().await.expect("clean end");
    }

    assert!(known > FILES * 3 / 4, "{known} of {FILES} known");
    client.shutdown().await.expect("clean end");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_the_masters_moved_is_read_without_a_callback_to_its_creator() {
    let cluster = Cluster::start(Shape::default()).await;
    let client = cluster.client().await;
    let cred = root();
    let dir = own_dir(&client, "d").await;
    let elsewhere = own_dir(&client, "e").await;
    let made = client.create(&cred, new(dir, "t", v1::Kind::File)).await.expect("made");

    // For this the master is always asked.
    client.rename_with_whiteout(&cred, dir, b"t", elsewhere, b"f", false).await.expect("renamed");
    let other = cluster.client().await;
    let known = async {
        // The first answers may come without leases.
        while other.cached_attr(ino(&made.attr)).is_none() {
            other.lookup(&cred, elsewhere, b"f").await.expect("there");
        }
    };
    tokio::time::timeout(Duration::from_secs(20), known).await.expect("it is leased to whoever looks");
    other.shutdown().await.expect("clean end");
    client.shutdown().await.expect("clean end");
}

/// As `chown -R` and `restorecon -R` do it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attributes_of_existing_files_are_set_without_a_query_for_each() {
    let cluster = Cluster::start(Shape::default()).await;
    let dir = left_behind(&cluster, 600).await;
    let cred = root();
    let client = cluster.client().await;
    let other = cluster.client().await;

    // The first response carries no lease: the leader must log a lease hint for the session first.
    while client.cached_attr(dir).is_none() {
        client.getattr(dir).await.expect("there");
    }

    let page = client.read_dir(&cred, dir, 0, 1000, true).await.expect("listed");
    assert_eq!(page.entries.len(), 600);
    for entry in &page.entries {
        let change = v1::SetAttr { ino: entry.ino, uid: Some(5), ..v1::SetAttr::default() };
        assert_eq!(client.setattr(&cred, change).await.expect("set").uid, 5);
        let xattr = client.setxattr(&cred, InodeNo(entry.ino), b"security.selinux", b"a label", false, false);
        xattr.await.expect("set");
    }

    let early = client.async_op_count();
    assert!(early > 1000, "{early} of 1200 asynchronous");
    for entry in page.entries.iter().rev() {
        assert_eq!(other.getattr(InodeNo(entry.ino)).await.expect("there").uid, 5);
        let xattr = other.getxattr(&cred, InodeNo(entry.ino), b"security.selinux").await;
        assert_eq!(xattr.expect("set"), "a label");
    }
    client.shutdown().await.expect("clean end");
}

/// As `cp -p` does it. On a second thread, write-back could commit a file between its write and its change of
/// mode, which then needs a request of its own.
#[tokio::test]
async fn an_acl_equivalent_to_a_mode_is_set_without_a_query() {
    const ACCESS: &[u8] = b"system.posix_acl_access";

    let cluster = Cluster::start(Shape { chunkds: 2, ..Shape::default() }).await;
    let client = cluster.client().await;
    let other = cluster.client().await;
    let dir = own_dir(&client, "d").await;
    let cred = root();
    let flags = OpenFlags { write: true, ..OpenFlags::default() };

    // Version 2; tag, rights and id of the owner, the group and others.
    let acl = |tags: &[(u16, u16, u32)]| {
        let mut value = 2_u32.to_le_bytes().to_vec();
        for (tag, rights, id) in tags {
            value.extend([tag.to_le_bytes(), rights.to_le_bytes()].concat());
            value.extend(id.to_le_bytes());
        }
        value
    };

    let plain = acl(&[(1, 6, u32::MAX), (4, 4, u32::MAX), (32, 0, u32::MAX)]);
    let named = acl(&[(1, 6, u32::MAX), (2, 7, 5), (4, 4, u32::MAX), (16, 5, u32::MAX), (32, 0, u32::MAX)]);
    let copy = async |name: &str| {
        let (made, file) =
            client.create_open(&cred, new(dir, name, v1::Kind::File), flags).await.expect("made");
        client.write(&file, 0, b"bytes", &Privileges::Keep).await.expect("written");
        client.setxattr(&cred, ino(&made.attr), ACCESS, &plain, false, false).await.expect("set");
        client.close(&file).await.expect("closed");
        client.release(file).await.expect("released");
        ino(&made.attr)
    };

    let first = copy("first").await;
    let requests = client.requests();
    for number in 0..100 {
        let copied = copy(&number.to_string()).await;
        assert_eq!(client.getattr(copied).await.expect("there").mode, 0o640);
        client.removexattr(&cred, copied, ACCESS).await.expect("it has none");
    }

    let requests = client.requests() - requests;
    assert!(requests < 250, "{requests} requests: more than a create and a commit for each");
    for (value, has_acl) in [(&named, true), (&plain, false)] {
        client.setxattr(&cred, first, ACCESS, value, false, false).await.expect("set");
        let attr = other.getattr(first).await.expect("there");
        assert_eq!((attr.has_acl, attr.mode), (has_acl, if has_acl { 0o650 } else { 0o640 }));
    }

    let refused = client.setxattr(&user(7), first, ACCESS, &plain, false, false).await;
    assert_eq!(refused.expect_err("another one's").code, ErrorCode::ErrorNotPermitted);
    client.shutdown().await.expect("clean end");
}

/// As git stores its objects, and editors and package managers their files.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_written_file_is_linked_and_renamed_at_once_and_its_name_never_precedes_its_data() {
    let cluster = Cluster::start(Shape { chunkds: 2, ..Shape::default() }).await;
    let client = cluster.client().await;
    let other = cluster.client().await;
    let dir = own_dir(&client, "d").await;
    let cred = root();
    let read = OpenFlags { read: true, ..OpenFlags::default() };
    let flags = OpenFlags { write: true, ..read };
    // The first files wait, because the client does not know the free space yet.
    let store = async |from: usize, to: usize, releases: bool| {
        let mut unreleased = Vec::new();
        for number in from..to {
            let temporary = format!("t{number}");
            let name = format!("o{number}");
            let (made, file) =
                client.create_open(&cred, new(dir, &temporary, v1::Kind::File), flags).await.expect("made");
            client.write(&file, 0, name.as_bytes(), &Privileges::Keep).await.expect("written");
            client.close(&file).await.expect("closed");

            if releases {
                client.release(file).await.expect("released");
            } else {
                unreleased.push(file);
            }

            let linked = number % 2 == 0;
            if linked {
                let attr = client.link(&cred, ino(&made.attr), dir, name.as_bytes()).await.expect("linked");
                assert_eq!((attr.nlink, attr.size), (2, name.len() as u64));
                client.unlink(&cred, dir, temporary.as_bytes()).await.expect("removed");
            } else {
                let old = temporary.as_bytes();
                let new = name.as_bytes();
                client.rename(&cred, dir, old, dir, new, false, false).await.expect("renamed");
            }

            let of = ino(&made.attr);
            client.setxattr(&cred, of, b"trusted.of", name.as_bytes(), true, false).await.expect("set");
            let attr = client.getattr(ino(&made.attr)).await.expect("there");
            assert_eq!((attr.nlink, attr.size), (1, name.len() as u64));
        }

        unreleased
    };
    store(0, 20, true).await;

    // A release is sent when a timer finds its file stored, so it would make the count depend on the time.
    let requests = client.requests();
    let unreleased = store(20, 320, false).await;
    let asked = client.requests() - requests;
    assert!(asked < 1500, "{asked} requests: more than the changes and the commits");
    for file in unreleased {
        client.release(file).await.expect("released");
    }

    let early = client.async_op_count();
    store(320, 620, true).await;
    // Made and linked and removed, or made and renamed, and each has an attribute: 1,050. When a busy machine
    // keeps the master silent for a moment, it is waited for.
    let early = client.async_op_count() - early;
    assert!(early > 850, "{early} asynchronous");
    client.sync().await.expect("synced");
    for number in (0..620).rev() {
        let name = format!("o{number}");
        let found = other.lookup(&cred, dir, name.as_bytes()).await.expect("there");
        let file = other.open(&cred, ino(&found), read).await.expect("opened");
        assert_eq!(other.read(&file, 0, 100).await.expect("read"), name);
        for client in [&client, &other] {
            assert_eq!(client.getxattr(&cred, ino(&found), b"trusted.of").await.expect("set"), name);
        }

        other.release(file).await.expect("released");
        let ours = client.getattr(ino(&found)).await.expect("ours");
        let theirs = other.getattr(ino(&found)).await.expect("theirs");
        assert_eq!(ours, Attr { atime: ours.atime, ..theirs });
    }
    client.shutdown().await.expect("clean end");
    other.shutdown().await.expect("clean end");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permissions_are_enforced_and_a_sync_waits_for_durability() {
    let cluster = Cluster::start(Shape::default()).await;
    let client = cluster.client().await;
    let dir = own_dir(&client, "d").await;
    let before = client.async_op_count();
    for name in [&b"."[..], b"..", b"a/b", b""] {
        let what = v1::Create { name: name.to_vec().into(), ..new(dir, "x", v1::Kind::Dir) };
        client.create(&root(), what).await.expect_err("no name");
    }

    let denied = client.create(&user(5), new(dir, "x", v1::Kind::File)).await.expect_err("denied");
    assert_eq!(denied.code, ErrorCode::ErrorAccess);
    assert_eq!(client.async_op_count(), before);

    let careful = cluster.client_with(|config| config.sync_names = true).await;
    for number in 0..5 {
        careful.create(&root(), new(ROOT, &format!("c{number}"), v1::Kind::Dir)).await.expect("made");
    }
    assert_eq!(careful.async_op_count(), 0);
}

/// Among many changes one of a kind that always waits would not be missed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_kind_of_change_waits_for_the_masters() {
    const KINDS: usize = 10;

    let cluster = Cluster::start(Shape::default()).await;
    let client = cluster.client().await;
    let dir = own_dir(&client, "d").await;
    let cred = root();

    let mut early = BTreeSet::new();
    // When a busy machine keeps the master silent for a moment, it is waited for.
    for round in 0..100 {
        let mut last_count = client.async_op_count();
        let mut did = |kind: &'static str| {
            let now = client.async_op_count();
            if now > last_count {
                early.insert(kind);
            }
            last_count = now;
        };

        let [file, moved, other, sub, link] = ["f", "m", "o", "s", "l"].map(|name| format!("{name}{round}"));
        let made = client.create(&cred, new(dir, &file, v1::Kind::File)).await.expect("made");
        did("create");

        let of = ino(&made.attr);
        client.setxattr(&cred, of, b"trusted.a", b"1", false, false).await.expect("set");
        did("setxattr");
        client.removexattr(&cred, of, b"trusted.a").await.expect("removed");
        did("removexattr");

        let change = v1::SetAttr { ino: of.get(), uid: Some(5), ..v1::SetAttr::default() };
        client.setattr(&cred, change).await.expect("set");
        did("setattr");
        client.link(&cred, of, dir, other.as_bytes()).await.expect("linked");
        did("link");
        client.unlink(&cred, dir, other.as_bytes()).await.expect("removed");
        did("unlink");

        let old = file.as_bytes();
        let name = moved.as_bytes();
        client.rename(&cred, dir, old, dir, name, false, false).await.expect("renamed");
        did("rename");
        client.create(&cred, new(dir, &sub, v1::Kind::Dir)).await.expect("made");
        did("mkdir");
        client.rmdir(&cred, dir, sub.as_bytes()).await.expect("removed");
        did("rmdir");

        let what = v1::Create { target: "somewhere".into(), ..new(dir, &link, v1::Kind::Symlink) };
        client.create(&cred, what).await.expect("made");
        did("symlink");
        if early.len() == KINDS {
            return;
        }
    }

    panic!("only these were asynchronous: {early:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_sync_sends_nothing_but_the_mutations() {
    const CHANGES: u64 = 10;

    let cluster = Cluster::start(Shape::default()).await;
    let client = cluster.client().await;
    let dir = own_dir(&client, "d").await;
    let mut asked = Vec::new();

    // Now and then the client asks for numbers of inodes meanwhile, or for names.
    for round in 0..20 {
        let before = client.requests();
        for number in 0..CHANGES {
            let what = new(dir, &format!("{round}-{number}"), v1::Kind::Dir);
            client.create(&root(), what).await.expect("made");
        }
        client.fsync(dir).await.expect("synced");
        let synced = client.requests();
        client.fsync(dir).await.expect("synced");
        asked.push((synced - before, client.requests() - synced));
    }

    assert!(asked.contains(&(CHANGES, 0)), "requests for {CHANGES} changes, and for none: {asked:?}");
}

/// Retries an operation until the client has had a recent frame from the master.
async fn at_once<T>(client: &Client, act: impl Fn() -> Option<T>) -> T {
    loop {
        if let Some(done) = act() {
            return done;
        }
        client.statfs().await.expect("answered");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_need_not_wait_is_done_at_once_and_nothing_else() {
    let cluster = Cluster::start(Shape::default()).await;
    let client = cluster.client().await;
    let other = cluster.client().await;
    let cred = root();
    let dir = own_dir(&client, "d").await;
    let [kept, gone, denied] = ["kept", "gone", "denied"].map(|name| new(dir, name, v1::Kind::Dir));
    let made = at_once(&client, || client.create_at_once(&cred, &kept)).await;

    at_once(&client, || client.create_at_once(&cred, &gone)).await;
    at_once(&client, || client.remove_at_once(&cred, dir, b"gone", true)).await;
    assert!(client.create_at_once(&cred, &kept).is_none(), "it is there");
    assert!(client.remove_at_once(&cred, dir, b"kept", false).is_none(), "a directory");
    assert!(client.remove_at_once(&cred, dir, b"gone", true).is_none(), "it is not there");
    assert!(client.create_at_once(&user(5), &denied).is_none());

    // Others come to a directory by its name, and wait for it then. This one knows its number.
    client.sync().await.expect("the masters have made it");
    assert_eq!(other.lookup(&cred, dir, b"kept").await.map(|attr| attr.ino), Ok(made.ino));
    for name in [&b"gone"[..], b"denied"] {
        other.lookup(&cred, dir, name).await.expect_err("not there");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_is_open_without_the_master_s_knowledge_lives_on_when_others_remove_it() {
    let cluster = Cluster::start(Shape { chunkds: 2, ..Shape::default() }).await;
    let client = cluster.client().await;
    let other = cluster.client().await;
    let cred = root();
    let read = OpenFlags { read: true, ..OpenFlags::default() };

    for (name, remover) in [("theirs", &other), ("ours", &client)] {
        let what = new(ROOT, name, v1::Kind::File);
        let flags = OpenFlags { write: true, ..read };
        let (made, file) = client.create_open(&cred, what, flags).await.expect("made");
        client.write(&file, 0, b"here", &Privileges::Keep).await.expect("written");
        client.fsync(file.ino).await.expect("synced");
        client.release(file).await.expect("closed");

        // The first open may ask for what the second one knows, and so may one before which the master was
        // silent for a moment.
        let unasked = async {
            loop {
                let before = client.requests();
                let file = client.open(&cred, ino(&made.attr), read).await.expect("open");
                if client.requests() == before {
                    return file;
                }
                assert_eq!(&client.read(&file, 0, 9).await.expect("read")[..], b"here");
                client.release(file).await.expect("closed");
            }
        };

        let file = tokio::time::timeout(Duration::from_secs(20), unasked).await.expect("nobody is asked");
        remover.unlink(&cred, ROOT, name.as_bytes()).await.expect("removed");
        // Orphans that no client has open are freed at once.
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert_eq!(&client.read(&file, 0, 9).await.expect("read")[..], b"here");

        let attr = client.getattr(ino(&made.attr)).await.expect("still there");
        assert_eq!(attr.nlink, 0);
        client.release(file).await.expect("closed");
    }
}

/// Models a user who builds a program, starts it in the background and removes it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_unlinked_during_an_open_is_intact_for_the_opener() {
    let cluster = Cluster::start(Shape { chunkds: 2, ..Shape::default() }).await;
    let client = cluster.client().await;
    let dir = own_dir(&client, "d").await;
    let cred = root();
    let flags = OpenFlags { read: true, write: true, ..OpenFlags::default() };
    let mut opened = 0;
    let mut asked = 0;

    for number in 0..100 {
        let name = format!("f{number}");
        let program = v1::Create { mode: 0o755, ..new(dir, &name, v1::Kind::File) };
        let (made, file) = client.create_open(&cred, program, flags).await.expect("made");
        client.write(&file, 0, name.as_bytes(), &Privileges::Keep).await.expect("written");
        client.close(&file).await.expect("closed");
        client.release(file).await.expect("released");

        // When this is answered, the master has made it.
        client.getxattr(&cred, ino(&made.attr), b"user.none").await.expect_err("there is none");
        // Every other open asks to execute the file too, which only the master decides.
        let flags = OpenFlags { exec: number % 2 == 0, ..flags };
        let mut opening = std::pin::pin!(client.open(&cred, ino(&made.attr), flags));
        let begun = futures::poll!(opening.as_mut());
        client.unlink(&cred, dir, name.as_bytes()).await.expect("removed");

        let file = match begun {
            Poll::Ready(file) => file,
            Poll::Pending => {
                asked += 1;
                opening.await
            }
        };

        // Else the name was gone first.
        if let Ok(file) = file {
            assert_eq!(client.read(&file, 0, 100).await.expect("read"), name);
            client.release(file).await.expect("closed");
            opened += 1;
        }
    }

    assert!(opened > 0 && asked > 0, "{opened} opened, the master asked for {asked}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_that_may_claim_one_of_the_clients_own_files_waits_for_the_master() {
    let cluster = Cluster::start(Shape::default()).await;
    let client = cluster.client().await;
    let queue = own_dir(&client, "queue").await;
    let taken = own_dir(&client, "taken").await;
    let is_early = async |old: &str, to, new: &str| {
        client.lookup(&root(), to, new.as_bytes()).await.expect_err("free");
        let before = client.async_op_count();
        client
            .rename(&root(), queue, old.as_bytes(), to, new.as_bytes(), false, false)
            .await
            .expect("renamed");
        client.async_op_count() > before
    };

    let mut published_early = false;
    for number in 0..20 {
        for name in ["draft", "ready"] {
            client.create(&root(), new(queue, name, v1::Kind::File)).await.expect("made");
        }
        published_early |= is_early("draft", queue, "job").await;
        assert!(!is_early("job", queue, &number.to_string()).await);
        assert!(!is_early("ready", taken, &number.to_string()).await);
    }
    assert!(published_early);
}
