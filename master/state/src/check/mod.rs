//! The invariant checker: reads the whole state and verifies I10, and that every row has the rows it depends
//! on. It is the state machine's part of `dfs fsck`, and the oracle of its tests.
//!
//! It reads each row once, and copies the fields that it needs into temporary tables (`state/sort/`). Every
//! rule is then a merge join of tables in the same order, so memory does not grow with the state.
//!
//! Looking rows up instead would cost several random reads for each file. Comparing sums of key ranges shows
//! only equality, and many rules are inequalities or span three tables.

mod counters;
mod data;
mod found;
mod history;
mod records;
mod repairable_faults;
mod sessions;
mod tree;
mod violations;

use super::keys;
use super::kv::Kv;
use super::sort::{Cursor, Proto, Scratch, Table, Workspace};
use dfs_proto::v1;
use found::Found;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use violations::{Subject, Violations};

type Comparison = fn(&mut Found, &mut Violations);

/// The steps after the rows are read. Some derive tables that later ones need.
const COMPARISONS: [(&str, Comparison); Check::COMPARISONS] = [
    ("names", tree::check_names),
    ("inodes", tree::check_inodes),
    ("slices and extents", data::check_slices),
    ("chunks", data::check_chunks),
    ("snapshots and the trash", history::check),
    ("usage", tree::usage::check),
    ("sessions", sessions::check),
    ("counters", counters::check),
];

/// Describes the violations; empty if the state is consistent. It works in memory.
pub fn check_invariants(kv: &dyn Kv) -> Vec<String> {
    let mut check = Check::default();
    let (from, to) = keys::everything();
    let scanned = kv.scan(&from, &to, &mut |key, value| {
        check.row(key, value);
        ControlFlow::Continue(())
    });
    match scanned {
        Ok(()) => check.findings().problems,
        Err(error) => vec![format!("the store cannot be read: {error}")],
    }
}

/// A check of a state that is read row by row. The default one keeps its tables in memory.
pub struct Check {
    found: Found,
    violations: Violations,
}

impl Default for Check {
    fn default() -> Self {
        Self::within(&Workspace::in_memory())
    }
}

impl Check {
    /// The number of steps that [`Check::finish`] announces.
    pub const COMPARISONS: usize = 8;

    pub fn new(scratch: Arc<dyn Scratch>) -> Self {
        Self::within(&Workspace::new(scratch))
    }

    fn within(workspace: &Workspace) -> Self {
        Self { found: Found::new(workspace), violations: Violations::new(workspace) }
    }

    /// Adds the next row, in key order. The Raft layer's own rows are not part of the state.
    pub fn row(&mut self, key: &[u8], value: &[u8]) {
        if let Err(error) = self.found.add_row(key, value) {
            self.violations.push(&Subject::Nothing, error.to_string());
        }
    }

    /// How many inodes and chunks there were so far.
    ///
    /// # Errors
    /// When the scratch has failed.
    pub fn seen(&self) -> io::Result<(u64, u64)> {
        self.found.workspace.status()?;
        Ok((self.found.tables.inodes.len(), self.found.tables.chunks.len()))
    }

    /// Compares the rows. It calls `begins` with what each step checks.
    ///
    /// # Errors
    /// When the scratch has failed.
    pub fn finish(self, begins: &dyn Fn(&'static str)) -> io::Result<Report> {
        let Self { mut found, mut violations } = self;
        let mut faults = Table::new(&found.workspace);
        if found.has_cluster {
            for (name, compare) in COMPARISONS {
                begins(name);
                compare(&mut found, &mut violations);
            }
            repairable_faults::list(&found, &violations.subjects, &mut faults);
        } else if found.rows > 0 {
            violations.push(&Subject::Nothing, "there are rows but no cluster row");
        }

        let faults = faults.drain();
        found.workspace.status()?;
        Ok(Report {
            problems: violations.into_texts(),
            mended: found.cluster.mended,
            faults,
            workspace: found.workspace,
        })
    }

    /// Compares the rows, and collects all faults in memory.
    pub fn findings(self) -> Findings {
        let collected = self.finish(&|_| {}).and_then(|mut report| {
            let faults = report.next_faults(usize::MAX)?;
            Ok(Findings { problems: report.problems, faults, mended: report.mended })
        });
        collected.unwrap_or_else(|error| Findings {
            problems: vec![format!("the check failed: {error}")],
            ..Findings::default()
        })
    }
}

/// What a check has found.
pub struct Report {
    /// A description of each violation. If there are too many, the last line counts the rest.
    pub problems: Vec<String>,
    /// How many Mend commands the state had applied.
    pub mended: u64,
    faults: Cursor<Proto<v1::Fault>>,
    workspace: Workspace,
}

impl Report {
    /// The next repairable faults, in repair order. One fault covers all the violations of its subject.
    ///
    /// # Errors
    /// When the scratch has failed.
    pub fn next_faults(&mut self, limit: usize) -> io::Result<Vec<v1::Fault>> {
        let faults = self.faults.by_ref().take(limit).map(|Proto(fault)| fault).collect();
        self.workspace.status()?;
        Ok(faults)
    }
}

/// A [`Report`] with all of its faults.
#[derive(Default, Debug)]
pub struct Findings {
    pub problems: Vec<String>,
    pub faults: Vec<v1::Fault>,
    pub mended: u64,
}
