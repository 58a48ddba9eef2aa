//! History allowances: what is charged to whom, what gives way, and what is refused.

use super::*;
use crate::keys::tag;
use crate::trash;
use crate::usage::allowance;
use dfs_proto::v1::tree_change::Op as Change;
use dfs_proto::v1::tree_step::Op as Step;

fn quota(bytes: u64) -> Change {
    Change::SetQuota(v1::Quota { bytes: Some(bytes), files: None })
}

fn snapshot(name: &'static str) -> Change {
    Change::CreateSnapshot(v1::CreateSnapshot { name: name.into(), ..Default::default() })
}

/// A directory with a quota of 100 bytes, in a cluster with the trash on.
struct Tenant {
    w: World,
    writer: RefCell<Writer>,
    dir: u64,
}

impl Tenant {
    fn new() -> Self {
        Self::as_of(BATCH_VERSION)
    }

    fn as_of(version: u32) -> Self {
        let w = World::new();
        let dir = w.make(&root(), ROOT, "tenant", Kind::Dir, 0o755).unwrap().ino;
        let tenant = Self { writer: w.writer().into(), w, dir };
        for _ in 0..8 {
            tenant.step(Step::CountUsage(v1::CountUsage::default()));
        }

        tenant.by_admin(ROOT, Change::SetTrash(v1::SetTrash { seconds: Some(1000) }));
        body(tenant.w.run_as_of(version, tenant.w.command(&root(), quota(100).on(InodeNo(dir))))).unwrap();
        tenant
    }

    fn step(&self, step: Step) {
        self.w.system(system::Op::TreeStep(v1::TreeStep { op: Some(step) })).unwrap();
    }

    fn by_admin(&self, ino: u64, change: Change) {
        self.w.mutate(&root(), change.on(InodeNo(ino))).unwrap();
    }

    fn confined(&self, ino: u64, change: Change) -> FsResult<answer::Body> {
        let scope = Some(v1::Scope { root: self.dir, user: None });
        body(self.w.run(v1::Command { scope, ..self.w.command(&root(), change.on(InodeNo(ino))) }))
    }

    fn write(&self, file: u64, bytes: u64) {
        self.w.commit(file, vec![self.writer.borrow_mut().slice(0, bytes)]).unwrap();
    }

    fn file(&self, dir: u64, name: &str, bytes: u64) -> u64 {
        let file = self.w.make(&root(), dir, name, Kind::File, 0o644).unwrap().ino;
        self.write(file, bytes);
        file
    }

    fn remove(&self, dir: u64, name: &str) {
        self.w.unlink(&root(), dir, name, false).unwrap();
        self.w.reap_all();
    }

    fn discard(&self, dir: u64, name: &str, bytes: u64) {
        self.file(dir, name, bytes);
        self.remove(dir, name);
    }

    /// Does the background work, and returns the bytes that are charged then.
    fn settle(&self) -> u64 {
        let account = v1::HistoryAccount { dir: self.dir, subject: 0 };
        for _ in 0..8 {
            self.step(Step::TrimHistory(v1::TrimHistory { account: Some(account), from: 0 }));
            self.w.reap_all();
            self.step(Step::ReleaseHistory(v1::ReleaseHistory {}));
        }
        self.w.check();
        allowance::read(&kv::Tx::new(&self.w.kv), account).unwrap().bytes
    }

    /// Replaces the alerts by a new one, which protects the directory for 1,000 s.
    fn raise_alert(&self) {
        let raised_ms = self.w.now().millis();
        let rule = v1::alert::Rule::MassChange.into();
        let until_ms = raised_ms + 1_000_000;
        let row = v1::AlertsRow {
            version: crate::audit::read::alerts(&self.w.kv).unwrap().version + 1,
            alerts: vec![v1::Alert { rule, open: true, raised_ms, until_ms, ..Default::default() }],
            protections: vec![v1::Protection { dir: self.dir, ..Default::default() }],
            first_scoped: Some(0),
            ..Default::default()
        };
        let op = Some(v1::audit_step::Op::SetAlerts(row));
        self.w.system(system::Op::AuditStep(v1::AuditStep { op })).unwrap();
    }

    fn trash(&self) -> Vec<String> {
        let entries = trash::entries(&self.w.kv, v1::TrashKey::default(), 100).unwrap();
        entries.iter().map(|(_, row)| row.path.escape_ascii().to_string()).collect()
    }
}

#[test]
fn the_oldest_trash_beyond_a_new_quota_goes_and_none_of_an_existing_one() {
    for (version, kept) in [(BATCH_VERSION, 2), (14, 3)] {
        let t = Tenant::as_of(version);
        t.by_admin(t.dir, quota(80));
        t.discard(ROOT, "other", 500);
        for name in ["a", "b", "c"] {
            t.discard(t.dir, name, 40);
        }

        t.settle();
        assert_eq!(
            t.trash(),
            [&["/other"][..], &["/tenant/a", "/tenant/b", "/tenant/c"][3 - kept..]].concat()
        );
    }
}

#[test]
fn a_file_that_cannot_fit_beside_the_snapshots_displaces_nothing() {
    let t = Tenant::new();
    let file = t.file(t.dir, "file", 40);
    t.confined(t.dir, snapshot("own")).unwrap();
    t.discard(t.dir, "small", 5);
    t.write(file, 70);
    t.remove(t.dir, "file");

    assert_eq!(t.settle(), 45);
    assert_eq!(t.trash(), ["/tenant/small"]);
}

#[test]
fn a_file_with_several_names_is_charged_once_while_any_entry_keeps_it() {
    let t = Tenant::new();
    let file = t.file(t.dir, "a", 40);
    t.w.link(&root(), file, t.dir, "b").unwrap();
    t.remove(t.dir, "a");
    assert_eq!(t.settle(), 0);
    t.remove(t.dir, "b");
    assert_eq!(t.settle(), 40);

    for (number, left) in [(2, 40), (1, 0)] {
        t.step(Step::PurgeTrash(v1::TrashKeys { keys: vec![v1::TrashKey { retention_s: 1000, number }] }));
        assert_eq!(t.settle(), left);
    }
}

#[test]
fn a_version_is_as_old_as_its_replacement() {
    let t = Tenant::new();
    let file = t.file(t.dir, "file", 30);
    t.by_admin(file, Change::SetVersions(100));
    t.discard(t.dir, "a", 50);
    t.discard(t.dir, "b", 50);

    for charged in [80, 60, 90, 90, 90] {
        t.write(file, 30);
        t.by_admin(file, Change::KeepVersion(v1::KeepVersion::default()));
        assert_eq!(t.settle(), charged);
    }
    assert_eq!(cluster_row(&t.w.kv).unwrap().unwrap().live_bytes, 120);
}

#[test]
fn later_alerts_do_not_keep_a_version_that_has_no_successor() {
    let t = Tenant::new();
    let file = t.file(t.dir, "file", 60);
    t.by_admin(file, Change::SetVersions(5));
    t.by_admin(t.dir, quota(50));
    t.w.clock.set(t.w.clock.get() + 5000);
    t.write(file, 60);

    for charged in [60, 60, 0] {
        t.raise_alert();
        assert_eq!(t.settle(), charged);
        t.w.clock.set(t.w.clock.get() + 600);
    }
}

#[test]
fn only_the_tenants_own_snapshots_are_charged_and_refused() {
    let t = Tenant::new();
    let file = t.file(t.dir, "file", 60);
    t.by_admin(t.dir, snapshot("admin"));
    t.write(file, 60);
    assert_eq!(t.settle(), 0);

    for name in ["first", "second"] {
        t.confined(t.dir, snapshot(name)).unwrap();
        t.write(file, 60);
    }
    assert_eq!(t.settle(), 120);
    assert_eq!(code(t.confined(t.dir, snapshot("third"))), ErrorCode::ErrorQuota);

    t.by_admin(t.dir, snapshot("nightly"));
    t.confined(t.dir, Change::DeleteSnapshot("first".into())).unwrap();
    t.confined(t.dir, snapshot("third")).unwrap();
    assert_eq!(t.settle(), 60);
}

#[test]
fn a_tenant_gains_nothing_from_a_quota_of_its_own() {
    let t = Tenant::new();
    let inner = t.w.make(&root(), t.dir, "inner", Kind::Dir, 0o755).unwrap().ino;
    t.confined(inner, quota(1 << 40)).unwrap();
    t.discard(inner, "a", 70);
    t.discard(inner, "b", 70);

    assert_eq!(t.settle(), 70);
    assert_eq!(t.trash(), ["/tenant/inner/b"]);
}

#[test]
fn fsck_finds_and_repairs_each_lost_row() {
    for table in [tag::ALLOWANCE, tag::HISTORY_CHARGE, tag::HISTORY_QUEUE] {
        let t = Tenant::new();
        t.discard(t.dir, "a", 40);
        let tx = kv::Tx::new(&t.w.kv);
        let lost = tx.collect(&keys::table(table), 1, |key, _| Ok((key.to_vec(), None))).unwrap();
        t.w.kv.apply(&write_set(lost)).unwrap();

        let mut check = Check::default();
        let note = |key: &[u8], value: &[u8]| {
            check.row(key, value);
            Ok(())
        };
        tx.collect(&keys::everything(), usize::MAX, note).unwrap();

        let Findings { problems, faults, mended } = check.findings();
        assert!(!problems.is_empty(), "table {table:x}");
        t.w.system(system::Op::Mend(v1::Mend { mended, faults })).unwrap();
        t.w.check();
    }
}
