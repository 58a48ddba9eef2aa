//! I17: the audit log has each acknowledged change of a directory's names exactly once. The check of I10
//! verifies its hash chain.

use crate::workload::Violation;
use dfs_master::state::Kv;
use dfs_master::state::audit::{paths, read};
use dfs_proto::InodeNo;
use dfs_proto::monitor::chain;
use std::collections::BTreeMap;

const NAME_CHANGES: [&str; 7] = ["create", "mkdir", "symlink", "link", "rename", "unlink", "rmdir"];

pub fn check(kv: &dyn Kv, acknowledged: &BTreeMap<InodeNo, u64>) -> Result<(), Violation> {
    let unreadable = |error: std::io::Error| format!("I17: {error}");
    let mut records = Vec::new();
    while (records.len() as u64) < read::state(kv).map_err(unreadable)?.next {
        let page = read::page(kv, records.len() as u64).map_err(unreadable)?;
        for block in &page.blocks {
            records.extend(chain::decode(block)?.records);
        }
        if page.next != records.len() as u64 {
            return Err(format!("I17: there is a gap before record {}", page.next));
        }
    }

    records.retain(|record| record.error.is_empty() && NAME_CHANGES.contains(&record.op.as_str()));
    for (dir, changes) in acknowledged {
        let prefix = paths::with(kv, |paths| paths.of_name(*dir, b"")).map_err(unreadable)?;
        let recorded = records.iter().filter(|record| record.path.starts_with(&prefix)).count() as u64;
        if recorded != *changes {
            return Err(format!("I17: {recorded} records for {changes} changes of {prefix:?}"));
        }
    }
    Ok(())
}
