//! Decides which descriptors a crash has cost something.

use super::records::{Coverage, NAMES, Records, change, record};
use dfs_proto::InodeNo;
use dfs_proto::takeover::CrashRecord;
use dfs_proto::takeover::crash_record::Kind;

pub fn writes(file: &CrashRecord) -> bool {
    file.flags & libc::O_ACCMODE != libc::O_RDONLY
}

pub fn lose(records: &mut Records, old: CrashRecord, kind: Kind) {
    records.replace(&old, CrashRecord { kind: kind.into(), ..old });
}

/// Strikes off the changes that a complete replay of the crashed process's journal has restored.
pub fn strike_off_journaled(records: &mut Records) {
    for ino in Vec::from_iter(records.all(Kind::Change).map(|change| InodeNo(change.ino))) {
        records.remove(&change(ino, Coverage::All));
        if !records.of(Kind::File, ino.get()).any(|file| writes(&file)) {
            records.remove(&change(ino, Coverage::AllButOpenData));
        }
    }
}

/// Turns the records of a crashed process into losses. It can be interrupted and repeated.
///
/// `process_of` gives a thread's process, unless the thread has ended or cannot be seen.
pub fn mark_losses(records: &mut Records, root: InodeNo, process_of: impl Fn(u32) -> Option<u32>) {
    let locks: Vec<_> = records.all(Kind::Lock).collect();
    let holders: std::collections::BTreeSet<_> =
        locks.iter().map(|lock| process_of(lock.id as u32)).collect();

    // A lock also guards other files, as that of a database does its journal.
    let may_rely_on_lock = |file: &CrashRecord| {
        let opener = process_of(file.thread);
        opener.is_none() || holders.contains(&None) || holders.contains(&opener)
    };
    for file in Vec::from_iter(records.all(Kind::File)) {
        let is_affected = records.has(Kind::Change, file.ino) || records.has(Kind::Lock, file.ino);
        if is_affected || (!locks.is_empty() && writes(&file) && may_rely_on_lock(&file)) {
            lose(records, file, Kind::LostFile);
        }
    }

    for lock in locks {
        lose(records, lock, Kind::LostLock);
    }

    let last_handle =
        records.all(Kind::File).chain(records.all(Kind::Directory)).map(|open| open.id).max().unwrap_or(0);
    for change in Vec::from_iter(records.all(Kind::Change)) {
        // An fsync of the root stands for sync(2).
        records.insert(record(Kind::LostChange, root, 0));
        // Lost names concern the handles that exist now, also after a further crash.
        let id = if change.ino == NAMES.get() { last_handle } else { 0 };
        records.replace(&change, record(Kind::LostChange, InodeNo(change.ino), id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crash_table::CrashTable;

    /// Inodes 1 to 4 are open: for writing by process 10, 20 and an unknown one, and for reading by 10.
    fn lost_files(risks: &[(Kind, u64, u64)]) -> Vec<u64> {
        let table = CrashTable::create(&Default::default()).expect("created");
        let mut records = Records::load(table.into()).expect("loaded");
        for (ino, thread, flags) in
            [(1, 10, libc::O_RDWR), (2, 20, libc::O_WRONLY), (3, 0, libc::O_RDWR), (4, 10, 0)]
        {
            records.insert(CrashRecord { thread, flags, ..record(Kind::File, InodeNo(ino), ino) });
        }
        for (kind, ino, id) in risks {
            records.insert(record(*kind, InodeNo(*ino), *id));
        }

        mark_losses(&mut records, InodeNo(9), |thread| Some(thread).filter(|thread| *thread != 0));
        records.all(Kind::LostFile).map(|file| file.ino).collect()
    }

    #[test]
    fn a_replayed_journal_leaves_only_open_data_and_what_it_lacked() {
        let table = CrashTable::create(&Default::default()).expect("created");
        let mut records = Records::load(table.into()).expect("loaded");
        for (ino, flags) in [(1, libc::O_WRONLY), (2, libc::O_WRONLY), (3, libc::O_RDONLY)] {
            records.insert(CrashRecord { flags, ..record(Kind::File, InodeNo(ino), ino) });
        }
        for ino in [NAMES.get(), 1, 3, 4] {
            records.insert(change(InodeNo(ino), Coverage::AllButOpenData));
        }
        records.insert(change(InodeNo(2), Coverage::All));
        records.insert(change(InodeNo(4), Coverage::Incomplete));

        strike_off_journaled(&mut records);
        assert_eq!(Vec::from_iter(records.all(Kind::Change).map(|change| change.ino)), [1, 4]);
    }

    #[test]
    fn lost_data_fails_only_the_descriptors_of_its_file() {
        assert_eq!(lost_files(&[]), [0; 0]);
        assert_eq!(lost_files(&[(Kind::Change, 4, 0), (Kind::LostChange, 1, 0)]), [4]);
    }

    #[test]
    fn a_lost_lock_also_fails_whatever_its_holder_may_write() {
        assert_eq!(lost_files(&[(Kind::Lock, 4, 10)]), [1, 3, 4]);
        assert_eq!(lost_files(&[(Kind::Lock, 5, 20)]), [2, 3]);
        assert_eq!(lost_files(&[(Kind::Lock, 5, 0)]), [1, 2, 3]);
    }
}
