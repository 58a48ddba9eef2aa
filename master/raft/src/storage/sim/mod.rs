//! Simulated storage: an in-memory disk that outlives a master, on which the simulator restarts it.
//!
//! It keeps exactly what a disk would keep. A log entry is durable once its sync has completed, and is lost
//! if the master dies before.

mod kv;

use super::join_marker;
use super::log_record::{StoredId, StoredPayload};
use super::raft_meta::{AppliedRow, Vote};
use crate::state::{self, keys};
use bytes::Bytes;
use dfs_env::defect::{self, Defect};
use kv::{Left, SimKv};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The storage of one simulated master. Keep it outside of the master, and start the master on it again after
/// a crash.
#[derive(Default)]
pub struct SimStorage {
    pub(crate) kv: SimKv,
    pub(crate) snapshots: Mutex<Vec<(AppliedRow, Bytes)>>,
    log: Mutex<Log>,
    /// How long a sync takes.
    sync: Mutex<Duration>,
    failing: std::sync::atomic::AtomicBool,
    /// A crash keeps what the state store has synced, as with fjall.
    durable: Mutex<bool>,
    owner: Mutex<Option<(String, u64)>>,
    /// The contents of the files `JOINING` and `PEERS`, if they exist.
    pub(crate) joining: Mutex<Option<Vec<u8>>>,
    pub(crate) marks: Mutex<Option<Vec<u8>>>,
}

#[derive(Default, Clone)]
pub(crate) struct Log {
    pub(crate) vote: Option<Vote>,
    pub(crate) purged: Option<StoredId>,
    pub(crate) entries: BTreeMap<u64, (StoredId, StoredPayload)>,
    /// Entries from here on are not on disk yet.
    pub(crate) synced: u64,
    /// The commit index on disk, and the one to write with the next entries.
    pub(crate) committed: Option<StoredId>,
    pub(crate) to_note: Option<StoredId>,
}

impl SimStorage {
    /// Empty storage whose syncs take no time.
    #[must_use]
    pub fn new() -> Arc<Self> {
        Arc::new(Self::default())
    }

    /// Empty storage whose syncs take this long.
    #[must_use]
    pub fn with_sync_time(sync: Duration) -> Arc<Self> {
        Arc::new(Self { sync: Mutex::new(sync), ..Self::default() })
    }

    /// Empty storage that keeps the state's rows in `rows`.
    #[must_use]
    pub fn with_store(rows: Box<dyn state::Kv>) -> Arc<Self> {
        Arc::new(Self { kv: SimKv::new(rows), ..Self::default() })
    }

    /// From now on a crash keeps what the state store has synced.
    pub fn make_durable(&self) {
        *self.durable.lock() = true;
    }

    pub(crate) fn is_durable(&self) -> bool {
        *self.durable.lock()
    }

    /// From now on a sync takes this long.
    pub fn set_sync_time(&self, sync: Duration) {
        *self.sync.lock() = sync;
    }

    /// Simulates a machine crash. The log loses a random part of its unsynced entries. The state store loses
    /// nothing, its unflushed rows, or everything unless it is durable. `draw` returns random numbers.
    ///
    /// # Errors
    /// When the state cannot be read.
    pub fn crash(&self, draw: &mut dyn FnMut() -> u64) -> io::Result<Crashed> {
        let mut log = self.log();
        let unsynced = log.entries.range(log.synced..).count() as u64;
        let kept = draw() % (unsynced + 1);
        let end = log.entries.range(log.synced..).nth(usize::try_from(kept).unwrap_or(usize::MAX));
        if let Some(end) = end.map(|(index, _)| *index) {
            log.entries.split_off(&end);
        }
        log.synced = log.entries.last_key_value().map_or(log.synced, |(last, _)| log.synced.max(last + 1));
        drop(log);
        let worst = if self.is_durable() { Left::Flushed } else { Left::Nothing };
        let left = [Left::All, Left::Flushed, worst][usize::try_from(draw() % 3).unwrap_or(0)];
        self.kv.crash(left)?;
        Ok(Crashed { entries_lost: unsynced - kept, state_lost: left != Left::All })
    }

    /// Makes this storage a copy of `other`. The next start rebuilds the state store, unless it is durable. A
    /// copy of empty storage is a new disk.
    ///
    /// # Errors
    /// When the state cannot be read.
    pub fn copy_from(&self, other: &Self) -> io::Result<()> {
        fn copy<T: Clone>(to: &Mutex<T>, from: &Mutex<T>) {
            let value = from.lock().clone();
            *to.lock() = value;
        }
        copy(&self.log, &other.log);
        copy(&self.snapshots, &other.snapshots);
        copy(&self.owner, &other.owner);
        copy(&self.joining, &other.joining);
        copy(&self.marks, &other.marks);

        self.kv.crash(Left::Nothing)?;
        if other.is_durable() {
            self.make_durable();
            let rows = other.kv.all()?.into_iter().map(|(key, value)| (key, Some(value)));
            self.kv().apply(&state::write_set(rows))?;
        }
        self.kv().flush()
    }

    /// Whether the master has voted for the cluster's founder and is not a member yet.
    #[must_use]
    pub fn is_founding(&self) -> bool {
        self.joining.lock().as_deref() == Some(join_marker::FOUNDING)
    }

    /// Whether a master has started on this storage and is not joining.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.owner.lock().is_some() && self.joining.lock().is_none()
    }

    /// Flips a bit in the newest checkpoint and empties the state store, so that the next start must do
    /// without both. False: there is no spare checkpoint.
    ///
    /// # Errors
    /// When the state cannot be read.
    pub fn rot_snapshot(&self, draw: &mut dyn FnMut() -> u64) -> io::Result<bool> {
        if !self.has_spare_snapshot() {
            return Ok(false);
        }
        let mut kept = self.snapshots.lock();
        let mut bytes = kept[0].1.to_vec();
        let bit = usize::try_from(draw() % (bytes.len() as u64 * 8)).unwrap_or(0);
        bytes[bit / 8] ^= 1 << (bit % 8);
        kept[0].1 = bytes.into();
        drop(kept);
        self.kv.crash(Left::Nothing)?;
        Ok(true)
    }

    /// The last entry that is applied in the state.
    ///
    /// # Errors
    /// When the state cannot be read.
    pub fn applied(&self) -> io::Result<Option<u64>> {
        let row = self.kv().get(&[keys::tag::RAFT])?;
        Ok(row.map(|row| AppliedRow::read(&row)).transpose()?.and_then(|row| row.last()).map(|id| id.index))
    }

    /// Whether the state can be rebuilt without the newest checkpoint. It cannot if a leader has just sent
    /// that one: the log then begins after it, and the state store is its only other copy until the next
    /// checkpoint.
    #[must_use]
    pub fn has_spare_snapshot(&self) -> bool {
        if self.is_durable() {
            return false;
        }

        let kept = self.snapshots.lock();
        let older = kept.get(1).map(|(row, _)| row.last().map(|id| id.index));
        let purged = self.log().purged.as_ref().map(|id| id.2);
        // With this defect the log always begins after the newest checkpoint, which the simulator must
        // detect.
        older.is_some_and(|last| last >= purged || defect::has(Defect::PurgedEarly))
    }

    /// The digest of the state after each entry that was applied since the last call: index and digest.
    #[must_use]
    pub fn take_digests(&self) -> Vec<(u64, u64)> {
        self.kv.take_digests()
    }

    /// From now on every sync fails, as on a broken disk; or works again.
    pub fn fail_syncs(&self, failing: bool) {
        self.failing.store(failing, std::sync::atomic::Ordering::SeqCst);
    }

    /// The state that the master has applied.
    #[must_use]
    pub fn kv(&self) -> &dyn state::Kv {
        &self.kv
    }

    pub(crate) fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock()
    }

    /// Records the owner of this storage and, if the storage is new, whether its master is joining.
    ///
    /// # Errors
    /// When it is another's already.
    pub(crate) fn claim(
        &self,
        cluster: &str,
        node: u64,
        joining: bool,
    ) -> Result<(), super::start_error::StartError> {
        let mut owner = self.owner.lock();
        match owner.as_ref() {
            Some((its_cluster, its_node)) if its_cluster != cluster || *its_node != node => {
                Err(super::start_error::StartError::Usage(format!(
                    "the storage belongs to master {its_node} of cluster {its_cluster}"
                )))
            }
            Some(_) => Ok(()),
            None => {
                *owner = Some((cluster.to_owned(), node));
                *self.joining.lock() = joining.then(Vec::new);
                Ok(())
            }
        }
    }

    pub(crate) async fn sync(&self) -> io::Result<()> {
        let sync = *self.sync.lock();
        if !sync.is_zero() {
            tokio::time::sleep(sync).await;
        }
        if self.failing.load(std::sync::atomic::Ordering::SeqCst) {
            return Err(io::Error::other("the simulated disk does not sync"));
        }
        Ok(())
    }
}

/// What a crash lost.
#[derive(Clone, Copy, Debug)]
pub struct Crashed {
    pub entries_lost: u64,
    pub state_lost: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::disk::Flushed;
    use crate::log::sim::SimLog;

    #[tokio::test]
    async fn only_what_was_synced_outlives_a_restart() {
        let storage = SimStorage::with_sync_time(Duration::from_millis(20));
        let log = SimLog::open(Arc::clone(&storage));
        let entry = |index| (StoredId(1, 1, index), StoredPayload { kind: 0, data: Bytes::new() });
        let (sender, receiver) = tokio::sync::oneshot::channel();
        log.append(vec![entry(0), entry(1)], Flushed::Caller(sender)).await.unwrap();
        receiver.await.unwrap().unwrap();
        let (sender, _receiver) = tokio::sync::oneshot::channel();
        let unfinished = log.append(vec![entry(2)], Flushed::Caller(sender));
        assert!(futures::FutureExt::now_or_never(unfinished).is_none());
        assert_eq!(log.read(0, 9, usize::MAX).len(), 3);
        let log = SimLog::open(storage);
        assert_eq!(log.read(0, 9, usize::MAX).len(), 2);
    }

    #[test]
    fn storage_of_another_master_is_refused() {
        let storage = SimStorage::new();
        storage.claim("c", 1, false).unwrap();
        storage.claim("c", 1, false).unwrap();
        assert!(storage.claim("c", 2, false).unwrap_err().to_string().contains("master 1"));
    }
}
