//! A journal on a real disk: what the next process finds, and when entries are refused.

use super::backlog::Entry;
use super::directory::Store;
use super::orphan::Orphan;
use super::record::KeySource;
use super::*;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use tempfile::TempDir;

const FILE: InodeNo = InodeNo(7);

fn settings(parent: &TempDir) -> Settings {
    Settings {
        env: Env::real(),
        config: JournalConfig { parents: vec![parent.path().to_owned()], ..JournalConfig::default() },
        owner: Owner::default(),
        root: InodeNo::ROOT,
        secrets: Secrets::default(),
        size_limit: 20 << 20,
    }
}

fn start() -> (TempDir, Journal) {
    let parent = tempfile::tempdir().expect("temporary directory");
    let journal = Journal::create(settings(&parent));
    (parent, journal)
}

fn add_mebibyte(journal: &Journal, ino: u64) -> Result<(), JournalError> {
    let mut data = Data { pieces: vec![(0, vec![b'x'; 1 << 20].into()).into()], ..Data::default() };
    data.base.ino = ino;
    journal.add_data(data, Stamp { write: ino, attrs: 0 })
}

fn finish_file(journal: &Journal, ino: u64) {
    journal.finish_file(InodeNo(ino), journal.entry_of(InodeNo(ino)).expect("an entry"));
}

fn path_of(journal: &Journal) -> PathBuf {
    journal.state.lock().log.dir.as_ref().expect("a directory").path()
}

fn orphans(settings: &Settings) -> Vec<Orphan> {
    let store = Store::open(&settings.config.parents[0], None).expect("usable").expect("it exists");
    let ids = store.journals_of(&settings.owner).expect("listed");
    let dirs =
        ids.into_iter().filter_map(|id| JournalDir::open(&store, &settings.owner, id).expect("opened"));
    let dirs = dirs.filter(|dir| dir.try_lock().expect("a local file system"));
    dirs.map(|dir| Orphan::read(dir, settings.clone()).expect("readable")).collect()
}

#[test]
fn only_the_unfinished_entries_of_an_ended_mount_are_found() {
    let (parent, journal) = start();
    let ids = [(); 2].map(|()| journal.add_change(Change::default()).expect("written"));
    journal.finish(ids[0]);
    journal.write_notes();
    assert!(orphans(&settings(&parent)).is_empty());

    // A session that fails for good fails its requests too.
    journal.seal();
    journal.finish(ids[1]);
    assert_eq!(journal.close().map(|(_, left)| left), Some(1));

    let found = orphans(&settings(&parent));
    assert_eq!(Vec::from_iter(found[0].backlog.entries.keys()), [&ids[1]]);
    assert!(orphans(&settings(&parent)).is_empty(), "it is being replayed");
}

#[test]
fn attributes_do_not_repeat_the_data() {
    let (parent, journal) = start();
    add_mebibyte(&journal, FILE.get()).expect("written");
    add_mebibyte(&journal, FILE.get()).expect("written");
    assert!(fs::metadata(path_of(&journal).join("1")).expect("a segment").len() < 2 << 20);

    drop(journal);
    let found = orphans(&settings(&parent));
    let entries = Vec::from_iter(found[0].backlog.entries.values());
    assert!(matches!(entries[..], [Entry::Data(data)] if data.pieces[0].bytes.len() == 1 << 20));
}

#[test]
fn it_is_bounded_and_frees_what_is_finished() {
    let (_parent, journal) = start();
    for ino in 1..=50 {
        add_mebibyte(&journal, ino).expect("written");
        finish_file(&journal, ino);
    }
    journal.sweep();
    assert_eq!(fs::read_dir(path_of(&journal)).expect("listed").count(), 0);

    assert_eq!((1..=50).take_while(|ino| add_mebibyte(&journal, *ino).is_ok()).count(), 20);
    (1..=20).for_each(|ino| finish_file(&journal, ino));
    journal.sweep();
    add_mebibyte(&journal, 1).expect("it has room again");
}

#[test]
fn no_entry_goes_to_a_file_that_was_removed() {
    let (parent, journal) = start();
    journal.add_change(Change::default()).expect("written");
    fs::remove_dir_all(parent.path()).expect("removed");
    assert!(matches!(journal.add_change(Change::default()), Err(JournalError::Disturbed)));

    journal.sweep();
    journal.add_change(Change::default()).expect("written to a new directory");
    drop(journal);
    assert_eq!(orphans(&settings(&parent))[0].backlog.entries.len(), 1);
}

#[test]
fn only_its_user_has_access() {
    let (parent, journal) = start();
    journal.add_change(Change::default()).expect("written");
    let segment = path_of(&journal).join("1");
    let modes =
        segment.ancestors().take(3).map(|path| fs::metadata(path).expect("it exists").permissions().mode());
    assert_eq!(Vec::from_iter(modes.map(|mode| mode & 0o777)), [0o600, 0o700, 0o700]);

    let store = segment.ancestors().nth(2).expect("the store");
    fs::set_permissions(store, fs::Permissions::from_mode(0o777)).expect("changed");
    assert!(Store::open(parent.path(), None).is_err());
    assert!(Journal::create(settings(&parent)).add_change(Change::default()).is_err());
}

#[test]
fn nothing_is_written_as_plaintext_once_the_cluster_encrypts() {
    let (parent, keyless) = start();
    keyless.encrypt();
    assert!(matches!(add_mebibyte(&keyless, 1), Err(JournalError::NoKey)));

    let secrets = Secrets(vec![(KeySource::Credential, vec![1; 32])]);
    let journal = Journal::create(Settings { secrets, ..settings(&parent) });
    journal.add_change(Change::default()).expect("written");
    journal.encrypt();
    add_mebibyte(&journal, 1).expect("written");

    let stored = fs::read(path_of(&journal).join("2")).expect("a second segment");
    assert!(stored.len() > 1 << 20 && !stored.windows(8).any(|window| window == b"xxxxxxxx"));
}
