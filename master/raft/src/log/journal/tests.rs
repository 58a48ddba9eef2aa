//! Tests of a log with a sync journal, on copies of its files as a power loss may leave them.

use super::*;
use crate::log::LogStore;
use crate::log::tests::{append, at_level, id, indices, log_files, open};
use crate::startup::REMEDY;
use crate::storage::LOG_FILE_BYTES;
use crate::storage::identity::KnownLevel;
use dfs_env::disk::RealDisk;
use dfs_proto::FeatureLevel;
use std::fs;
use tempfile::TempDir;

struct Running {
    log: LogStore,
    level: Arc<KnownLevel>,
    dir: TempDir,
}

impl Running {
    /// A log with entry 0, which is synced in its log file.
    async fn at(initial: FeatureLevel) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (log, level) = at_level(dir.path(), initial);
        append(&log, 0..1, 100).await;
        Self { log, level, dir }
    }

    fn last_file(&self) -> PathBuf {
        log_files(self.dir.path()).pop().unwrap()
    }

    fn length(&self) -> usize {
        fs::read(self.last_file()).unwrap().len()
    }

    fn journal(&self) -> Option<Vec<u8>> {
        fs::read(self.dir.path().join(FILE)).ok()
    }

    /// The entries of a copy, after a change of the last log file and the journal.
    fn recovered(&self, lose: impl FnOnce(&mut Vec<u8>, &mut Vec<u8>)) -> io::Result<Vec<u64>> {
        let mut file = fs::read(self.last_file())?;
        let mut journal = self.journal().unwrap();
        lose(&mut file, &mut journal);

        let copy = tempfile::tempdir()?;
        fs::write(copy.path().join(self.last_file().file_name().unwrap()), file)?;
        fs::write(copy.path().join(FILE), journal)?;

        let found = indices(&open(copy.path())?);
        assert!(!copy.path().join(FILE).exists());
        assert_eq!(indices(&open(copy.path())?), found);
        Ok(found)
    }
}

#[tokio::test]
async fn acknowledged_entries_survive_any_loss_of_the_unsynced_part() {
    let run = Running::at(FeatureLevel::V7).await;
    let synced = run.length();
    append(&run.log, 1..4, 700).await;

    for at in (synced..run.length()).step_by(SECTOR) {
        assert_eq!(run.recovered(|file, _| file.truncate(at)).unwrap(), [0, 1, 2, 3]);
        assert_eq!(run.recovered(|file, _| file[synced..at].fill(0)).unwrap(), [0, 1, 2, 3]);
    }
}

#[tokio::test]
async fn a_write_that_is_torn_in_both_files_loses_only_itself() {
    let run = Running::at(FeatureLevel::V7).await;
    let synced = run.length();
    append(&run.log, 1..2, 100).await;
    let before = run.journal().unwrap();
    append(&run.log, 2..3, 1300).await;

    for sector in 1..4 {
        let unwritten = sector * SECTOR..(sector + 1) * SECTOR;
        let found = run.recovered(|file, journal| {
            file[synced..2 * SECTOR].fill(0);
            journal[unwritten.clone()].copy_from_slice(&before[unwritten]);
        });
        assert_eq!(found.unwrap(), [0, 1]);
    }
}

#[tokio::test]
async fn damage_is_refused() {
    let run = Running::at(FeatureLevel::V7).await;
    let synced = run.length();
    append(&run.log, 1..4, 100).await;

    let damages: [fn(&mut Vec<u8>); 4] = [
        |journal| journal[2 * SECTOR + 40] ^= 1,
        |journal| journal[2 * SECTOR..].fill(0),
        |journal| journal.truncate(2 * SECTOR),
        // The disk has lost a write that others follow.
        |journal| journal.copy_within(3 * SECTOR..4 * SECTOR, SECTOR),
    ];
    for damage in damages {
        let found = run.recovered(|file, journal| {
            file.truncate(synced);
            damage(journal);
        });
        let error = found.unwrap_err().to_string();
        assert!(error.contains("damaged") && error.contains(REMEDY), "{error}");
    }
}

#[tokio::test]
async fn old_frames_undo_no_truncation_or_purge() {
    let run = Running::at(FeatureLevel::V7).await;
    // These fill the journal and begin it again.
    append(&run.log, 1..20, 15_000).await;
    run.log.truncate_from(18).await.unwrap();
    assert_eq!(run.recovered(|_, _| {}).unwrap(), (0..18).collect::<Vec<_>>());

    // A small write fills the file.
    append(&run.log, 18..19, LOG_FILE_BYTES - run.length() - 100).await;
    append(&run.log, 19..20, 100).await;
    run.log.purge_upto(id(19)).await.unwrap();
    let synced = run.length();
    append(&run.log, 20..22, 100).await;
    assert_eq!(run.recovered(|file, _| file.truncate(synced)).unwrap(), [20, 21]);
}

#[tokio::test]
async fn there_is_no_journal_below_level_7_or_after_a_clean_stop() {
    let run = Running::at(FeatureLevel::V6).await;
    assert!(run.journal().is_none());

    run.level.raise(FeatureLevel::V7);
    append(&run.log, 1..3, 100).await;
    assert!(run.journal().is_some());

    run.log.close();
    assert!(run.journal().is_none());
    assert_eq!(indices(&open(run.dir.path()).unwrap()), [0, 1, 2]);
}

fn log_file(path: &Path) -> LogFile {
    let handle = RealDisk.open(path, OpenMode::Write).unwrap();
    LogFile { path: path.to_owned(), start: 0, format: Format::Positioned, handle }
}

fn unsyncable() -> LogFile {
    log_file(Path::new("/dev/null"))
}

fn healthy() -> LogFile {
    log_file(tempfile::NamedTempFile::new().unwrap().path())
}

#[test]
fn no_frame_is_overwritten_before_the_log_file_is_synced() {
    let dir = tempfile::tempdir().unwrap();
    let mut journal = Journal::new(Arc::new(RealDisk), dir.path(), Arc::new(DiskReserve::unlimited()));
    let start = Place::default();
    let bytes = [1; WRITE_BYTES_MAX as usize];
    journal.sync(&healthy(), start, &bytes).unwrap();

    for _ in 0..SECTORS / extent_of(start, &bytes).unwrap().sectors() {
        journal.sync(&unsyncable(), start, &bytes).unwrap();
    }
    assert!(journal.sync(&unsyncable(), start, &bytes).is_err());
}

#[test]
fn without_a_journal_the_log_file_is_synced() {
    let dir = tempfile::tempdir().unwrap();
    let full = DiskReserve::over(dir.path(), 1 << 20, Box::new(|| Ok(0)));
    for (place, reserve) in [(dir.path(), full), (&dir.path().join("missing"), DiskReserve::unlimited())] {
        let mut journal = Journal::new(Arc::new(RealDisk), place, Arc::new(reserve));
        journal.sync(&healthy(), Place::default(), &[1]).unwrap();
        assert!(journal.sync(&unsyncable(), Place::default(), &[1]).is_err());
    }
}

#[tokio::test]
async fn the_loss_of_the_last_log_file_is_refused() {
    let run = Running::at(FeatureLevel::V7).await;
    append(&run.log, 1..3, 100).await;

    let copy = tempfile::tempdir().unwrap();
    fs::write(copy.path().join(FILE), run.journal().unwrap()).unwrap();
    assert!(open(copy.path()).is_err_and(|error| error.to_string().contains("is missing")));
}
