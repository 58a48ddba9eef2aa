//! Shared mode: directories that several sessions change in turn. Responses grant no lease on them, because
//! the next change would have to recall it. A session that asks for a lease explicitly still gets one.

use dfs_proto::{InodeNo, SessionId};
use std::collections::HashMap;
use std::time::Duration;

/// A directory is shared once the changing session has alternated this often, never more than `PAUSE` apart.
const TURNS: u32 = 4;
const PAUSE: Duration = Duration::from_millis(200);
/// The most directories that are tracked.
const TRACKED_MAX: usize = 16_384;

#[derive(Clone, Copy, Debug)]
struct Turns {
    /// The session that made the last change, and when its turn began.
    session: SessionId,
    since: Duration,
    count: u32,
}

/// The recent synchronous changes of directories. No I/O.
#[derive(Debug, Default)]
pub struct SharedDirectories(HashMap<InodeNo, Turns>);

impl SharedDirectories {
    /// Records that a session has changed a directory's entries.
    pub fn changed(&mut self, dir: InodeNo, session: SessionId, now: Duration) {
        if self.0.len() >= TRACKED_MAX {
            self.0.clear();
        }
        let turns = self.0.entry(dir).or_insert(Turns { session, since: now, count: 0 });
        if turns.session != session {
            let before = if now <= turns.since + PAUSE { turns.count } else { 0 };
            *turns = Turns { session, since: now, count: before.saturating_add(1) };
        }
    }

    #[must_use]
    pub fn is_shared(&self, dir: InodeNo, now: Duration) -> bool {
        self.0.get(&dir).is_some_and(|turns| turns.count >= TURNS && now <= turns.since + PAUSE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: InodeNo = InodeNo(7);

    /// Whether the directory is shared after each of these changes, which are `step` apart.
    fn shared(sessions: &[u64], step: Duration) -> Vec<bool> {
        let mut directories = SharedDirectories::default();
        let mut now = Duration::ZERO;
        let after = |session: &u64| {
            now += step;
            directories.changed(DIR, SessionId(*session), now);
            directories.is_shared(DIR, now)
        };
        sessions.iter().map(after).collect()
    }

    #[test]
    fn a_directory_is_shared_while_sessions_alternate_quickly() {
        let yes = true;
        let no = false;
        assert_eq!(shared(&[1, 2, 1, 2, 3, 3, 3, 3], PAUSE / 2), [no, no, no, no, yes, yes, yes, no]);
        assert_eq!(shared(&[1; 8], PAUSE / 2), [no; 8]);
        assert_eq!(shared(&[1, 2, 1, 2, 1, 2, 1, 2], PAUSE * 2), [no; 8]);
    }
}
