//! Refused resizes on which later writes relied. Those writes must not be committed: after a refused truncation they would mix
//! with the old content, and after a lost session the file's version no longer shows whether another client has changed it. No I/O.

use dfs_proto::limits::BEHIND_MAX;
use std::collections::HashMap;

#[derive(Debug, Default)]
pub(crate) struct RefusedResizes {
    count: u64,
    /// By inode: the number of its last refusal, and whether its buffered writes still have to be dropped.
    files: HashMap<u64, (u64, bool)>,
}

impl RefusedResizes {
    pub fn count(&self) -> u64 {
        self.count
    }

    pub fn add(&mut self, ino: u64) {
        self.count += 1;
        if self.files.len() >= 4 * BEHIND_MAX {
            self.files
                .retain(|_, (number, has_writes)| *has_writes || self.count - *number < BEHIND_MAX as u64);
        }
        self.files.insert(ino, (self.count, true));
    }

    pub fn writes_dropped(&mut self, ino: u64) {
        self.files.entry(ino).and_modify(|(_, has_writes)| *has_writes = false);
    }

    /// Whether a commit that began at this count must fail.
    pub fn bars(&self, ino: u64, count: u64) -> bool {
        self.files.get(&ino).is_some_and(|(number, has_writes)| *has_writes || *number > count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commits_of_later_writes_pass() {
        let mut refused = RefusedResizes::default();
        let before = refused.count();
        refused.add(7);
        assert!(refused.bars(7, refused.count()) && !refused.bars(8, before));
        refused.writes_dropped(7);
        assert!(refused.bars(7, before) && !refused.bars(7, refused.count()));
    }
}
