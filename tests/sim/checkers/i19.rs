//! I19: acknowledged data is not discarded because time passed.
//!
//! This is for files whose writes never conflict. After the outage such a file holds exactly the
//! acknowledged records, and those of each client in their order. `i18.rs` covers files with conflicts.

use crate::workload::Violation;
use std::collections::BTreeMap;

/// An acknowledged write at the end of a file.
#[derive(Clone, Copy, Debug)]
pub struct Write {
    pub client: usize,
    pub record: u64,
}

pub fn check(writes: &[Write], stored: &[u64]) -> Result<(), Violation> {
    let mut last_positions = BTreeMap::new();
    for Write { client, record } in writes {
        let violation = |what| Err(format!("I19: record {record} of client {client} {what}: {stored:?}"));
        let mut positions = (0..stored.len()).filter(|position| stored[*position] == *record);
        let Some(position) = positions.next() else { return violation("is lost") };
        if positions.next().is_some() {
            return violation("is stored twice");
        }
        if last_positions.insert(client, position).is_some_and(|last| last > position) {
            return violation("has overtaken an earlier one");
        }
    }

    match stored.iter().find(|record| !writes.iter().any(|write| write.record == **record)) {
        Some(record) => Err(format!("I19: record {record} was never acknowledged: {stored:?}")),
        None => Ok(()),
    }
}

#[test]
fn each_record_is_stored_once_and_in_order() {
    let writes = [(0, 1), (1, 2), (0, 3)].map(|(client, record)| Write { client, record });
    assert_eq!(check(&writes, &[2, 1, 3]), Ok(()));
    for wrong in [&[1, 2][..], &[1, 2, 3, 2], &[3, 2, 1], &[1, 2, 0, 3]] {
        assert!(check(&writes, wrong).is_err(), "{wrong:?}");
    }
}
