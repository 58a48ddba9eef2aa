//! Checks the trash index against the entries.

use super::{Subject, Violations};
use crate::state::history::trash::index::{self, Bits};
use crate::state::history::trash::read_row;
use crate::state::keys::tag;
use dfs_proto::v1::ClusterRow;
use std::collections::BTreeMap;
use std::io;

/// By row of the index: the bits that only it has, or only the entries.
#[derive(Default)]
pub struct Differences(BTreeMap<Vec<u8>, u64>);

impl Differences {
    /// Takes an entry or a row of the index.
    pub fn note(&mut self, cluster: Option<&ClusterRow>, key: &[u8], value: &[u8]) -> io::Result<()> {
        let Some(cluster) = cluster else { return Ok(()) };
        let Some(index) = cluster.tree.as_ref().and_then(index::usable) else { return Ok(()) };
        let Ok(hash_key) = <&[u8; 16]>::try_from(&cluster.hash_key[..]) else { return Ok(()) };

        if key[0] == tag::TRASH_INDEX {
            *self.0.entry(key.to_vec()).or_default() ^= index::read_bitmap(key, value)?;
            return Ok(());
        }

        let (entry, row) = read_row(key, value)?;
        let mut bits = Bits::default();
        bits.add(&index, hash_key, entry, &row);
        for (key, bit) in bits.into_rows() {
            *self.0.entry(key).or_default() ^= bit;
        }
        Ok(())
    }

    pub(super) fn check(&self, violations: &mut Violations) {
        for (key, _) in self.0.iter().filter(|(_, bits)| **bits != 0) {
            violations.push(Subject::Row(key.clone()), "the trash and its index disagree");
        }
    }
}
