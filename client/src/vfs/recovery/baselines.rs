//! The table of [`Baseline`]s, for files with an uncertain commit or a lost lease. No I/O.

use super::plan::{Baseline, UncertainCommit};
use dfs_proto::InodeNo;
use dfs_proto::v1::{self, Attr, Slice};
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;

/// Limit on the uncertain commits of a file. Only the last few can concern data that is still buffered.
const UNCERTAIN_MAX: usize = 16;

/// Its lock is taken after the lease table's, and nothing is called under it.
#[derive(Default)]
pub(in crate::vfs) struct Baselines(Mutex<HashMap<InodeNo, Baseline>>);

/// What the table needs to know of a commit once it is answered.
pub(in crate::vfs) struct SentCommit {
    pub(super) ino: InodeNo,
    pub(super) effect: UncertainCommit,
    prepares: bool,
    confirms: bool,
}

impl SentCommit {
    pub fn of(commit: &v1::Commit) -> Self {
        let slice = |&v1::CommitSlice { file_offset, chunk, chunk_offset, length, envelope, .. }| Slice {
            file_offset,
            chunk,
            chunk_offset,
            length,
            envelope,
        };

        let slices = commit.slices.iter().map(slice).collect();
        Self {
            ino: InodeNo(commit.ino),
            effect: UncertainCommit { slices, mtime: commit.mtime, ctime: commit.ctime },
            prepares: commit.prepare,
            confirms: commit.confirms.is_some_and(|outcome| outcome != v1::Confirmed::default()),
        }
    }
}

impl Baselines {
    pub(super) fn lock(&self) -> MutexGuard<'_, HashMap<InodeNo, Baseline>> {
        self.0.lock()
    }

    /// Records a commit that succeeded with these attributes. `is_lost`: its lease has been lost since.
    pub fn succeeded(&self, commit: SentCommit, attr: &Attr, is_lost: bool) {
        if commit.confirms || is_lost {
            let mut table = self.lock();
            let baseline = table.entry(commit.ino).or_default();
            let confirmed = baseline.uncertain.pop_if(|_| commit.confirms);
            if is_lost {
                baseline.attr = Some(*attr);
                baseline.slices.extend(confirmed.iter().flat_map(|prepared| &prepared.slices));
                baseline.slices.extend(&commit.effect.slices);
            }
        }

        if commit.prepares {
            self.may_have_succeeded(commit);
        }
    }

    pub fn may_have_succeeded(&self, commit: SentCommit) {
        if commit.effect.ctime.is_none() {
            // It only decides a prepared commit, which is already listed.
            return;
        }

        let mut table = self.lock();
        let uncertain = &mut table.entry(commit.ino).or_default().uncertain;
        if uncertain.len() == UNCERTAIN_MAX {
            uncertain.remove(0);
        }
        uncertain.push(commit.effect);
    }

    /// This client has removed the file's last name, which is no conflict.
    pub fn unlinked(&self, ino: InodeNo) {
        if let Some(attr) = self.lock().get_mut(&ino).and_then(|baseline| baseline.attr.as_mut()) {
            attr.nlink = 0;
        }
    }

    pub fn forget(&self, ino: InodeNo) {
        self.lock().remove(&ino);
    }

    /// Forgets all but the uncertain commits, whose data may still be buffered when the next lease is lost.
    pub(super) fn regained(&self, ino: InodeNo) {
        if let Some(baseline) = self.lock().get_mut(&ino) {
            *baseline =
                Baseline { uncertain: std::mem::take(&mut baseline.uncertain), ..Baseline::default() };
        }
    }
}
