//! Quotas: of users and groups, on xattrs and open orphans, and during a recount.

mod copies;
mod holes;
mod links;

use super::*;
use crate::keys::tag;
use crate::usage::{charges, recount};
use dfs_proto::quota::Account;
use dfs_proto::v1::tree_change::Op as Change;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::tree_step::Op as Step;
use proptest::prelude::*;

const OVER: ErrorCode = ErrorCode::ErrorQuota;

fn step(w: &World, step: Step) -> FsResult<()> {
    w.system(system::Op::TreeStep(v1::TreeStep { op: Some(step) })).map(drop)
}

/// Makes one step of a recount. False: none was needed.
fn count(w: &World) -> bool {
    let is_pending = recount::is_pending(&w.kv, &cluster_row(&w.kv).unwrap().unwrap()).unwrap();
    step(w, Step::CountUsage(v1::CountUsage::default())).unwrap();
    is_pending
}

fn counted_world() -> World {
    let w = World::new();
    while count(&w) {}
    w
}

fn begin_recount(w: &World) {
    let mended = cluster_row(&w.kv).unwrap().unwrap().mended;
    let faults = vec![v1::Fault { what: Some(v1::fault::What::Row(vec![tag::DIRECTORY].into())) }];
    w.system(system::Op::Mend(v1::Mend { mended, faults })).unwrap();
}

fn limit(w: &World, dir: u64, account: Account, bytes: Option<u64>) -> FsResult<()> {
    let mut op = Change::SetQuota(v1::Quota { bytes, files: None }).on(InodeNo(dir));
    if let mutation::Op::Tree(change) = &mut op {
        change.account = account.number();
    }
    w.mutate(&root(), op).map(drop)
}

fn mkdir(w: &World, parent: u64, name: &str) -> u64 {
    w.create(&root(), v1::Create { umask: 0, ..new(parent, name, Kind::Dir, 0o777) }).unwrap().ino
}

fn truncate(w: &World, ino: u64, size: u64) -> FsResult<Attr> {
    w.set_attr(&root(), v1::SetAttr { ino, size: Some(size), ..Default::default() })
}

/// Leaves no hole.
fn resize(w: &World, ino: u64, size: u64) -> FsResult<Attr> {
    if size <= w.attr(ino)?.size {
        return truncate(w, ino, size);
    }
    let op = v1::Fallocate { ino, length: size, ..Default::default() };
    w.mutate(&root(), mutation::Op::Fallocate(op)).map(attr_of)
}

fn write(w: &World, ino: u64, offset: u64, length: u64) -> FsResult<Attr> {
    w.commit(ino, vec![w.writer().slice(offset, length)])
}

fn written(w: &World, dir: u64, name: &str, length: u64) -> u64 {
    write(w, w.make(&root(), dir, name, Kind::File, 0o666).unwrap().ino, 0, length).unwrap().ino
}

/// The bytes that the quota of all files in a directory counts.
fn used(w: &World, dir: u64) -> u64 {
    crate::usage::limit(&w.kv, InodeNo(dir), Account::All).unwrap().unwrap().usage.bytes
}

fn chown(w: &World, ino: u64, uid: u32, gid: u32) -> FsResult<Attr> {
    w.set_attr(&root(), v1::SetAttr { ino, uid: Some(uid), gid: Some(gid), ..Default::default() })
}

fn sized(w: &World, uid: u32, dir: u64, name: &str, size: u64) -> u64 {
    resize(w, w.make(&user(uid), dir, name, Kind::File, 0o666).unwrap().ino, size).unwrap().ino
}

fn tmpfile(w: &World, dir: u64) -> FsResult<Attr> {
    w.create(&root(), v1::Create { anonymous: true, ..new(dir, "", Kind::File, 0o600) })
}

fn remove_open(w: &World, parent: u64, name: &str) -> FsResult<()> {
    let victim = w.lookup(&root(), parent, name)?;
    let mut op = v1::Unlink { parent, name: name.to_owned().into(), ..Default::default() };
    op.directory |= victim.kind() == Kind::Dir;
    let command = w.command(&root(), mutation::Op::Unlink(op));
    body(w.run(v1::Command { open_inodes: vec![victim.ino], ..command })).map(drop)
}

/// The account and the counted bytes of each entry, over all pages.
fn report(w: &World, ino: u64, topic: Topic) -> Vec<(Account, u64)> {
    let accounts = Some(v1::AccountRange { first: 0, last: Account::User(u32::MAX).number() });
    let mut query = v1::TreeQuery { ino, topic: topic.into(), accounts, ..Default::default() };
    let mut entries = Vec::new();
    loop {
        let answer = w.ask(&root(), v1::query::Op::Tree(query.clone())).unwrap();
        let answer::Body::Quotas(page) = answer else { panic!("{answer:?}") };
        entries.extend(
            page.usages.iter().map(|one| (Account::from_number(one.account).unwrap(), one.counted_bytes)),
        );
        if page.next.is_empty() {
            return entries;
        }
        query.cursor = page.next;
    }
}

#[test]
fn an_owners_quota_limits_growth_chown_links_and_moved_trees() {
    for account in [Account::User(7), Account::Group(7)] {
        let w = counted_world();
        let [home, outside] = ["home", "outside"].map(|name| mkdir(&w, ROOT, name));
        let theirs = sized(&w, 8, home, "theirs", 500);
        let mine = sized(&w, 7, home, "mine", 60);
        let more = sized(&w, 7, outside, "more", 60);
        limit(&w, home, account, Some(100)).unwrap();

        assert_eq!(code(resize(&w, mine, 101)), OVER);
        assert_eq!(code(chown(&w, theirs, 7, 7)), OVER);
        assert_eq!(code(w.link(&root(), more, home, "link")), OVER);
        assert_eq!(code(w.rename(&root(), (ROOT, "outside"), (home, "inside"), "")), OVER);

        chown(&w, mine, 8, 8).unwrap();
        w.rename(&root(), (ROOT, "outside"), (home, "inside"), "").unwrap();
        assert_eq!(report(&w, ROOT, Topic::Quotas), [(account, 60)]);
        w.check();
    }
}

#[test]
fn the_default_quota_applies_to_each_user_without_another() {
    let w = counted_world();
    let home = mkdir(&w, ROOT, "home");
    let files = [7, 8, 9].map(|uid| sized(&w, uid, home, &uid.to_string(), 60));
    limit(&w, home, Account::EachUser, Some(100)).unwrap();
    limit(&w, home, Account::User(9), Some(200)).unwrap();

    assert_eq!(files.map(|file| resize(&w, file, 100).is_ok()), [true; 3]);
    assert_eq!(files.map(|file| resize(&w, file, 101).is_ok()), [false, false, true]);
    assert_eq!(report(&w, ROOT, Topic::Quotas), [(Account::User(9), 101), (Account::EachUser, 0)]);

    limit(&w, home, Account::User(9), None).unwrap();
    assert_eq!(code(resize(&w, files[2], 102)), OVER);
    limit(&w, home, Account::EachUser, None).unwrap();
    resize(&w, files[0], 1000).unwrap();
    w.check();
}

#[test]
fn a_refusal_names_the_quota_but_no_path_outside_the_callers_root() {
    let w = counted_world();
    let [homes, other] = ["homes", "other"].map(|name| mkdir(&w, ROOT, name));
    let home = mkdir(&w, homes, "ann\n");
    let ino = sized(&w, 7, home, "file", 60);
    w.link(&root(), ino, other, "link").unwrap();

    for (dir, account, top, expected) in [
        (home, Account::All, ROOT, "the quota of 2 KiB on /homes/ann\\n has 1.9 KiB left"),
        (home, Account::User(7), home, "user 7's quota of 2 KiB on / has 1.9 KiB left"),
        (
            homes,
            Account::EachUser,
            home,
            "user 7's default quota of 2 KiB on a directory above / has 1.9 KiB left",
        ),
        (
            other,
            Account::Group(7),
            home,
            "group 7's quota of 2 KiB on a directory outside / has 1.9 KiB left",
        ),
    ] {
        limit(&w, dir, account, Some(2048)).unwrap();
        let op = mutation::Op::Fallocate(v1::Fallocate { ino, length: 3000, ..Default::default() });
        let scope = Some(v1::Scope { root: top, user: None });
        assert_eq!(
            body(w.run(v1::Command { scope, ..w.command(&root(), op) })).unwrap_err().message,
            expected
        );
        limit(&w, dir, account, None).unwrap();
    }
}

#[test]
fn the_refusal_of_a_staged_clone_says_what_is_left_for_it() {
    let w = counted_world();
    let home = mkdir(&w, ROOT, "home");
    let source = written(&w, ROOT, "source", 200);
    written(&w, home, "kept", 55);
    limit(&w, home, Account::All, Some(100)).unwrap();

    let stage = |length| {
        let to = tmpfile(&w, home).unwrap().ino;
        let copy = v1::CopyRange { from: source, to, length, ..Default::default() };
        w.mutate(&root(), mutation::Op::CopyRange(copy)).map(|_| to)
    };
    let left = "the quota of 100 bytes on /home has 45 bytes left";

    let staged = stage(70).unwrap();
    assert_eq!(w.link(&root(), staged, home, "restored").unwrap_err().message, left);
    assert_eq!(stage(46).unwrap_err().message, left);
    assert_eq!(
        stage(45).unwrap_err().message,
        format!("{left}, not counting 70 bytes in open files without a name")
    );
    assert_eq!(write(&w, staged, 70, 1).unwrap_err().message, left.replace("45", "0"));
}

#[test]
fn many_owners_are_reported_in_pages_and_bound_a_move() {
    let w = counted_world();
    let [home, other] = ["home", "other"].map(|name| mkdir(&w, ROOT, name));
    for uid in (1..=40).rev() {
        sized(&w, uid, home, &uid.to_string(), uid.into());
        limit(&w, home, Account::User(uid), Some(100)).unwrap();
        limit(&w, mkdir(&w, other, &uid.to_string()), Account::All, Some(1)).unwrap();
    }

    let expected: Vec<_> = (1..=40).map(|uid| (Account::User(uid), u64::from(uid))).collect();
    assert_eq!(report(&w, home, Topic::Usage)[1..], expected);
    assert_eq!(report(&w, home, Topic::Quotas), expected);
    assert_eq!(report(&w, ROOT, Topic::Quotas).len(), 80);

    assert_eq!(code(w.rename(&root(), (ROOT, "home"), (other, "home"), "")), ErrorCode::ErrorCrossDevice);
    w.rename(&root(), (ROOT, "home"), (ROOT, "users"), "").unwrap();
    w.check();
}

#[test]
fn an_orphan_counts_while_it_is_open_even_without_its_parent() {
    let w = counted_world();
    limit(&w, ROOT, Account::All, Some(100)).unwrap();
    let dir = mkdir(&w, ROOT, "dir");
    let closed = sized(&w, 7, dir, "closed", 90);
    w.unlink(&root(), dir, "closed", false).unwrap();
    let open = sized(&w, 7, dir, "open", 60);
    remove_open(&w, dir, "open").unwrap();
    w.unlink(&root(), ROOT, "dir", true).unwrap();

    let unnamed = tmpfile(&w, ROOT).unwrap().ino;
    for (ino, size) in [(open, 101), (closed, 91), (unnamed, 41)] {
        assert_eq!(code(resize(&w, ino, size)), OVER);
    }

    step(&w, Step::ReviewCharges(v1::ReviewCharges { open: vec![], closed: vec![open] })).unwrap();
    assert_eq!(charges::misplaced(&w.kv, &[InodeNo(open), InodeNo(unnamed)]).unwrap(), [open]);
    resize(&w, unnamed, 100).unwrap();
    w.link(&root(), unnamed, ROOT, "named").unwrap();
    w.check();
}

#[test]
fn staged_clones_fill_a_quota_only_once_more() {
    let w = counted_world();
    let from = written(&w, ROOT, "file", 80);
    limit(&w, ROOT, Account::All, Some(100)).unwrap();
    let clone = || {
        let to = tmpfile(&w, ROOT).unwrap().ino;
        let copy = v1::CopyRange { from, to, length: 80, ..Default::default() };
        w.mutate(&root(), mutation::Op::CopyRange(copy)).map(|_| to)
    };

    let staged = clone().unwrap();
    assert_eq!(code(clone()), OVER);
    assert_eq!(code(w.link(&root(), staged, ROOT, "new")), OVER);
    w.unlink(&root(), ROOT, "file", false).unwrap();
    w.link(&root(), staged, ROOT, "file").unwrap();
}

#[test]
fn xattrs_and_symlinks_count_beyond_a_small_allowance() {
    let w = counted_world();
    let dir = mkdir(&w, ROOT, "dir");
    limit(&w, dir, Account::All, Some(100)).unwrap();
    for ino in [sized(&w, 7, dir, "file", 100), mkdir(&w, dir, "sub"), dir] {
        w.set_xattr(&root(), ino, "user.a", &[0; 200]).unwrap();
        assert_eq!(code(w.set_xattr(&root(), ino, "user.b", &[0; 200])), OVER);
    }
    let symlink = v1::Create { target: vec![b'x'; 300].into(), ..new(dir, "link", Kind::Symlink, 0o777) };
    assert_eq!(code(w.create(&root(), symlink)), OVER);

    let unlimited = w.file("unlimited");
    let value = vec![0; 60_000];
    let fill =
        (0..20).try_for_each(|n| w.set_xattr(&root(), unlimited, &format!("user.{n}"), &value).map(drop));
    assert_eq!(code(fill), ErrorCode::ErrorNoSpace);
    w.check();
}

#[test]
fn the_xattrs_of_a_quotas_directory_cannot_fill_it_once_more() {
    let w = counted_world();
    let dir = mkdir(&w, ROOT, "dir");
    limit(&w, dir, Account::All, Some(1 << 30)).unwrap();

    let value = vec![0; 60_000];
    let fill =
        |ino| ["user.a", "user.b", "user.c"].map(|name| w.set_xattr(&root(), ino, name, &value).is_ok());
    assert_eq!(fill(dir), [true, true, false]);
    assert_eq!(fill(mkdir(&w, dir, "sub")), [true; 3]);
}

#[test]
fn a_quota_holds_at_each_step_of_an_upgrade_and_of_a_repair() {
    let w = World::new();
    let op =
        Some(system::Op::TreeStep(v1::TreeStep { op: Some(Step::CountUsage(v1::CountUsage::default())) }));
    let old_step = v1::Command { body: Some(command::Body::System(v1::System { op })), ..Default::default() };
    w.run_as_of(14, old_step.clone());
    w.run_as_of(14, old_step);

    let [dir, outside] = ["dir", "outside"].map(|name| mkdir(&w, ROOT, name));
    let files: Vec<_> = (0..10).map(|n| sized(&w, n, dir, &n.to_string(), 10)).collect();
    let other = sized(&w, 7, outside, "file", 1);
    w.set_xattr(&root(), other, "user.a", &[0; 1000]).unwrap();
    limit(&w, dir, Account::All, Some(100)).unwrap();
    assert_eq!(code(limit(&w, dir, Account::User(1), Some(1))), ErrorCode::ErrorBusy);

    for _ in 0..2 {
        while count(&w) {
            assert_eq!(code(w.rename(&root(), (ROOT, "outside"), (dir, "inside"), "")), OVER);
            for file in &files {
                resize(&w, *file, 0).unwrap();
                assert_eq!(code(resize(&w, *file, 11)), OVER);
                resize(&w, *file, 10).unwrap();
            }
            w.check();
        }
        assert_eq!(report(&w, outside, Topic::Usage), [(Account::All, 762), (Account::User(7), 762)]);
        begin_recount(&w);
    }
}

#[test]
fn fsck_repairs_each_lost_row() {
    for table in [tag::DIRECTORY, tag::COUNTER, tag::ORPHAN_CHARGE, tag::OWNER_QUOTA, tag::GUESTS] {
        let w = counted_world();
        let [dir, host] = ["dir", "host"].map(|name| mkdir(&w, ROOT, name));
        limit(&w, host, Account::All, Some(100)).unwrap();
        w.link(&root(), sized(&w, 7, dir, "file", 10), host, "link").unwrap();
        limit(&w, ROOT, Account::User(7), Some(100)).unwrap();
        tmpfile(&w, ROOT).unwrap();
        let lost = kv::Tx::new(&w.kv).collect(&keys::table(table), 1, |key, _| Ok((key.to_vec(), None)));
        w.kv.apply(&write_set(lost.unwrap())).unwrap();

        let mut check = Check::default();
        let note = |key: &[u8], value: &[u8]| {
            check.row(key, value);
            Ok(())
        };
        kv::Tx::new(&w.kv).collect(&keys::everything(), usize::MAX, note).unwrap();
        let Findings { problems, faults, mended } = check.findings();
        assert!(!problems.is_empty(), "table {table:x}");

        w.system(system::Op::Mend(v1::Mend { mended, faults })).unwrap();
        while count(&w) {}
        w.check();
    }
}

#[test]
fn below_level_8_the_default_quota_is_refused_as_any_unknown_account() {
    let store_after = |account| {
        let w = World::over(MemKv::new(), 1_000_000);
        let system = |op| {
            let body = Some(command::Body::System(v1::System { op: Some(op) }));
            w.run_as_of(17, v1::Command { body, ..Default::default() })
        };
        let hash_key = bytes::Bytes::from_static(b"0123456789abcdef");
        let init = v1::Init { hash_key, replicas: 1, chunk_size: CHUNK, level: 7, ..Default::default() };
        system(system::Op::Init(init));
        let opened = system(system::Op::OpenSession(v1::OpenSession::default()));
        let Applied::System(v1::SystemAnswer { body: Some(system_answer::Body::Session(session)) }) = opened
        else {
            panic!("{opened:?}")
        };

        let op = Some(Change::SetQuota(v1::Quota { bytes: Some(1), files: None }));
        let change = mutation::Op::Tree(v1::TreeChange { ino: ROOT, account, op, ..Default::default() });
        let command =
            v1::Command { session, actor: Some(v1::Actor::default()), ..w.command(&root(), change) };
        assert_eq!(code(body(w.run_as_of(17, command))), ErrorCode::ErrorInvalid);

        let row = |key: &[u8], value: &[u8]| Ok((key.to_vec(), value.to_vec()));
        kv::Tx::new(&w.kv).collect(&keys::everything(), usize::MAX, row).unwrap()
    };
    assert_eq!(store_after(Account::EachUser.number()), store_after(4 << 32));
}

/// Many of these operations are refused. `dirs` and `inos`: all that were ever created.
fn act(w: &World, dirs: &mut Vec<u64>, inos: &mut Vec<u64>, op: (u8, usize, usize, u32)) -> FsResult<()> {
    let (kind, a, b, c) = op;
    let [dir, other] = [a, b].map(|at| dirs[at % dirs.len()]);
    let ino = inos[b % inos.len()];
    let [name, other_name] = [c, c / 2].map(|at| ["a", "b"][at as usize % 2]);
    let account = [Account::All, Account::User(c % 4), Account::Group(c % 3), Account::EachUser][b % 4];

    match kind {
        0..=1 => inos.push(w.make(&root(), dir, name, Kind::File, 0o644)?.ino),
        2..=4 => {
            dirs.push(w.make(&root(), dir, name, Kind::Dir, 0o755)?.ino);
            inos.extend(dirs.last());
        }
        5 => inos.push(tmpfile(w, dir)?.ino),
        6..=7 => resize(w, ino, c.into()).map(drop)?,
        8..=10 => chown(w, ino, c % 4, c % 3).map(drop)?,
        11 => w.link(&root(), ino, dir, name).map(drop)?,
        12 => remove_open(w, dir, name)?,
        13..=16 => {
            let flags = if kind == 13 { "exchange" } else { "" };
            w.rename(&root(), (dir, name), (other, other_name), flags)?;
        }
        17 => w.set_xattr(&root(), ino, "user.a", &vec![0; c as usize]).map(drop)?,
        18..=19 => limit(w, dir, account, (c > 100).then_some(u64::from(c) * 4))?,
        20 => step(w, Step::ReviewCharges(v1::ReviewCharges { open: inos.clone(), closed: vec![ino] }))?,
        21 if c < 200 => w.reap_all(),
        22 if c < 200 => begin_recount(w),
        24 => truncate(w, ino, c.into()).map(drop)?,
        25 => write(w, ino, a as u64 * 8, u64::from(c % 100) + 1).map(drop)?,
        26..=31 => w.link(&root(), ino, dir, &format!("link{}", c % 8)).map(drop)?,
        32 => w.unlink(&root(), dir, &format!("link{}", c % 8), false).map(drop)?,
        33 => copies::mark(w, &root(), ino, inos[a % inos.len()], c % 2 == 0)?,
        _ => step(w, Step::CountUsage(v1::CountUsage::default()))?,
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_time: 20_000, ..ProptestConfig::with_cases(24) })]

    #[test]
    fn all_counters_equal_a_walk(
        ops in prop::collection::vec((0_u8..34, 0_usize..64, 0_usize..64, 0_u32..600), 0..250),
    ) {
        let w = counted_world();
        let mut dirs = vec![ROOT];
        let mut inos = vec![ROOT];
        for op in ops {
            let _refused = act(&w, &mut dirs, &mut inos, op);
            w.check();
        }

        w.reap_all();
        while count(&w) {}
        w.check();
        assert!(charges::page(&w.kv, InodeNo(0)).unwrap().is_empty());
    }
}
