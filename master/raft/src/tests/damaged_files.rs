//! Damaged copies of a real data directory: a master either refuses one with a one-line error, or rebuilds what
//! is damaged from intact files. It never opens data that differs from what was written.
//!
//! This covers sled and `lsm-tree`, which the simulator cannot run because they do their own I/O.

use super::{STORE, command, key, leads, register, single_master};
use crate::log::{LogState, LogStore, StoredPayload};
use crate::startup::{DataDirectory, Opened};
use crate::state::{self, Kv, MemKv, keys, write_set};
use crate::storage::checkpoint::CheckpointData;
use crate::storage::files;
use crate::storage::raft_meta::LogId;
use crate::storage::start_error::StartError;
use crate::{Node, RaftConfig, StateEngine, codec, tests};
use dfs_env::Env;
use dfs_env::disk::RealDisk;
use dfs_proto::FeatureLevel;
use dfs_proto::v1::{self, system::Op};
use openraft::EntryPayload;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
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

/// A master's data directory with a purged log and a state store, closed cleanly. With sled it has two
/// checkpoints.
async fn data(state_engine: StateEngine) -> Files {
    let dir = tempfile::tempdir().unwrap();
    let node =
        Node::start(Env::real(), RaftConfig { state_engine, ..single_master(dir.path()) }).await.unwrap();
    leads(&node).await;
    let hash_key = vec![7; 16].into();
    let level = FeatureLevel::NEWEST.get();
    let init = v1::Init { hash_key, replicas: 1, chunk_size: 1 << 20, level, ..v1::Init::default() };
    node.propose(command(Op::Init(init))).await.unwrap();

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
    state: LogState,
    entries: Vec<(LogId, StoredPayload)>,
}

fn log_of(log: &LogStore) -> io::Result<Detected> {
    Ok(Detected { state: log.state()?, entries: log.read(0..u64::MAX, usize::MAX)? })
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
    let opened = match DataDirectory::offline(dir, &key().cluster_id(), 1, STORE).open(&Env::real()) {
        Ok(opened) => opened,
        Err(StartError::Usage(line) | StartError::Failed(line)) => return Err(refused(line)),
    };

    let detected =
        log_of(&opened.log).and_then(|detected| state_of(&opened, &detected).map(|rows| (detected, rows)));
    opened.log.close();
    // A failed store may also fail to close.
    let _ = opened.store.close();
    detected.map_err(|error| refused(error.to_string()))
}

/// Mostly one that is not zero: sled's files are mostly zeroes that are never read.
fn used_byte(rng: &mut SmallRng, bytes: &[u8]) -> usize {
    let mut at = rng.random_range(0..bytes.len());
    for _ in 0..rng.random_range(0..500) {
        if bytes[at] != 0 {
            break;
        }
        at = rng.random_range(0..bytes.len());
    }
    at
}

fn flip(rng: &mut SmallRng, bytes: &mut [u8]) -> (usize, u8) {
    let at = used_byte(rng, bytes);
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
    let files = data(StateEngine::Sled).await;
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
        let found = LogStore::open_offline(&dir.path().join("log")).and_then(|log| {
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
        let verified = CheckpointData::file(&RealDisk, &dir.path().join(path)).unwrap().verify();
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

/// What a faulty disk does to a file.
#[derive(Clone, Copy, Debug)]
enum Damage {
    FlippedBit,
    LostSector,
    LostPage,
    MisplacedSector,
    LostEnd,
    LostFile,
}

impl Damage {
    const ALL: [Self; 6] = [
        Self::FlippedBit,
        Self::LostSector,
        Self::LostPage,
        Self::MisplacedSector,
        Self::LostEnd,
        Self::LostFile,
    ];

    /// Returns a byte that it has hit.
    fn apply(self, rng: &mut SmallRng, files: &mut Files, path: &Path) -> usize {
        let bytes = files.get_mut(path).unwrap();
        let at = used_byte(rng, bytes);
        let block = |at: usize, size: usize| at / size * size..(at / size * size + size).min(bytes.len());
        let sector = block(at, 512);
        let page = block(at, 4096);
        let other_sector = block(used_byte(rng, bytes), 512);

        match self {
            Self::FlippedBit => bytes[at] ^= 1 << rng.random_range(0..8),
            Self::LostSector => bytes[sector].fill(0),
            Self::LostPage => bytes[page].fill(0),
            Self::MisplacedSector => {
                let length = sector.len().min(other_sector.len());
                bytes.copy_within(other_sector.start..other_sector.start + length, sector.start);
            }
            Self::LostEnd => bytes.truncate(sector.start),
            Self::LostFile => drop(files.remove(path)),
        }
        at
    }
}

/// Damages the state store in copies of a directory. Returns how many give the right state, and how many are
/// refused.
async fn open_damaged_stores(engine: StateEngine, cases: usize) -> (usize, usize) {
    let files = data(engine).await;
    let whole = open(write_tree(&files).path()).unwrap();
    let mut rng = SmallRng::seed_from_u64(0xD15C);
    let mut right = 0;

    for (case, damage) in (0..cases).zip(Damage::ALL.into_iter().cycle()) {
        let (path, _) = pick(&mut rng, &files, |path| path.starts_with("state-"));
        let mut changed = files.clone();
        let at = damage.apply(&mut rng, &mut changed, path);

        // The next start rebuilds a store that has failed in use.
        let dir = write_tree(&changed);
        if let Ok(found) = open(dir.path()).or_else(|_| open(dir.path())) {
            assert!(
                found == whole,
                "case {case}: {damage:?} at byte {at} of {} is unnoticed",
                path.display()
            );
            right += 1;
        }
    }
    (right, cases - right)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_sled_store_is_rebuilt() {
    assert_eq!(open_damaged_stores(StateEngine::Sled, 120).await, (120, 0));
}

/// It is the only copy, because a lone master has no checkpoint and has purged its log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_fjall_store_is_refused_unless_the_damage_is_harmless() {
    let (right, refused) = open_damaged_stores(StateEngine::Fjall, 120).await;
    assert!(refused >= 40, "{right} are right and {refused} refused");
}
