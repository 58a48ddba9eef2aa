//! The parent index, scopes, and what snapshots are safe from.

use super::*;
use crate::access::parent_index::PAGE;
use crate::access::scope::{Location, locate};
use crate::audit::protection::Protected;
use dfs_proto::tree::SNAPSHOTS_MAX;

fn index(w: &World) -> bool {
    w.system(system::Op::IndexParents(v1::IndexParents {})).unwrap();
    w.check();
    cluster_row(&w.kv).unwrap().unwrap().parent_index.unwrap().complete
}

fn dir(w: &World, parent: u64, name: &str) -> u64 {
    w.make(&root(), parent, name, Kind::Dir, 0o755).unwrap().ino
}

#[test]
fn the_index_is_built_in_pages_while_names_change_and_fsck_repairs_it() {
    let w = World::new();
    let low = dir(&w, ROOT, "low");
    let high = dir(&w, ROOT, "high");
    let late = dir(&w, high, "late");
    for number in 0..PAGE {
        dir(&w, low, &number.to_string());
    }
    assert!(!index(&w));
    w.rename(&root(), (high, "late"), (ROOT, "early"), "").unwrap();
    assert!(index(&w));

    let row = |name: &[u8]| keys::parent(InodeNo(late), InodeNo::ROOT, name);
    w.kv.apply(&write_set([(row(b"early"), None), (row(b"never"), Some(Vec::new()))])).unwrap();
    assert_eq!(check_invariants(&w.kv).len(), 2);
    let faults =
        [row(b"early"), row(b"never")].map(|key| v1::Fault { what: Some(v1::fault::What::Row(key.into())) });
    w.system(system::Op::Mend(v1::Mend { mended: 0, faults: faults.to_vec() })).unwrap();
    w.check();
}

#[test]
fn a_scope_follows_links_renames_and_removals() {
    let w = World::new();
    index(&w);
    let outside = dir(&w, ROOT, "outside");
    let inside = dir(&w, ROOT, "inside");
    let below = dir(&w, inside, "below");
    let file = w.make(&root(), outside, "file", Kind::File, 0o644).unwrap().ino;
    let reaches =
        |top, user| locate(&w.kv, &v1::Scope { root: top, user }, InodeNo(file)).unwrap() == Location::Inside;
    assert!(!reaches(inside, None));
    let link = mutation::Op::Link(v1::Link { ino: file, new_parent: inside, new_name: "stolen".into() });
    let confined =
        v1::Command { scope: Some(v1::Scope { root: inside, user: None }), ..w.command(&root(), link) };
    assert_eq!(body(w.run(confined)).unwrap_err().code, ErrorCode::ErrorStale);

    w.link(&root(), file, below, "link").unwrap();
    assert!(reaches(inside, Some(user(7))) && reaches(outside, None));
    w.chmod(&root(), below, 0o700).unwrap();
    assert!(!reaches(inside, Some(user(7))) && reaches(ROOT, Some(user(7))));
    w.rename(&root(), (inside, "below"), (ROOT, "below"), "").unwrap();
    assert!(!reaches(inside, None));
    w.rename(&root(), (ROOT, "below"), (inside, "below"), "").unwrap();
    w.unlink(&root(), outside, "file", false).unwrap();
    w.unlink(&root(), below, "link", false).unwrap();
    w.unlink(&root(), inside, "below", true).unwrap();
    w.system(system::Op::Reap(v1::Reap { inos: vec![below], rows: 0 })).unwrap();
    assert!(reaches(inside, None) && !reaches(outside, None) && !reaches(inside, Some(user(7))));
    w.check();
}

#[test]
fn another_clients_create_gives_no_right_to_its_inode() {
    let w = World::new();
    let file = InodeNo(w.make(&root(), ROOT, "file", Kind::File, 0o600).unwrap().ino);
    let other = dfs_proto::SessionId(w.open_session());
    let may = |nonce| {
        may_number(&w.kv, other, &[v1::EarlierSession { session: w.session, nonce }], w.seq.get(), file)
            .unwrap()
    };
    w.system(system::Op::CloseSession(v1::CloseSession { target: w.session, keep_answers: true })).unwrap();
    assert_eq!([may(7), may(8)], [true, false]);
}

fn with_tenant() -> (World, u64) {
    let w = World::new();
    while cluster_row(&w.kv).unwrap().unwrap().tree.is_none_or(|tree| !tree.ready) {
        let count = v1::tree_step::Op::CountUsage(v1::CountUsage::default());
        w.system(system::Op::TreeStep(v1::TreeStep { op: Some(count) })).unwrap();
    }
    let tenant = dir(&w, ROOT, "tenant");
    (w, tenant)
}

fn snapshot(dir: u64) -> mutation::Op {
    let create = v1::CreateSnapshot { name: "s".into(), ..Default::default() };
    v1::tree_change::Op::CreateSnapshot(create).on(InodeNo(dir))
}

fn confined(w: &World, tenant: u64, op: mutation::Op) -> v1::Command {
    v1::Command { scope: Some(v1::Scope { root: tenant, user: None }), ..w.command(&root(), op) }
}

#[test]
fn a_tenants_snapshots_leave_room_for_the_admins() {
    let (w, tenant) = with_tenant();
    let name = |number| (keys::key(keys::tag::SNAPSHOT_NAME, &[tenant, number], b"x"), Some(Vec::new()));
    w.kv.apply(&write_set((0..SNAPSHOTS_MAX as u64).map(name))).unwrap();

    let refusal = body(w.run(confined(&w, tenant, snapshot(tenant)))).unwrap_err();
    assert_eq!(refusal.code, ErrorCode::ErrorTooManyLinks);
    w.mutate(&root(), snapshot(tenant)).unwrap();
}

#[test]
fn only_an_earlier_log_entry_lets_a_tenant_delete_the_admins_snapshot() {
    let (w, tenant) = with_tenant();
    w.mutate(&root(), snapshot(tenant)).unwrap();
    let delete = || confined(&w, tenant, v1::tree_change::Op::DeleteSnapshot("s".into()).on(InodeNo(tenant)));

    assert_eq!(body(w.run(delete())).unwrap_err().code, ErrorCode::ErrorNotPermitted);
    body(w.run_as_of(feature_level::batch_version(dfs_proto::FeatureLevel::V6), delete())).unwrap();
}

#[test]
fn an_alert_keeps_scheduled_snapshots_only_below_its_directory_and_for_one_period() {
    let (w, tenant) = with_tenant();
    let below = dir(&w, tenant, "below");
    let raised_ms = w.now().millis();
    let rule = v1::alert::Rule::MassChange.into();
    let alert = v1::Alert { rule, open: true, raised_ms, until_ms: raised_ms + 60_000, ..Default::default() };
    let row = v1::AlertsRow {
        version: 1,
        alerts: vec![alert],
        protections: vec![v1::Protection { dir: tenant, needs_snapshot: true, ..Default::default() }],
        first_scoped: Some(0),
        ..Default::default()
    };
    w.system(system::Op::AuditStep(v1::AuditStep { op: Some(v1::audit_step::Op::SetAlerts(row)) })).unwrap();

    let tx = kv::Tx::new(&w.kv);
    let protected = Protected::load(&tx, &cluster_row(&w.kv).unwrap().unwrap()).unwrap();
    let keeps = |owner, age_ms: u64| {
        let created = Some(Timestamp::from_millis(raised_ms - age_ms));
        protected
            .keeps_scheduled(&tx, &v1::SnapshotRow { owner, created, ..Default::default() }, 10_000)
            .unwrap()
    };
    assert_eq!([ROOT, tenant, below].map(|owner| keeps(owner, 65_000)), [false, true, true]);
    assert!(!keeps(tenant, 75_000));
}

fn ask_as_tenant(w: &World, tenant: u64, op: v1::query::Op) -> answer::Body {
    let query = v1::Query { op: Some(op) };
    crate::query_below(&w.kv, InodeNo(tenant), &root(), &query).unwrap().body.unwrap()
}

fn snapshots_above(w: &World, tenant: u64) -> Vec<v1::Snapshot> {
    let topic = v1::tree_query::Topic::SnapshotsAbove.into();
    let mut query = v1::TreeQuery { ino: tenant, topic, ..v1::TreeQuery::default() };
    let mut all = Vec::new();
    loop {
        let answer::Body::Tree(page) = ask_as_tenant(w, tenant, v1::query::Op::Tree(query.clone())) else {
            panic!("no report");
        };
        all.extend(page.snapshots);
        if page.next.is_empty() {
            return all;
        }
        query.cursor = page.next;
    }
}

#[test]
fn a_tenant_reaches_only_its_own_part_of_a_snapshot_above_it() {
    let (w, tenant) = with_tenant();
    index(&w);
    let other = dir(&w, ROOT, "other");
    dir(&w, other, "later");
    let closed = w.make(&root(), tenant, "closed", Kind::Dir, 0o700).unwrap().ino;
    dir(&w, closed, "inner");
    w.mutate(&root(), snapshot(ROOT)).unwrap();
    w.rename(&root(), (other, "later"), (tenant, "later"), "").unwrap();

    let view = |path: &str| {
        let names = [".snapshots", "s"].into_iter().chain(path.split_terminator('/'));
        names.fold(ROOT, |dir, name| w.lookup(&root(), dir, name).unwrap().ino)
    };
    let reaches = |path, user| {
        locate(&w.kv, &v1::Scope { root: tenant, user }, InodeNo(view(path))).unwrap() == Location::Inside
    };
    assert!(reaches("tenant", Some(user(7))) && reaches("tenant/closed/inner", None));
    assert!(!reaches("tenant/closed/inner", Some(user(7))));
    assert!(["", "other", "other/later"].into_iter().all(|path| !reaches(path, None)));

    let up = v1::Lookup { parent: view("tenant"), name: "..".into() };
    assert_eq!(attr_of(ask_as_tenant(&w, tenant, v1::query::Op::Lookup(up))).ino, view("tenant"));

    w.chmod(&root(), tenant, 0o700).unwrap();
    assert!(!reaches("tenant", Some(user(7))));

    let mut cluster = cluster_row(&w.kv).unwrap().unwrap();
    cluster.format = dfs_proto::FeatureLevel::V7.get();
    w.kv.apply(&write_set([(keys::cluster(), Some(prost::Message::encode_to_vec(&cluster)))])).unwrap();
    assert!(!reaches("tenant", None));
}

#[test]
fn a_tenant_lists_the_snapshots_that_are_above_it_and_contain_it() {
    let (w, homes) = with_tenant();
    index(&w);
    let take = |dir, name: &str| {
        let create = v1::CreateSnapshot { name: name.to_owned().into(), ..Default::default() };
        w.mutate(&root(), v1::tree_change::Op::CreateSnapshot(create).on(InodeNo(dir))).unwrap();
    };
    take(homes, "before");

    let elsewhere = dir(&w, ROOT, "elsewhere");
    let home = dir(&w, elsewhere, "home");
    take(elsewhere, "left");
    let left = snapshots_above(&w, home).remove(0).attr.unwrap().ino;
    w.rename(&root(), (elsewhere, "home"), (homes, "home"), "").unwrap();
    take(home, "own");
    for (dir, name) in [(homes, "a"), (ROOT, "b"), (homes, "c"), (ROOT, "d"), (homes, "e")] {
        take(dir, name);
    }

    let mut listed = snapshots_above(&w, home);
    listed.sort_by_key(|snapshot| snapshot.number);
    assert_eq!(listed.iter().map(|snapshot| &snapshot.name).collect::<Vec<_>>(), ["a", "b", "c", "d", "e"]);

    let scope = v1::Scope { root: home, user: None };
    assert_eq!(locate(&w.kv, &scope, InodeNo(left)).unwrap(), Location::Outside);
}
