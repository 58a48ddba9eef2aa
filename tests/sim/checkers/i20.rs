//! I20: nothing expires earlier than its period of real time because one machine's clock is wrong.

use crate::workload::Violation;
use dfs_master::state::{self, Kv, retention, snapshots, trash};
use dfs_proto::InodeNo;
use dfs_proto::v1::TrashKey;
use std::collections::BTreeSet;
use std::io;

/// Everything in a master's state that a period protects.
#[derive(Debug, Default)]
pub struct Retained(pub BTreeSet<(&'static str, u64)>);

impl Retained {
    pub fn read(kv: &dyn Kv) -> io::Result<Self> {
        let mut all = BTreeSet::new();
        let entries = trash::entries(kv, TrashKey::default(), usize::MAX)?;
        all.extend(entries.iter().map(|(key, _)| ("trash entry", key.number)));
        all.extend(retention::holds(kv)?.iter().map(|hold| ("backup hold", hold.id)));
        all.extend(snapshots::of_directory(kv, InodeNo::ROOT)?.iter().map(|row| ("locked snapshot", row.id)));

        let log = state::audit::read::state(kv)?;
        all.extend((log.first..log.next).map(|number| ("audit record", number)));
        Ok(Self(all))
    }

    /// Moves on to a later state. No period may have ended in real time.
    pub fn advance(&mut self, later: Self) -> Result<(), Violation> {
        if let Some((kind, number)) = self.0.difference(&later.0).next() {
            return Err(format!("I20: {kind} {number} expired early"));
        }
        *self = later;
        Ok(())
    }
}
