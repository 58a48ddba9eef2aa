//! High-water marks: what each other master has acknowledged to this one, or committed as its leader.
//! `membership/rollback.rs` compares a master's log with them.
//!
//! A mark is a lower bound that stays true for as long as the other master keeps its data directory. So the
//! file `PEERS` may be old, missing or damaged: that only hides a rollback.
//!
//! A leader that was killed has forgotten up to 2 s of acknowledgements.

use crate::RaftConfig;
use crate::codec::{MarkRow, MarksRow};
use crate::storage::raft_meta::{self, LogId, Vote};
use dfs_env::Env;
use dfs_proto::checksum::crc32c;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub(crate) const FILE: &str = "PEERS";
const SAVE_EVERY: Duration = Duration::from_secs(2);

/// The newest leader that a master has accepted, and the last committed entry that it has acknowledged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Mark {
    pub leader: Vote,
    pub committed: Option<LogId>,
}

impl From<&MarkRow> for Mark {
    fn from(row: &MarkRow) -> Self {
        let leader = row.leader.as_ref().map(Into::into).unwrap_or_default();
        Self { leader, committed: raft_meta::log_id(row.committed.as_ref()) }
    }
}

impl From<&Mark> for MarkRow {
    fn from(mark: &Mark) -> Self {
        Self {
            leader: Some((&mark.leader).into()),
            committed: raft_meta::log_id_row(mark.committed.as_ref()),
        }
    }
}

/// The marks of all other masters.
#[derive(Default)]
pub struct Marks(Mutex<BTreeMap<u64, Mark>>);

impl Marks {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Mark>> {
        self.0.lock()
    }

    /// Records an acknowledgement of master `id`.
    pub fn raise(&self, id: u64, to: Mark) {
        let mut marks = self.lock();
        let mark = marks.entry(id).or_default();
        if to.leader > mark.leader {
            mark.leader = to.leader;
        }
        mark.committed = mark.committed.max(to.committed);
    }

    /// The mark of master `id`, for a message to it.
    pub fn row(&self, id: u64) -> Option<MarkRow> {
        self.lock().get(&id).map(Into::into)
    }

    fn encode(&self) -> Vec<u8> {
        let marks = self.lock().iter().map(|(id, mark)| (*id, mark.into())).collect();
        let mut bytes = MarksRow { marks }.encode_to_vec();
        bytes.extend(crc32c(&bytes).to_le_bytes());
        bytes
    }

    /// Loads what [`Self::encode`] wrote; false if the bytes are damaged.
    fn decode(&self, bytes: &[u8]) -> bool {
        let whole = bytes.split_last_chunk().filter(|(row, sum)| crc32c(row).to_le_bytes() == **sum);
        let Some(Ok(row)) = whole.map(|(row, _)| MarksRow::decode(row)) else { return false };
        for (id, mark) in &row.marks {
            self.raise(*id, mark.into());
        }
        true
    }
}

/// Keeps the marks across restarts.
pub struct MarksFile {
    env: Env,
    path: PathBuf,
    marks: Arc<Marks>,
    /// What was written last. Held while the file is replaced.
    saved: Mutex<Vec<u8>>,
}

impl MarksFile {
    /// Reads the saved marks into `marks`.
    pub fn load(env: &Env, config: &RaftConfig, marks: Arc<Marks>) -> Arc<Self> {
        let path = config.dir.join(FILE);
        if env.disk.read(&path).is_ok_and(|bytes| !marks.decode(&bytes)) {
            tracing::warn!("the file {FILE} is damaged and is ignored; the master writes a new one");
        }
        Arc::new(Self { env: env.clone(), path, saved: Mutex::new(marks.encode()), marks })
    }

    /// Writes the marks if they have changed. Blocks.
    pub fn save(&self) {
        let mut saved = self.saved.lock();
        let bytes = self.marks.encode();
        if bytes == *saved {
            return;
        }

        match self.env.disk.replace(&self.path, &bytes) {
            Ok(()) => *saved = bytes,
            // The log reports a full or broken disk.
            Err(error) => tracing::debug!(%error, "cannot write the file {FILE}"),
        }
    }

    /// Saves the marks periodically.
    pub async fn keep(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SAVE_EVERY).await;
            let file = Arc::clone(&self);
            let saving = self.env.blocking(move || {
                file.save();
                Ok(())
            });
            if saving.await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::tests::any_log_id;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn marks_only_rise_and_are_read_back_unless_a_bit_has_flipped(
            first in any_log_id(), second in any_log_id(), bit: usize,
        ) {
            let mark = |id: LogId| Mark {
                leader: Vote::new_committed(id.leader_id.term, id.leader_id.node_id),
                committed: Some(id),
            };
            let marks = Marks::default();
            marks.raise(2, mark(first));
            marks.raise(2, mark(second));
            let mut bytes = marks.encode();
            let read = Marks::default();
            prop_assert!(read.decode(&bytes));
            prop_assert_eq!(read.row(2), Some((&mark(first.max(second))).into()));
            let bit = bit % (8 * bytes.len());
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(!Marks::default().decode(&bytes));
        }
    }
}
