//! Refused resizes on which later writes relied. Those writes must not be committed: after a refused
//! truncation they would mix with the old content, and after a lost session the file's version no longer
//! shows whether another client has changed it. No I/O.

use dfs_proto::limits::BEHIND_MAX;
use dfs_proto::v1::Timestamp;
use std::collections::HashMap;

#[derive(Debug, Default)]
pub(crate) struct RefusedResizes {
    count: u64,
    /// By inode: the number of its last refusal, and when its buffered writes were dropped.
    files: HashMap<u64, (u64, Option<Timestamp>)>,
}

impl RefusedResizes {
    pub fn count(&self) -> u64 {
        self.count
    }

    pub fn add(&mut self, ino: u64) {
        self.count += 1;
        if self.files.len() >= 4 * BEHIND_MAX {
            self.files
                .retain(|_, (number, dropped)| dropped.is_none() || self.count - *number < BEHIND_MAX as u64);
        }
        self.files.insert(ino, (self.count, None));
    }

    pub fn writes_dropped(&mut self, ino: u64, now: Timestamp) {
        self.files.entry(ino).and_modify(|(_, dropped)| *dropped = Some(now));
    }

    /// Whether a commit that began at this count, with data that was `written` then, must fail.
    pub fn bars(&self, ino: u64, count: u64, written: Option<Timestamp>) -> bool {
        let predates = |dropped: Timestamp| written.is_some_and(|written| written.key() <= dropped.key());
        self.files.get(&ino).is_some_and(|(number, dropped)| dropped.is_none_or(predates) || *number > count)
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
        let [early, late] = [1, 2].map(|seconds| Timestamp { seconds, nanos: 0 });
        assert!(refused.bars(7, refused.count(), Some(late)) && !refused.bars(8, before, None));
        refused.writes_dropped(7, early);
        assert!(refused.bars(7, before, Some(late)) && refused.bars(7, refused.count(), Some(early)));
        assert!(!refused.bars(7, refused.count(), Some(late)));
    }
}
