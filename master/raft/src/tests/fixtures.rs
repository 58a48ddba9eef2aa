//! The log of each stored-data fixture gives the rows that the programs which wrote it have stored.

use super::checkpoints_in;
use crate::log::LogStore;
use crate::startup::DataDirectory;
use crate::state::keys::tag;
use crate::state::{Kv, MemKv, write_set};
use crate::storage::checkpoint::{RowIter, index_of};
use crate::storage::state_store::applied_key;
use crate::storage::state_store::opening::StoreOptions;
use crate::types::Entry;
use crate::{codec, commands};
use dfs_env::Env;
use openraft::EntryPayload;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::Command;

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// The first has stopped cleanly, so its log and its store are complete. See `tests/fixtures/make.py`.
const MASTERS: [&str; 3] = ["data/master-1", "data/master-2", "data/master-3"];

fn archives() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures");
    let files = folder.read_dir().unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.extension().is_some_and(|extension| extension == "xz")).collect()
}

fn rows_of(kv: &dyn Kv) -> Rows {
    let mut rows = Rows::new();
    let mut add = |key: &[u8], value: &[u8]| {
        rows.insert(key.to_vec(), value.to_vec());
        ControlFlow::Continue(())
    };
    kv.scan(&[], &[0xff], &mut add).unwrap();
    rows.remove(&applied_key());
    rows
}

fn entries(home: &Path) -> BTreeMap<u64, Entry> {
    let mut entries = BTreeMap::new();
    for master in MASTERS.iter().rev() {
        let log = LogStore::open_offline(&home.join(master).join("log")).unwrap();
        let found = log.read(0..u64::MAX, usize::MAX).unwrap();
        entries.extend(
            found
                .into_iter()
                .map(|(id, payload)| (id.index, codec::entry(id, payload.kind, payload.data).unwrap())),
        );
        log.close();
    }
    entries
}

/// The rows of every checkpoint and of the first master's store, by the index of their last entry.
fn stored_states(home: &Path) -> BTreeMap<u64, Rows> {
    let mut states = BTreeMap::new();
    let mut cluster = String::new();
    for master in MASTERS {
        for kept in checkpoints_in(&home.join(master).join("snapshots")).list().unwrap() {
            let reader = kept.1.open().unwrap();
            cluster.clone_from(&reader.header.cluster);
            states.insert(index_of(&kept), RowIter::from(reader).map(Result::unwrap).collect());
        }
    }

    let options = StoreOptions { engine: None, cache_bytes: 16 << 20 };
    let opened =
        DataDirectory::offline(&home.join(MASTERS[0]), &cluster, 1, options).open(&Env::real()).unwrap();
    let applied = opened.store.applied().unwrap().0.unwrap().index;
    states.insert(applied, rows_of(&*opened.store));
    opened.log.close();
    states
}

/// An unreleased build wrote `level-7c`. It lacks the rule of 67914df, which numbers a history queue's positions.
fn is_compared(archive: &Path, key: &[u8]) -> bool {
    !archive.ends_with("level-7c.tar.xz") || ![tag::HISTORY_CHARGE, tag::HISTORY_QUEUE].contains(&key[0])
}

/// Returns how many entries lead to a stored state.
fn replay(archive: &Path) -> u64 {
    let home = tempfile::tempdir().unwrap();
    let unpacked =
        Command::new("tar").arg("-xJf").arg(archive).arg("-C").arg(home.path()).args(MASTERS).status();
    assert!(unpacked.unwrap().success(), "{archive:?}");

    let entries = entries(home.path());
    let states = stored_states(home.path());
    let first = *entries.keys().next().unwrap();
    let last = *states.keys().next_back().unwrap();

    // A log that was purged continues a checkpoint.
    let kv = MemKv::default();
    let mut next = 0;
    if first > 0 {
        let (index, rows) = states.range(first - 1..).next().unwrap();
        kv.apply(&write_set(rows.iter().map(|(key, value)| (key.clone(), Some(value.clone()))))).unwrap();
        next = index + 1;
    }

    for index in next..=last {
        if let EntryPayload::Normal(batch) = &entries[&index].payload {
            let (writes, _, _) = commands::apply(&kv, batch.0.clone(), None).unwrap();
            kv.apply(&writes).unwrap();
        }

        let Some(stored) = states.get(&index) else { continue };
        let replayed = rows_of(&kv);
        let differs = |key: &&Vec<u8>| replayed.get(*key) != stored.get(*key) && is_compared(archive, key);
        let key = replayed.keys().chain(stored.keys()).find(differs);
        assert_eq!(key, None, "{archive:?}: a row differs after entry {index}");
    }
    last + 1 - next
}

#[test]
fn the_log_of_every_fixture_gives_its_stored_state() {
    let archives = archives();
    assert!(archives.len() >= 13, "{archives:?}");

    for archive in archives {
        let entries = replay(&archive);
        println!("{archive:?}: {entries} entries");
        assert!(entries >= 200, "{archive:?}: only {entries} entries were compared");
    }
}
