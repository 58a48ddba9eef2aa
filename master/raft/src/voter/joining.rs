//! The joining state: a master with an empty disk, or an older copy of its directory, is in it until it has
//! caught up.
//!
//! It may have voted in this term, and it may have acknowledged entries that it no longer has. So it is
//! *joining*, recorded durably before its directory is used. A joining master neither votes nor leads. Its
//! acknowledgements count once it is admitted (`membership/admission_after_disk_loss.rs`). It is a member
//! when it has also applied a commit that the leader made in its own term.
//!
//! ```text
//! empty directory
//!   └─> unconfirmed ──(admission, or a vote for the founder)──> admitted ──(applied a commit)──> member
//!        │     ^─────────────────────(rollback.rs)─────────────────┴───────────────────────────────┤
//!        └──(all masters are empty: this one forms the cluster)────────────────────────────────────^
//! ```
//!
//! While a cluster is formed, all masters but its founder are joining. Only the founder can be a candidate
//! whose log has nothing but the cluster's first entry, and nothing is committed at that time. So such a
//! candidate gets the vote of a joining master, and that master has nothing to have forgotten: it is
//! admitted, also after a restart. Rollback detection covers it like a member, since its directory may be a
//! copy from that time.

use crate::storage::files::write_marker;
use crate::storage::join_marker::{FILE, FOUNDING};
use crate::storage::raft_meta::{LogId, Vote};
use dfs_env::Disk;
use dfs_env::disk::if_exists;
use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::watch;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Unconfirmed,
    Admitted,
    Member,
}

/// Whether this master is joining.
pub struct Joining {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    stage: watch::Sender<Stage>,
    /// The leader that the voters confirmed last, and the entry of the membership that they were counted by.
    confirmed: Mutex<Option<(Vote, Option<LogId>)>>,
    /// What must be applied before this master may vote.
    goal: Mutex<Option<LogId>>,
    /// Held while a master that has caught up ends joining, and while a detected rollback is recorded.
    pub transition: tokio::sync::Mutex<()>,
}

impl Joining {
    /// Reads the joining state of a data directory.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn of_dir(disk: &Arc<dyn Disk>, dir: &Path) -> io::Result<Self> {
        let stage = match if_exists(disk.read(&dir.join(FILE)))?.as_deref() {
            None => Stage::Member,
            Some(FOUNDING) => Stage::Admitted,
            Some(_) => Stage::Unconfirmed,
        };
        Ok(Self {
            disk: Arc::clone(disk),
            dir: dir.to_owned(),
            stage: watch::Sender::new(stage),
            confirmed: Mutex::default(),
            goal: Mutex::default(),
            transition: tokio::sync::Mutex::default(),
        })
    }

    pub fn active(&self) -> bool {
        *self.stage.borrow() != Stage::Member
    }

    /// Whether this master's acknowledgements may count in quorums.
    pub fn is_admitted(&self) -> bool {
        *self.stage.borrow() != Stage::Unconfirmed
    }

    /// Waits until this master is not admitted.
    pub async fn until_not_admitted(&self) {
        drop(self.stage.subscribe().wait_for(|stage| *stage == Stage::Unconfirmed).await);
    }

    /// Records that the voters of the membership in entry `members` have confirmed `leader`.
    pub fn confirm(&self, leader: Vote, members: Option<LogId>) {
        *self.confirmed.lock() = Some((leader, members));
    }

    /// Whether [`Self::confirm`] was last called with these.
    pub fn is_confirmed(&self, leader: &Vote, members: Option<&LogId>) -> bool {
        *self.confirmed.lock() == Some((*leader, members.copied()))
    }

    /// Admits this master until it stops.
    pub fn admit(&self) {
        self.stage.send_if_modified(|stage| {
            let due = *stage == Stage::Unconfirmed;
            if due {
                *stage = Stage::Admitted;
            }
            due
        });
    }

    /// Admits this master durably, because it has voted for the cluster's founder. Blocks.
    ///
    /// # Errors
    /// When the note cannot be written.
    pub fn admit_as_founding(&self) -> io::Result<()> {
        self.write(FOUNDING)?;
        self.admit();
        Ok(())
    }

    /// Withdraws this master's admission at once; [`Self::save`] makes that durable. False: it was not
    /// admitted.
    pub fn begin_again(&self) -> bool {
        if self.is_admitted() {
            *self.goal.lock() = None;
            *self.confirmed.lock() = None;
        }
        self.stage
            .send_if_modified(|stage| std::mem::replace(stage, Stage::Unconfirmed) != Stage::Unconfirmed)
    }

    /// Records durably that this master is joining. Blocks.
    ///
    /// # Errors
    /// When the note cannot be written.
    pub fn save(&self) -> io::Result<()> {
        self.write(b"")
    }

    fn write(&self, content: &[u8]) -> io::Result<()> {
        write_marker(&*self.disk, &self.dir, FILE, content)
    }

    /// Whether a candidate whose log ends with `last` may be voted for.
    pub fn may_vote(&self, last: Option<&LogId>) -> bool {
        !self.active() || last.is_none_or(|last| last.index == 0)
    }

    /// Takes the leader's commit index into account, and returns whether this master has caught up with
    /// `applied`.
    pub fn caught_up(&self, leader: &Vote, commit: Option<&LogId>, applied: Option<&LogId>) -> bool {
        let mut goal = self.goal.lock();
        if goal.is_none() {
            *goal = commit.filter(|commit| commit.leader_id.term == leader.leader_id().term).copied();
        }
        goal.is_some_and(|goal| applied.is_some_and(|applied| *applied >= goal))
    }

    /// Ends joining, durably. Blocks.
    ///
    /// # Errors
    /// When the note cannot be removed; then this master goes on joining.
    pub fn end(&self) -> io::Result<()> {
        if_exists(self.disk.remove(&self.dir.join(FILE)))?;
        self.disk.sync_dir(&self.dir)?;
        self.stage.send_replace(Stage::Member);
        Ok(())
    }
}

/// The refusal of an append. Leaders compare the text.
pub const NOT_ADMITTED: &str = "this master is joining and counts in no quorum yet";
/// The refusal of an empty append that follows an entry which the log lacks. Leaders compare the text.
pub const LOG_MISSING: &str = "this master is joining and lacks the entries that it once acknowledged";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::join_marker;
    use dfs_env::Env;
    use dfs_env::disk::RealDisk;
    use openraft::CommittedLeaderId;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(term, 1), index)
    }

    #[test]
    fn a_joining_master_votes_once_it_has_what_a_leader_committed_in_its_own_term() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!Joining::of_dir(&Env::real().disk, dir.path()).unwrap().active());
        join_marker::create(&RealDisk, dir.path()).unwrap();

        let joining = Joining::of_dir(&Env::real().disk, dir.path()).unwrap();
        assert!(joining.active() && joining.may_vote(Some(&id(0, 0))) && !joining.may_vote(Some(&id(1, 4))));
        let leader = Vote::new_committed(3, 1);
        // A new leader does not know yet what was committed before it.
        assert!(!joining.caught_up(&leader, Some(&id(2, 7)), Some(&id(2, 7))));
        assert!(!joining.caught_up(&leader, Some(&id(3, 9)), Some(&id(2, 8))));

        // The goal does not move away while commits go on.
        assert!(joining.caught_up(&leader, Some(&id(3, 20)), Some(&id(3, 9))));
        joining.end().unwrap();
        assert!(joining.may_vote(Some(&id(1, 4))));
        assert!(!Joining::of_dir(&Env::real().disk, dir.path()).unwrap().active());
    }

    #[test]
    fn only_a_vote_for_the_founder_admits_across_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let reopen = || Joining::of_dir(&Env::real().disk, dir.path()).unwrap();
        join_marker::create(&RealDisk, dir.path()).unwrap();
        reopen().admit();
        assert!(!reopen().is_admitted());
        reopen().admit_as_founding().unwrap();
        let joining = reopen();
        assert!(joining.active() && joining.is_admitted());
        joining.end().unwrap();
        assert!(joining.begin_again() && !joining.begin_again() && !joining.is_admitted());
        joining.save().unwrap();
        assert!(reopen().active() && !reopen().is_admitted());
    }

    #[test]
    fn a_rollback_withdraws_the_admission_of_a_founding_master() {
        let dir = tempfile::tempdir().unwrap();
        join_marker::create(&RealDisk, dir.path()).unwrap();
        let joining = Joining::of_dir(&Env::real().disk, dir.path()).unwrap();
        joining.admit_as_founding().unwrap();
        assert!(joining.begin_again() && !joining.is_admitted());
        joining.save().unwrap();
        assert!(!Joining::of_dir(&Env::real().disk, dir.path()).unwrap().is_admitted());
    }
}
