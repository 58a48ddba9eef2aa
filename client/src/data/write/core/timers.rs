//! The periodic tick, which writes back data that no caller waits for.

use super::Core;
use std::time::Duration;

impl Core {
    /// Runs the timers: abandons stalled chunks, fails data that has no space, and writes back old data.
    pub fn tick(&mut self, now: Duration) {
        self.check_chunks(now);
        let mut due = Vec::new();
        let mut without_space = Vec::new();
        let mut to_confirm = Vec::new();
        for (ino, inode) in &self.inodes {
            if inode.is_clean() {
                continue;
            }

            if inode.must_confirm(now) {
                to_confirm.push(*ino);
            }

            // Dropping the data of a commit in flight could reorder commits.
            let has_data = inode.oldest_uncommitted().is_some() || inode.extents.unsent() > 0;
            if has_data
                && inode.committing.is_none()
                && let Some(error) = self.no_space_error(inode)
            {
                without_space.push((*ino, error));
                continue;
            }

            let is_old = |since: Option<Duration>| {
                since.is_some_and(|since| now.saturating_sub(since) >= self.settings.write_behind / 2)
            };
            let unsent = is_old(inode.extents.oldest_unsent());
            if unsent || is_old(inode.oldest_unasked()) {
                due.push((*ino, unsent));
            }
        }

        for (ino, error) in without_space {
            tracing::error!(%ino, %error, "the chunk daemons are full and data was lost");
            self.fail_inode(ino, &error, now);
        }
        for (ino, unsent) in due {
            self.start_write_back(ino, unsent, now);
        }

        self.confirm_soon(to_confirm, now);
        self.flush_batch(now);
        self.dispatch(now);
    }
}
