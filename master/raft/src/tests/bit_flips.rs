//! Bit flip tests: a master either refuses a damaged file with a one-line error or rebuilds it from intact
//! ones. It never opens data that differs from what was written.

use super::{STORE, init, key, leads, register, single_master};
use crate::log::disk::DiskLog;
use crate::startup::{Opened, open_disk};
use crate::state::{self, Kv, MemKv, keys, write_set};
use crate::storage::checkpoint::CheckpointData;
use crate::storage::disk_reserve::DiskReserve;
use crate::storage::files;
use crate::storage::log_record::StoredPayload;
use crate::storage::raft_meta::{LogId, Vote};
use crate::storage::start_error::StartError;
use crate::{Node, codec, log, tests};
use dfs_env::Env;
use openraft::EntryPayload;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

/// Files by their paths in a directory.
type Files = BTreeMap<PathBuf, Vec<u8>>;
type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

fn read_tree(top: &Path, dir: &Path, files: &mut Files) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            read_tree(top, &path, files);
        } else {
            files.insert(path.strip_prefix(top).unwrap().to_owned(), fs::read(&path).unwrap());
        }
    }
}

fn write_tree(files: &Files) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (path, bytes) in files {
        let path = dir.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
    dir
}

/// A master's data directory with a purged log, two checkpoints and a state store, closed cleanly.
async fn data() -> Files {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(Env::real(), single_master(dir.path())).await.unwrap();
    leads(&node).await;
    init(&node).await;

    for part in 0..3 {
        for id in 1..=40 {
            node.propose(register(part * 1000 + id)).await.unwrap();
        }
        if part < 2 {
            let snapshot = node.status().applied;
            node.snapshot().await.unwrap();
            tests::until("the snapshot is made", || node.status().snapshot >= snapshot).await;
        }
    }

    tests::until("the log is purged", || node.status().purged > 0).await;
    node.shutdown().await;
    drop(node);

    let mut files = Files::new();
    read_tree(dir.path(), dir.path(), &mut files);
    files
}

fn rows(kv: &dyn Kv) -> io::Result<Rows> {
    let mut rows = Rows::new();
    kv.scan(&[], &keys::everything().1, &mut |key, value| {
        rows.insert(key.to_vec(), value.to_vec());
        ControlFlow::Continue(())
    })?;
    Ok(rows)
}

/// The contents of a data directory's log.
#[derive(Clone, PartialEq, Debug)]
struct Detected {
    vote: Option<Vote>,
    ends: (Option<LogId>, Option<LogId>),
    entries: Vec<(LogId, StoredPayload)>,
}

fn log_of(log: &DiskLog) -> io::Result<Detected> {
    Ok(Detected { vote: log.vote()?, ends: log.ends()?, entries: log.read(0, u64::MAX, usize::MAX)? })
}

/// The state after every entry of the log.
fn state_of(opened: &Opened, log: &Detected) -> io::Result<Rows> {
    let (applied, _) = opened.store.applied()?;
    let kv = MemKv::new();
    kv.apply(&write_set(rows(&*opened.store)?.into_iter().map(|(key, value)| (key, Some(value)))))?;
    for (id, payload) in log.entries.iter().filter(|(id, _)| applied.is_none_or(|applied| *id > applied)) {
        let entry = codec::entry(*id, payload.kind, payload.data.clone())?;
        if let EntryPayload::Normal(batch) = entry.payload {
            let batch = prost::Message::decode(batch.0).map_err(files::invalid)?;
            kv.apply(&state::apply(&kv, &batch)?.0)?;
        }
    }
    // The Raft layer's own row only records the applied index.
    kv.apply(&write_set([(vec![keys::tag::RAFT], None)]))?;
    rows(&kv)
}

/// Opens a directory. Returns its log and state, or the error line.
fn open(dir: &Path) -> Result<(Detected, Rows), String> {
    let refused = |line: String| {
        assert!(!line.is_empty() && !line.contains('\n'), "{line:?}");
        line
    };
    let opened = match open_disk(&Env::real(), dir, &key().cluster_id(), 1, false, STORE, 0) {
        Ok(opened) => opened,
        Err(StartError::Usage(line) | StartError::Failed(line)) => return Err(refused(line)),
    };
    let log::LogStore::Disk(log) = &opened.log else { panic!("on disk") };

    let detected = log_of(log).and_then(|detected| state_of(&opened, &detected).map(|rows| (detected, rows)));
    opened.log.close();
    // A failed store may also fail to close.
    let _ = opened.store.close();
    detected.map_err(|error| refused(error.to_string()))
}

fn flip(rng: &mut SmallRng, bytes: &mut [u8]) -> (usize, u8) {
    // sled's files are mostly zeroes that are never read.
    let mut at = rng.random_range(0..bytes.len());
    for _ in 0..rng.random_range(0..50) {
        if bytes[at] != 0 {
            break;
        }
        at = rng.random_range(0..bytes.len());
    }
    let bit = rng.random_range(0..8);
    bytes[at] ^= 1 << bit;
    (at, bit)
}

fn pick<'f>(
    rng: &mut SmallRng,
    files: &'f Files,
    wanted: impl Fn(&str) -> bool,
) -> (&'f PathBuf, &'f Vec<u8>) {
    let fit: Vec<_> =
        files.iter().filter(|(path, bytes)| !bytes.is_empty() && wanted(&path.to_string_lossy())).collect();
    fit[rng.random_range(0..fit.len())]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_flipped_bits_are_all_detected() {
    let files = data().await;
    let whole = write_tree(&files);
    let (detected, state) = open(whole.path()).unwrap();
    assert!(detected.entries.len() > 40 && state.len() > 120, "{} {}", detected.entries.len(), state.len());

    let mut rng = SmallRng::seed_from_u64(0xF11F);
    let mut refused = BTreeMap::new();
    let mut repaired = BTreeMap::new();

    // The log alone.
    for case in 0..500 {
        let (path, bytes) = pick(&mut rng, &files, |path| path.starts_with("log/") && path.ends_with(".wal"));
        let mut bytes = bytes.clone();
        let place = flip(&mut rng, &mut bytes);
        let mut log: Files = files
            .iter()
            .filter(|(path, _)| path.starts_with("log"))
            .map(|(p, b)| (p.clone(), b.clone()))
            .collect();
        log.insert(path.clone(), bytes);

        let dir = write_tree(&log);
        let found =
            DiskLog::open(&dir.path().join("log"), &Arc::new(DiskReserve::unlimited())).and_then(|log| {
                let detected = log_of(&log);
                log.close();
                detected
            });

        match found {
            Err(error) => {
                assert!(!error.to_string().contains('\n'), "{error}");
                *refused.entry("log").or_insert(0) += 1;
            }
            Ok(found) => {
                assert_eq!(found, detected, "case {case}: {} {place:?}", path.display());
                *repaired.entry("log").or_insert(0) += 1;
            }
        }
    }

    // Checkpoints: every flip is detected, and the other checkpoint is used instead.
    for case in 0..250 {
        let (path, bytes) = pick(&mut rng, &files, |path| path.ends_with(".snapshot"));
        let mut bytes = bytes.clone();
        let place = flip(&mut rng, &mut bytes);
        let mut changed = files.clone();
        // The state has to come from a checkpoint.
        changed.retain(|path, _| !path.to_string_lossy().to_lowercase().starts_with("state"));
        changed.insert(path.clone(), bytes);

        let dir = write_tree(&changed);
        let verified = CheckpointData::file(&dir.path().join(path)).unwrap().verify();
        assert!(verified.is_err(), "case {case}: {} {place:?}", path.display());
        *refused.entry("snapshot").or_insert(0) += 1;

        if case % 5 == 0 {
            assert_eq!(
                open(dir.path()).unwrap(),
                (detected.clone(), state.clone()),
                "case {case}: {place:?}"
            );
            *repaired.entry("snapshot").or_insert(0) += 1;
        }
    }

    // The state store and the small files beside it. The next start rebuilds a store that failed in use.
    for case in 0..250 {
        let (path, bytes) = pick(&mut rng, &files, |path| {
            path.starts_with("state-") || path == "STATE" || path == "IDENTITY"
        });
        let mut bytes = bytes.clone();
        let place = flip(&mut rng, &mut bytes);
        let mut changed = files.clone();
        changed.insert(path.clone(), bytes);

        let dir = write_tree(&changed);
        let name = path.to_string_lossy();
        let kind = if name.starts_with("state-") { "state" } else { "text" };
        let mut found = open(dir.path());
        if found.is_err() {
            *refused.entry(kind).or_insert(0) += 1;
            if kind == "state" || name == "STATE" {
                found = open(dir.path());
                assert!(found.is_ok(), "case {case}: {name} {place:?}: {found:?}");
            }
        }

        if let Ok(found) = found {
            assert_eq!(found.1, state, "case {case}: {name} {place:?}");
            *repaired.entry(kind).or_insert(0) += 1;
        }
    }

    println!("refused {refused:?}, right all the same {repaired:?}");
    assert_eq!(refused["snapshot"], 250);
    assert!(refused["log"] > 400, "{refused:?}");
}
