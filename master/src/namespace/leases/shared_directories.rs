//! Directories that several sessions change in turn.
//!
//! While the turns are regular, a session returns its lease after the last change of its turn, before the next
//! session needs it. If changes keep waiting for recalls all the same, the directory enters shared mode:
//! responses grant no lease on it. A session that asks for a lease explicitly still gets one.

use dfs_proto::{InodeNo, SessionId};
use std::collections::HashMap;
use std::time::Duration;

/// A directory is shared once this many turns in a row, at most `PAUSE` apart, have met another session.
const TURNS: u32 = 4;
const PAUSE: Duration = Duration::from_millis(200);
/// Each further one allows for one turn that meets none, up to this count.
const CREDIT_MAX: u32 = 32;
/// A regular turn has at most this many changes, and the next one begins within `REGULAR_PAUSE`.
const REGULAR_MAX: u32 = 4;
const REGULAR_PAUSE: Duration = Duration::from_secs(1);
/// The most directories that are tracked.
const TRACKED_MAX: usize = 16_384;

#[derive(Clone, Copy, Debug)]
struct Turns {
    /// The session that made the last change, and when its turn began.
    session: SessionId,
    since: Duration,
    /// The contended turns in a row.
    count: u32,
    /// The number of changes in this turn and in the two before it; 0: there was no such turn.
    lengths: [u32; 3],
}

/// The recent changes of directories. No I/O.
#[derive(Debug, Default)]
pub struct SharedDirectories(HashMap<InodeNo, Turns>);

impl SharedDirectories {
    /// Records that a session has changed a directory's entries. `is_contended`: another session had a lease or
    /// a claim on it. Returns whether the next change will probably be another session's.
    pub fn changed(&mut self, dir: InodeNo, session: SessionId, is_contended: bool, now: Duration) -> bool {
        if self.0.len() >= TRACKED_MAX {
            self.0.clear();
        }

        let first = Turns { session, since: now, count: 0, lengths: [0; 3] };
        let turns = self.0.entry(dir).or_insert(first);
        if turns.session != session {
            let before = if now <= turns.since + REGULAR_PAUSE { *turns } else { first };
            let streak = if now <= turns.since + PAUSE { turns.count } else { 0 };
            let count = match streak {
                count if is_contended => (count + 1).min(CREDIT_MAX),
                // Shared mode itself leaves no lease to meet, so it ends only gradually.
                count @ TURNS.. => count - 1,
                _ => 0,
            };
            *turns = Turns { count, lengths: [0, before.lengths[0], before.lengths[1]], ..first };
        }

        let [length, others_length, own_length] = &mut turns.lengths;
        *length = length.saturating_add(1);
        // A consumer's first turn usually matches the producer's.
        let expected = if *own_length > 0 { *own_length } else { *others_length };
        *length == expected && *length <= REGULAR_MAX
    }

    /// Records a change under the write lease. Any other inode than a tracked directory is ignored.
    pub fn changed_asynchronously(&mut self, ino: InodeNo, session: SessionId) {
        if let Some(turns) = self.0.get_mut(&ino).filter(|turns| turns.session == session) {
            turns.lengths[0] = turns.lengths[0].saturating_add(1);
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
            directories.changed(DIR, SessionId(*session), true, now);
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

    #[test]
    fn the_end_of_a_regular_turn_is_predicted() {
        let mut directories = SharedDirectories::default();
        let ends = [1, 1, 2, 1, 1, 2, 1, 1, 1]
            .map(|session| directories.changed(DIR, SessionId(session), false, Duration::ZERO));
        assert_eq!(ends.map(u8::from), [0, 0, 0, 0, 1, 1, 0, 1, 0]);
        assert!(!directories.is_shared(DIR, Duration::ZERO));
    }

    #[test]
    fn shared_mode_ends_when_the_sessions_stop_meeting() {
        let mut directories = SharedDirectories::default();
        for is_contended in [true, false] {
            for turn in 0..u64::from(2 * CREDIT_MAX) {
                directories.changed(DIR, SessionId(turn % 2), is_contended, Duration::ZERO);
            }
            assert_eq!(directories.is_shared(DIR, Duration::ZERO), is_contended);
        }
    }

    #[test]
    fn a_first_turn_is_expected_to_match_the_one_before() {
        let mut directories = SharedDirectories::default();
        directories.changed(DIR, SessionId(1), false, Duration::ZERO);
        directories.changed_asynchronously(DIR, SessionId(1));

        let mut ends_turn = || directories.changed(DIR, SessionId(2), true, Duration::ZERO);
        assert_eq!([ends_turn(), ends_turn()], [false, true]);
    }
}
