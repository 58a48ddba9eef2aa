//! Tests of the log on real files. `tests/sim/master_disks/` runs it under faults.

use super::framing::SECTOR;
use super::writer::AHEAD_BYTES;
use super::*;
use crate::storage::SimStore;
use crate::tests::break_syncs;
use dfs_env::disk::RealDisk;
use dfs_proto::FeatureLevel;
use openraft::CommittedLeaderId;
use openraft::storage::RaftLogStorage;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use tempfile::TempDir;

/// One with each format.
const LEVELS: [FeatureLevel; 2] = [FeatureLevel::V7, FeatureLevel::V8];
const SMALL_FILE_BYTES: usize = 4 * SECTOR;

pub fn open(dir: &Path) -> io::Result<LogStore> {
    LogStore::open_offline(dir)
}

pub fn at_level(dir: &Path, level: FeatureLevel) -> (LogStore, Arc<KnownLevel>) {
    let known = Arc::new(KnownLevel::default());
    known.raise(level);

    (open_at(dir, &known).unwrap(), known)
}

fn open_at(dir: &Path, level: &Arc<KnownLevel>) -> io::Result<LogStore> {
    LogStore::open(&Env::real(), &Storage::Disk, dir, &Arc::new(DiskReserve::unlimited()), level)
}

pub fn id(index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(1, 1), index)
}

fn entry(index: u64, size: usize) -> (LogId, StoredPayload) {
    (id(index), StoredPayload { kind: 1, data: vec![u8::try_from(index % 250).unwrap() + 1; size].into() })
}

pub async fn append(log: &LogStore, indices: Range<u64>, size: usize) {
    for index in indices {
        log.append_entries(vec![entry(index, size)]).await.unwrap();
    }
}

pub fn indices(log: &LogStore) -> Vec<u64> {
    let entries = log.read(0..u64::MAX, usize::MAX).unwrap();
    assert!(entries.iter().all(|found| *found == entry(found.0.index, found.1.data.len())));
    entries.iter().map(|(id, _)| id.index).collect()
}

pub fn log_files(dir: &Path) -> Vec<PathBuf> {
    file::list(&RealDisk, dir).unwrap().into_iter().map(|start| file::path_of(dir, start)).collect()
}

fn refusal(dir: &Path) -> String {
    let error = open(dir).map(|log| log.state()).unwrap_err().to_string();
    assert!(error.contains("the Raft log is damaged") && !error.contains('\n'), "{error}");
    error
}

/// A log without a journal that was not stopped cleanly, and its last file.
async fn filled(level: FeatureLevel, entries: u64, size: usize) -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = at_level(dir.path(), level);
    log.set_vote(Vote::new_committed(1, 1)).unwrap();
    append(&log, 0..entries - 1, size).await;
    log.save_committed(Some(id(0))).await.unwrap();
    append(&log, entries - 1..entries, size).await;
    fs::remove_file(dir.path().join("JOURNAL")).unwrap();

    let file = log_files(dir.path()).pop().unwrap();
    (dir, file)
}

/// A closed log with one entry in each of three files.
async fn three_files() -> (TempDir, [PathBuf; 3]) {
    let dir = tempfile::tempdir().unwrap();
    let store = SimStore::new();
    store.set_log_file_bytes(SMALL_FILE_BYTES);
    let disk_reserve = Arc::new(DiskReserve::unlimited());
    let log = LogStore::open(&Env::real(), &Storage::Sim(store), dir.path(), &disk_reserve, &Arc::default())
        .unwrap();
    append(&log, 0..2, SMALL_FILE_BYTES).await;
    append(&log, 2..3, 100).await;
    log.close();

    let files = log_files(dir.path()).try_into().unwrap();
    (dir, files)
}

#[tokio::test]
async fn what_was_synced_is_there_after_reopening() {
    for level in LEVELS {
        let (dir, _) = filled(level, 10, 100).await;
        let log = open(dir.path()).unwrap();
        assert_eq!(indices(&log), Vec::from_iter(0..10));
        log.purge_upto(id(3)).await.unwrap();
        log.truncate_from(8).await.unwrap();
        assert_eq!(indices(&log), [4, 5, 6, 7]);
        log.close();

        let log = open(dir.path()).unwrap();
        let vote = Some(Vote::new_committed(1, 1));
        let state = LogState { vote, last: Some(id(7)), committed: Some(id(0)), purged: Some(id(3)) };
        assert_eq!((indices(&log), log.state().unwrap()), (vec![4, 5, 6, 7], state));
    }
}

#[tokio::test]
async fn level_8_begins_a_file_in_its_format_and_the_older_records_still_open() {
    let dir = tempfile::tempdir().unwrap();
    let (log, level) = at_level(dir.path(), FeatureLevel::V7);
    append(&log, 0..3, 100).await;
    level.raise(FeatureLevel::V8);
    append(&log, 3..6, 100).await;

    // Without a clean stop, so that the journal has frames of both versions.
    drop(log);
    assert_eq!(indices(&open(dir.path()).unwrap()), Vec::from_iter(0..6));
    let is_new = |path: &PathBuf| fs::read(path).unwrap().starts_with(b"dfsL");
    assert_eq!(log_files(dir.path()).iter().map(is_new).collect::<Vec<_>>(), [false, true]);
}

#[tokio::test]
async fn the_file_that_is_written_has_blocks_ahead_of_its_end_also_after_a_new_one_began() {
    let dir = tempfile::tempdir().unwrap();
    let disk_reserve = Arc::new(DiskReserve::open(&Env::real(), dir.path(), 4 << 20));
    let place = dir.path().join("log");
    let log = LogStore::open(&Env::real(), &Storage::Disk, &place, &disk_reserve, &Arc::default()).unwrap();

    for megabyte in 0..34 {
        append(&log, megabyte..megabyte + 1, 1 << 20).await;
        let file = fs::metadata(log_files(&place).pop().unwrap()).unwrap();
        assert!(file.blocks() * 512 - file.len() >= AHEAD_BYTES, "after {megabyte} MiB");
    }
    assert_eq!(log_files(&place).len(), 2);

    // These cross the start of the cache.
    assert_eq!(indices(&log), Vec::from_iter(0..34));
    log.purge_upto(id(0)).await.unwrap();
    log.truncate_from(2).await.unwrap();
    append(&log, 2..4, 100).await;
    assert_eq!(indices(&log), [1, 2, 3]);
}

#[tokio::test]
async fn a_last_write_cut_short_anywhere_loses_only_itself() {
    for level in LEVELS {
        for cut in [60, 100, 150, 180] {
            let (dir, file) = filled(level, 5, 100).await;
            let bytes = fs::read(&file).unwrap();
            fs::write(&file, &bytes[..bytes.len() - cut]).unwrap();

            let log = open(dir.path()).unwrap();
            assert_eq!(indices(&log), [0, 1, 2, 3], "cut {cut}");
            append(&log, 4..6, 10).await;
            log.close();
            assert_eq!(indices(&open(dir.path()).unwrap()), Vec::from_iter(0..6));
        }
    }
}

#[tokio::test]
async fn a_last_record_with_an_unwritten_sector_is_cut_off() {
    for level in LEVELS {
        let (dir, file) = filled(level, 3, 3000).await;
        let mut bytes = fs::read(&file).unwrap();
        let sector = (bytes.len() - 1500) / SECTOR * SECTOR;
        bytes[sector..sector + SECTOR].fill(0);
        fs::write(&file, &bytes).unwrap();
        assert_eq!(indices(&open(dir.path()).unwrap()), [0, 1]);
    }
}

#[tokio::test]
async fn a_torn_record_that_filled_a_file_is_cut_off_only_while_the_next_file_is_empty() {
    let (dir, [_, full, next]) = three_files().await;
    let mut bytes = fs::read(&full).unwrap();
    bytes[SMALL_FILE_BYTES..].fill(0);
    fs::write(&full, &bytes).unwrap();
    refusal(dir.path());

    fs::write(&next, []).unwrap();
    let log = open(dir.path()).unwrap();
    assert_eq!(indices(&log), [0]);
    append(&log, 1..3, 3000).await;
    log.close();
    assert_eq!(indices(&open(dir.path()).unwrap()), [0, 1, 2]);
}

#[tokio::test]
async fn a_missing_file_is_refused_unless_its_entries_are_purged() {
    let (dir, [first, second, third]) = three_files().await;
    let aside = dir.path().join("aside");
    for missing in [&first, &second] {
        fs::rename(missing, &aside).unwrap();
        assert!(refusal(dir.path()).contains("is missing"));
        fs::rename(&aside, missing).unwrap();
    }

    let log = open(dir.path()).unwrap();
    log.purge_upto(id(1)).await.unwrap();
    fs::hard_link(&first, &aside).unwrap();
    log.remove_purged_files().unwrap();
    assert_eq!(log_files(dir.path()), std::slice::from_ref(&third));
    log.close();

    fs::rename(&aside, &first).unwrap();
    assert_eq!(indices(&open(dir.path()).unwrap()), [2]);
    assert_eq!(log_files(dir.path()), std::slice::from_ref(&third));

    fs::write(&third, []).unwrap();
    refusal(dir.path());
}

#[tokio::test]
async fn a_flipped_bit_is_refused_wherever_it_is() {
    for level in LEVELS {
        let (dir, file) = filled(level, 3, 64).await;
        let whole = fs::read(&file).unwrap();
        for at in 0..whole.len() {
            let mut bytes = whole.clone();
            bytes[at] ^= 1 << (at % 8);
            fs::write(&file, &bytes).unwrap();

            refusal(dir.path());
            assert_eq!(fs::read(&file).unwrap(), bytes);
        }
    }
}

#[tokio::test]
async fn a_copy_of_the_first_record_cannot_reset_the_vote_and_the_entries() {
    for level in LEVELS {
        let (dir, file) = filled(level, 3, 64).await;
        let start = *file::list(&RealDisk, dir.path()).unwrap().last().unwrap();
        let mut bytes = fs::read(&file).unwrap();
        let place = framing::Place { file: start, offset: 0 };
        let (_, first_length) = framing::Format::of_file(&bytes).decode(&bytes, place).unwrap();

        let damage = format!("at byte {},", bytes.len());
        bytes.extend_from_within(..first_length);
        fs::write(&file, &bytes).unwrap();
        assert!(refusal(dir.path()).contains(&damage));
    }
}

#[tokio::test]
async fn from_level_8_an_older_vote_in_the_place_of_the_last_is_refused() {
    let (dir, file) = filled(FeatureLevel::V8, 3, 64).await;
    let log = open(dir.path()).unwrap();
    let before = fs::read(&file).unwrap().len();
    log.set_vote(Vote::new(2, 1)).unwrap();
    log.set_vote(Vote::new(3, 2)).unwrap();

    let mut bytes = fs::read(&file).unwrap();
    let last_vote = before.midpoint(bytes.len());
    bytes.copy_within(before..last_vote, last_vote);
    fs::write(&file, &bytes).unwrap();
    refusal(dir.path());
}

#[tokio::test]
async fn the_commit_index_is_stored_with_the_next_entries() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path()).unwrap();
    append(&log, 0..3, 64).await;
    log.save_committed(Some(id(1))).await.unwrap();
    assert_eq!(log.state().unwrap().committed, None);

    append(&log, 3..4, 64).await;
    // A commit index beyond the end of the log is ignored.
    log.save_committed(Some(id(9))).await.unwrap();
    append(&log, 4..5, 64).await;
    log.close();
    assert_eq!(open(dir.path()).unwrap().state().unwrap().committed, Some(id(1)));
}

#[tokio::test]
async fn a_failed_sync_is_final_and_leaves_the_journal() {
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = at_level(dir.path(), FeatureLevel::V8);
    append(&log, 0..3, 100).await;

    break_syncs(dir.path());
    assert!(log.set_vote(Vote::new(2, 1)).is_err());
    assert!(log.append_entries(vec![entry(3, 100)]).await.is_err(), "the journal would take it");
    assert_eq!(log.state().unwrap().vote, None);

    log.close();
    assert!(dir.path().join("JOURNAL").exists());
}

#[tokio::test]
async fn from_level_8_no_entry_passes_for_torn_after_a_clean_stop_or_a_recovery() {
    for stops_cleanly in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let (log, _) = at_level(dir.path(), FeatureLevel::V8);
        log.set_vote(Vote::new(1, 1)).unwrap();
        append(&log, 0..3, 3000).await;
        if stops_cleanly {
            log.close();
        } else {
            open(dir.path()).unwrap();
        }

        let file = log_files(dir.path()).pop().unwrap();
        let mut bytes = fs::read(&file).unwrap();
        let last_sector = (bytes.len() - 100) / SECTOR * SECTOR;
        bytes[SECTOR..last_sector].fill(0);
        fs::write(&file, &bytes).unwrap();
        refusal(dir.path());
    }
}

#[tokio::test]
async fn from_level_8_a_last_file_without_contents_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (log, level) = at_level(dir.path(), FeatureLevel::V7);
    append(&log, 0..3, 100).await;
    level.raise(FeatureLevel::V8);
    append(&log, 3..6, 100).await;
    log.close();

    let file = log_files(dir.path()).pop().unwrap();
    for bytes in [[].as_slice(), &[0; 600]] {
        fs::write(&file, bytes).unwrap();
        let error = open_at(dir.path(), &level).map(|log| log.state()).unwrap_err().to_string();
        assert!(error.contains("has lost its contents"), "{error}");
    }
}

#[tokio::test]
async fn a_checkpoint_replaces_stale_entries_of_a_later_term() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path()).unwrap();
    append(&log, 0..2, 10).await;
    let stale = LogId::new(CommittedLeaderId::new(3, 1), 2);
    log.append_entries(vec![(stale, entry(2, 10).1)]).await.unwrap();

    log.purge_upto(id(50)).await.unwrap();
    append(&log, 51..52, 10).await;
    log.close();
    assert_eq!(indices(&open(dir.path()).unwrap()), [51]);
}

#[tokio::test]
async fn a_purged_file_that_cannot_be_removed_holds_up_the_later_ones() {
    let (dir, [first, second, third]) = three_files().await;
    let log = open(dir.path()).unwrap();
    log.purge_upto(id(1)).await.unwrap();
    fs::remove_file(&first).unwrap();
    fs::create_dir(&first).unwrap();
    assert!(log.remove_purged_files().is_err() && second.exists());

    fs::remove_dir(&first).unwrap();
    log.remove_purged_files().unwrap();
    assert_eq!(log_files(dir.path()), [third]);
}
