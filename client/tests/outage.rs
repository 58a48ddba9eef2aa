//! Acknowledged data outlives an outage: it is committed, merged with other clients' changes, or saved (I19).

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod support;

use dfs_client::v1::Kind;
use dfs_client::v1::lock::Type;
use dfs_client::{
    Client, Cred, DataError, ErrorCode, FsError, HandleErrors, InodeNo, OpenFile, OpenFlags, Privileges, v1,
};
use std::sync::Arc;
use std::time::{Duration, Instant};
use support::cable::Passes;
use support::{Cluster, ROOT, Shape, new, root, user};

const TIMEOUT: Duration = Duration::from_secs(3);

/// A client whose network fails, and another one.
struct Outage {
    cluster: Cluster,
    ours: Client,
    other: Client,
    cred: Cred,
    dir: InodeNo,
}

fn flags() -> OpenFlags {
    OpenFlags { read: true, write: true, ..OpenFlags::default() }
}

async fn write(client: &Client, file: &OpenFile, offset: u64, text: &str) {
    client.write(file, offset, text.as_bytes(), &Privileges::Keep).await.unwrap();
}

async fn append(client: &Client, file: &OpenFile, text: &str) -> u64 {
    client.append(file, text.as_bytes(), &Privileges::Keep).await.unwrap()
}

async fn eventually<T>(attempt: impl AsyncFn() -> Option<T>) -> T {
    let attempts = async {
        loop {
            if let Some(result) = attempt().await {
                return result;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), attempts).await.expect("it happens in time")
}

impl Outage {
    /// User 7 works in `/home/work`, and owns both directories.
    async fn start(squash: bool) -> Self {
        let shape = Shape {
            chunkds: 2,
            replicas: 2,
            session_ttl_ms: 6000,
            has_cables: true,
            squash,
            ..Shape::default()
        };
        let cluster = Cluster::start(shape).await;
        let other = cluster.client_with(|config| config.operation_timeout = Some(20 * TIMEOUT)).await;
        let admin = if squash { user(1000) } else { root() };
        let chmod = |mode| v1::SetAttr { ino: ROOT.get(), mode: Some(mode), ..v1::SetAttr::default() };

        let cred = user(7);
        let mut dir = ROOT;
        other.setattr(&admin, chmod(0o777)).await.unwrap();
        for name in ["home", "work"] {
            dir = InodeNo(other.create(&cred, new(dir, name, Kind::Dir)).await.unwrap().attr.ino);
        }
        other.setattr(&admin, chmod(0o755)).await.unwrap();

        let through_cable = |config: &mut dfs_client::ClientConfig| {
            config.masters = vec![cluster.master_cables[&1].address.clone()];
            config.operation_timeout = Some(TIMEOUT);
        };
        let ours = cluster.client_with(through_cable).await;
        let home = ours.lookup(&cred, ROOT, b"home").await.unwrap();
        ours.lookup(&cred, InodeNo(home.ino), b"work").await.unwrap();
        Self { cluster, ours, other, cred, dir }
    }

    async fn create(&self, client: &Client, name: &str) -> Arc<OpenFile> {
        client.create_open(&self.cred, new(self.dir, name, Kind::File), flags()).await.unwrap().1
    }

    /// An open file with the committed content `old.`.
    async fn file(&self, name: &str) -> Arc<OpenFile> {
        let file = self.create(&self.ours, name).await;
        write(&self.ours, &file, 0, "old.").await;
        self.fsync(&file).await.unwrap();
        self.ours.write_back_all().await;
        file
    }

    /// Changes a file through the other client, which waits until ours has lost its lease.
    async fn elsewhere(&self, file: &OpenFile, offset: Option<u64>, text: &str) {
        let theirs = self.other.open(&self.cred, file.ino, flags()).await.unwrap();
        match offset {
            Some(offset) => write(&self.other, &theirs, offset, text).await,
            None => drop(append(&self.other, &theirs, text).await),
        }
        self.other.fsync(file.ino).await.unwrap();
        self.other.release(theirs).await.unwrap();
    }

    /// Changes a file's mode through the other client, which waits until ours has lost its lease.
    async fn wait_for_lost_lease(&self, file: &OpenFile) {
        let chmod = v1::SetAttr { ino: file.ino.get(), mode: Some(0o600), ..v1::SetAttr::default() };
        self.other.setattr(&self.cred, chmod).await.unwrap();
    }

    async fn lock(&self, file: &OpenFile, kind: Type) {
        let lock = v1::Lock { owner: 1, end: 9, r#type: kind.into(), ..v1::Lock::default() };
        self.ours.setlk(file.ino, lock).await.unwrap();
    }

    fn master(&self, passes: Passes) {
        self.cluster.master_cables[&1].set(passes);
    }

    fn daemons(&self, passes: Passes) {
        self.cluster.cables.iter().for_each(|cable| cable.set(passes));
    }

    async fn times_out(&self, file: &OpenFile) {
        let error = self.ours.fsync_classified(file.ino).await.unwrap_err();
        assert!(error.is_timeout(), "{error}");
    }

    /// The first result of fsync that is not a time-out.
    async fn fsync(&self, file: &OpenFile) -> Result<(), ErrorCode> {
        eventually(async || match self.ours.fsync_classified(file.ino).await {
            Err(
                DataError::TimedOut(_) | DataError::Failed(FsError { code: ErrorCode::ErrorTimedOut, .. }),
            ) => None,
            synced => Some(synced.map_err(|error| FsError::from(error).code)),
        })
        .await
    }

    async fn read(&self, client: &Client, ino: InodeNo) -> String {
        let file = client.open(&self.cred, ino, OpenFlags { write: false, ..flags() }).await.unwrap();
        let bytes = client.read(&file, 0, 100).await.unwrap();
        client.release(file).await.unwrap();
        String::from_utf8(bytes.to_vec()).unwrap()
    }

    async fn expect(&self, file: &OpenFile, content: &str) {
        assert_eq!(self.fsync(file).await, Ok(()));
        assert_eq!(self.read(&self.ours, file.ino).await, content);
        assert_eq!(self.read(&self.other, file.ino).await, content);
    }

    /// The content of the saved copy of `name`, in the conflict directory below `place`.
    async fn saved(&self, place: &str, name: &str) -> String {
        let fs = dfs_client::FileSystem::from_client(self.other.clone(), self.cred.clone());
        let dir = format!("{place}/.dfs-conflicts-7");
        let copy = eventually(async || {
            let entries = fs.list(&dir, None, 100).await.ok()?.entries;
            let copy = entries.into_iter().find(|entry| entry.name.starts_with(name.as_bytes()))?;
            Some(self.read(&self.other, InodeNo(copy.attr?.ino)).await).filter(|content| !content.is_empty())
        })
        .await;

        let dir = self.other.resolve_as(&self.cred, dir.as_bytes()).await.unwrap();
        assert_eq!((dir.uid, dir.mode), (7, 0o700));
        copy
    }

    /// Makes sure that the next operations are acknowledged early: that needs leases, and recent responses.
    async fn warm_up(&self) {
        for round in 0..200 {
            let began = Instant::now();
            self.file(&format!("warm-{round}")).await;
            if round >= 3 && began.elapsed() < Duration::from_millis(100) {
                return;
            }
        }
    }
}

#[tokio::test]
async fn closed_and_renamed_files_are_stored_when_the_daemons_return() {
    let outage = Outage::start(false).await;
    let Outage { ours, cred, dir, .. } = &outage;
    outage.warm_up().await;
    outage.daemons(Passes::Nothing);
    let file = outage.create(ours, "new").await;
    write(ours, &file, 0, "data").await;
    ours.close(&file).await.unwrap();
    ours.release(Arc::clone(&file)).await.unwrap();
    ours.rename(cred, *dir, b"new", *dir, b"final", false, false).await.unwrap();

    outage.times_out(&file).await;
    outage.times_out(&file).await;
    outage.daemons(Passes::All);

    outage.expect(&file, "data").await;
    assert_eq!(outage.other.lookup(cred, *dir, b"final").await.unwrap().ino, file.ino.get());
}

#[tokio::test]
async fn a_recall_outlasts_the_timeout() {
    let outage = Outage::start(false).await;
    let file = outage.file("log").await;
    outage.daemons(Passes::Nothing);
    append(&outage.ours, &file, "ours.").await;

    let returns = async {
        outage.times_out(&file).await;
        outage.daemons(Passes::All);
    };
    tokio::join!(outage.read(&outage.other, file.ino), returns);
    outage.expect(&file, "old.ours.").await;
}

#[tokio::test]
async fn changes_that_do_not_conflict_cost_no_data() {
    let outage = Outage::start(false).await;
    let Outage { ours, other, cred, dir, .. } = &outage;
    let log = outage.file("log").await;
    let touched = outage.file("touched").await;
    let shared = outage.file("shared").await;
    outage.master(Passes::Nothing);
    append(ours, &log, "one.").await;
    append(ours, &log, "two.").await;
    write(ours, &touched, 0, "newer").await;
    write(ours, &shared, 0, "A").await;
    outage.times_out(&log).await;

    outage.elsewhere(&log, None, "theirs.").await;
    outage.elsewhere(&shared, Some(2), "B").await;
    let touch =
        v1::SetAttr { ino: touched.ino.get(), mode: Some(0o400), mtime_now: true, ..v1::SetAttr::default() };
    other.setattr(cred, touch).await.unwrap();
    other.link(cred, touched.ino, *dir, b"link").await.unwrap();
    other.rename(cred, *dir, b"touched", *dir, b"moved", false, false).await.unwrap();
    outage.master(Passes::All);

    outage.expect(&log, "old.theirs.one.two.").await;
    outage.expect(&touched, "newer").await;
    outage.expect(&shared, "AlB.").await;
}

/// The first append takes effect, but its responses are lost. `is_moved`: its bytes then move to another
/// chunk, as in a compaction.
async fn append_once(daemon: Passes, is_moved: bool, first_commit: impl AsyncFn(&Outage, &OpenFile)) {
    let outage = Outage::start(false).await;
    let log = outage.file("log").await;
    assert!(outage.ours.prepared_commit_count() > 0, "fsync prepares its commit");
    append(&outage.ours, &log, "one.").await;
    outage.master(Passes::Requests);
    outage.daemons(daemon);
    let committed = tokio::time::timeout(Duration::from_secs(1), first_commit(&outage, &log)).await;
    assert!(committed.is_err());
    append(&outage.ours, &log, "two.").await;
    outage.master(Passes::Nothing);
    outage.daemons(Passes::All);

    outage.elsewhere(&log, None, "theirs.").await;
    if is_moved {
        outage.elsewhere(&log, Some(0), "old.one.").await;
    }
    outage.master(Passes::All);
    outage.expect(&log, "old.one.theirs.two.").await;
}

#[tokio::test]
async fn an_append_whose_commit_was_not_answered_is_not_repeated() {
    append_once(Passes::All, false, async |outage, _| outage.ours.write_back_all().await).await;
}

#[tokio::test]
async fn an_append_whose_prepared_commit_was_not_answered_is_not_repeated() {
    append_once(Passes::All, false, Outage::times_out).await;
}

#[tokio::test]
async fn an_append_that_only_sealing_applied_is_not_repeated() {
    append_once(Passes::Requests, false, Outage::times_out).await;
}

#[tokio::test]
async fn an_append_that_has_moved_to_another_chunk_is_not_repeated() {
    append_once(Passes::Requests, true, Outage::times_out).await;
}

async fn repeat_failed_append(cable: fn(&Outage, Passes), loses_lease: bool) {
    let outage = Outage::start(false).await;
    let log = outage.file("log").await;
    cable(&outage, Passes::Nothing);
    append(&outage.ours, &log, "one.").await;
    let offset = append(&outage.ours, &log, "two.").await;
    outage.ours.sync_append(log.ino, offset, b"two.").await.unwrap_err();
    if loses_lease {
        outage.wait_for_lost_lease(&log).await;
    }

    cable(&outage, Passes::All);
    eventually(async || outage.ours.append(&log, b"two.", &Privileges::Keep).await.ok()).await;
    outage.expect(&log, "old.one.two.").await;
}

#[tokio::test]
async fn a_synchronous_append_that_timed_out_can_be_repeated() {
    repeat_failed_append(Outage::daemons, false).await;
}

#[tokio::test]
async fn it_can_also_be_repeated_in_the_next_session() {
    repeat_failed_append(Outage::master, true).await;
}

async fn save_conflicts(squash: bool, place: &str) {
    let outage = Outage::start(squash).await;
    let Outage { ours, other, cred, dir, .. } = &outage;
    let overwritten = outage.file("overwritten").await;
    let removed = outage.file("removed").await;
    let orphan = outage.file("orphan").await;
    outage.warm_up().await;
    outage.file("temporary").await;
    let descriptors = [overwritten.ino, overwritten.ino, *dir].map(|ino| (ino, HandleErrors::default()));
    outage.master(Passes::Nothing);
    let created = outage.create(ours, "created").await;
    ours.rename(cred, *dir, b"temporary", *dir, b"renamed", false, false).await.unwrap();
    for file in [&overwritten, &removed, &orphan, &created] {
        write(ours, file, 1, "ours").await;
    }
    ours.release(removed).await.unwrap();

    outage.elsewhere(&overwritten, Some(0), "theirs").await;
    other.unlink(cred, *dir, b"removed").await.unwrap();
    other.unlink(cred, *dir, b"orphan").await.unwrap();
    outage.create(other, "created").await;
    outage.create(other, "renamed").await;
    other.sync().await.unwrap();
    outage.master(Passes::All);

    assert_eq!(outage.fsync(&overwritten).await, Err(ErrorCode::ErrorIo));
    assert_eq!(outage.fsync(&created).await, Err(ErrorCode::ErrorIo));
    assert_eq!(outage.fsync(&orphan).await, Err(ErrorCode::ErrorIo));
    for (ino, errors) in &descriptors {
        assert!(errors.catch_up(ours, *ino).take().is_some() && errors.catch_up(ours, *ino).take().is_none());
        assert!(HandleErrors::default().catch_up(ours, *ino).take().is_none());
    }
    outage.expect(&overwritten, "theirs").await;
    for name in ["overwritten", "removed", "orphan", "created"] {
        assert_eq!(outage.saved(place, name).await, "\0ours", "{name}");
    }
    assert_eq!(outage.saved(place, "renamed").await, "old.");
}

#[tokio::test]
async fn conflicting_data_is_saved_in_the_root() {
    save_conflicts(false, "").await;
}

#[tokio::test]
async fn with_root_squash_it_is_saved_in_the_topmost_writable_directory() {
    save_conflicts(true, "/home").await;
}

#[tokio::test]
async fn sync_fails_until_a_directory_accepts_the_copy() {
    let outage = Outage::start(true).await;
    let Outage { ours, other, cred, .. } = &outage;
    let chmod = async |path: &str, mode| {
        let ino = other.resolve_as(cred, path.as_bytes()).await.unwrap().ino;
        other.setattr(cred, v1::SetAttr { ino, mode: Some(mode), ..v1::SetAttr::default() }).await.unwrap();
    };
    let file = outage.file("file").await;
    outage.master(Passes::Nothing);
    write(ours, &file, 0, "ours").await;
    outage.elsewhere(&file, Some(0), "theirs").await;
    chmod("/home", 0o555).await;
    chmod("/home/work", 0o555).await;
    outage.master(Passes::All);

    assert_eq!(outage.fsync(&file).await, Err(ErrorCode::ErrorIo));
    assert!(ours.sync().await.unwrap_err().message.contains("/home/work/file is not saved"));

    chmod("/home", 0o755).await;
    assert_eq!(outage.saved("/home", "file").await, "ours");
    eventually(async || ours.sync().await.ok()).await;
}

#[tokio::test]
async fn shutdown_is_bounded_and_names_the_file() {
    let outage = Outage::start(false).await;
    let file = outage.file("report").await;
    outage.daemons(Passes::Nothing);
    write(&outage.ours, &file, 0, "new").await;

    let error = tokio::time::timeout(4 * TIMEOUT, outage.ours.shutdown()).await.unwrap().unwrap_err();
    assert!(error.message.contains("/home/work/report"), "{error}");
}

#[tokio::test]
async fn revoked_leases_cost_neither_the_session_nor_data_nor_queued_operations() {
    let outage = Outage::start(false).await;
    let Outage { ours, other, cred, dir, .. } = &outage;
    let session = ours.session();
    let log = outage.file("log").await;
    outage.warm_up().await;
    outage.daemons(Passes::Nothing);
    let file = outage.create(ours, "new").await;
    write(ours, &file, 0, "data").await;
    ours.rename(cred, *dir, b"new", *dir, b"final", false, false).await.unwrap();
    append(ours, &log, "ours.").await;
    outage.times_out(&log).await;

    let truncate = v1::SetAttr { ino: log.ino.get(), size: Some(2), ..v1::SetAttr::default() };
    let (truncated, _) = tokio::join!(other.setattr(cred, truncate), outage.create(other, "theirs"));
    truncated.unwrap();
    outage.daemons(Passes::All);

    outage.expect(&log, "olours.").await;
    outage.expect(&file, "data").await;
    assert_eq!(other.lookup(cred, *dir, b"final").await.unwrap().ino, file.ino.get());
    assert_eq!(ours.session(), session);
}

#[tokio::test]
async fn a_revocation_does_not_fence_a_lock_that_was_only_downgraded() {
    let outage = Outage::start(false).await;
    let log = outage.file("log").await;
    outage.lock(&log, Type::Write).await;
    outage.daemons(Passes::Nothing);
    append(&outage.ours, &log, "ours.").await;
    outage.lock(&log, Type::Read).await;

    outage.wait_for_lost_lease(&log).await;
    outage.daemons(Passes::All);
    outage.expect(&log, "old.ours.").await;
    assert!(!log.fence().is_raised());
}

#[tokio::test]
async fn a_queued_removal_spares_a_file_that_changed_after_the_revocation() {
    let outage = Outage::start(false).await;
    let Outage { ours, other, cred, dir, .. } = &outage;
    outage.warm_up().await;
    let victim = outage.file("victim").await;
    outage.daemons(Passes::Nothing);
    let file = outage.create(ours, "new").await;
    write(ours, &file, 0, "data").await;
    ours.rename(cred, *dir, b"new", *dir, b"final", false, false).await.unwrap();
    ours.unlink(cred, *dir, b"victim").await.unwrap();

    outage.wait_for_lost_lease(&victim).await;
    outage.daemons(Passes::All);
    assert!(outage.fsync(&victim).await.is_err());
    assert_eq!(other.lookup(cred, *dir, b"victim").await.unwrap().ino, victim.ino.get());
}

#[tokio::test]
async fn data_that_no_longer_fits_its_quota_is_saved() {
    let outage = Outage::start(false).await;
    let untouched = outage.file("untouched").await;
    let shared = outage.file("shared").await;
    outage.master(Passes::Nothing);
    for file in [&untouched, &shared] {
        append(&outage.ours, file, "ours").await;
    }

    outage.elsewhere(&shared, None, "!").await;
    let quota = v1::tree_change::Op::SetQuota(v1::Quota { bytes: Some(1), files: None });
    outage.other.change_tree(&root(), outage.dir, quota).await.unwrap();
    outage.master(Passes::All);

    for (name, file) in [("untouched", &untouched), ("shared", &shared)] {
        assert_eq!(outage.fsync(file).await, Err(ErrorCode::ErrorQuota), "{name}");
        assert_eq!(outage.saved("", name).await.trim_start_matches('\0'), "ours");
    }
}

#[tokio::test]
async fn the_write_back_of_a_mapped_page_outwaits_the_timeout_for_its_lease() {
    let outage = Outage::start(false).await;
    let file = outage.file("mapped").await;
    outage.elsewhere(&file, Some(0), "theirs").await;
    assert!(!outage.ours.is_leased(file.ino));

    outage.master(Passes::Nothing);
    let returns = async {
        tokio::time::sleep(2 * TIMEOUT).await;
        outage.master(Passes::All);
    };
    let (written, ()) = tokio::join!(outage.ours.write_back(file.ino, 0, b"mapped"), returns);
    written.unwrap();
    outage.expect(&file, "mapped").await;
}

#[tokio::test]
async fn every_handle_of_the_library_learns_of_a_conflict() {
    let outage = Outage::start(false).await;
    let file = outage.file("file").await;
    let fs = dfs_client::FileSystem::from_client(outage.ours.clone(), outage.cred.clone());
    let handle = fs.open("/home/work/file", dfs_client::OpenOptions::new().write(true)).await.unwrap();
    outage.master(Passes::Nothing);
    handle.write_at(0, b"ours").await.unwrap();
    outage.elsewhere(&file, Some(0), "theirs").await;
    outage.master(Passes::All);

    assert_eq!(outage.fsync(&file).await, Err(ErrorCode::ErrorIo));
    assert_eq!(handle.sync().await.unwrap_err().code, ErrorCode::ErrorIo);
    handle.close().await.unwrap();
}

#[tokio::test]
async fn a_journal_stays_until_its_unsynced_database_is_stored() {
    let outage = Outage::start(false).await;
    let Outage { ours, other, cred, dir, .. } = &outage;
    let database = outage.file("db").await;
    outage.file("db-journal").await;
    outage.lock(&database, Type::Write).await;
    let journal = ours.journal(cred, *dir, b"db-journal").await.unwrap().unwrap();
    outage.daemons(Passes::Nothing);
    write(ours, &database, 0, "new.").await;

    ours.remove_journal(&journal, cred, *dir, b"db-journal", Default::default()).await.unwrap_err();
    other.lookup(cred, *dir, b"db-journal").await.unwrap();

    outage.daemons(Passes::All);
    eventually(async || {
        ours.remove_journal(&journal, cred, *dir, b"db-journal", Default::default()).await.ok()
    })
    .await;
    outage.master(Passes::Nothing);
    assert_eq!(outage.read(other, database.ino).await, "new.");
}

#[tokio::test]
async fn a_narrower_mode_outlasts_another_clients_changes_of_the_content() {
    let outage = Outage::start(false).await;
    let Outage { ours, other, cred, dir, .. } = &outage;
    outage.warm_up().await;
    let log = outage.file("log").await;
    outage.master(Passes::Nothing);
    for (ino, mode) in [(log.ino, 0o640), (log.ino, 0o600), (*dir, 0o700)] {
        let chmod = v1::SetAttr { ino: ino.get(), mode: Some(mode), ..v1::SetAttr::default() };
        ours.setattr(cred, chmod).await.unwrap();
    }
    append(ours, &log, "secret.").await;

    outage.elsewhere(&log, None, "theirs.").await;
    outage.create(other, "theirs").await;
    outage.master(Passes::All);

    outage.expect(&log, "old.theirs.secret.").await;
    assert_eq!(other.getattr(log.ino).await.unwrap().mode, 0o600);
    assert_eq!(other.getattr(*dir).await.unwrap().mode, 0o700);
}
