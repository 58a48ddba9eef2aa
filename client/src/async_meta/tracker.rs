//! Dependency tracking for asynchronous metadata operations: which are unanswered, and which requests must
//! wait for them. No I/O.
//!
//! The session sends the operations in program order (`ordered_queue.rs`), and the master applies them in
//! that order. Any other request that names an inode touched by one of them is sent after its answer, so that
//! the request sees what the application has already seen.

use super::backlog::Backlog;
use super::deferred_errors::DeferredErrors;
use super::ordered_queue::QueuePosition;
use super::refused_resizes::RefusedResizes;
use crate::failures::FailureLog;
use dfs_proto::FsError;
use dfs_proto::InodeNo;
use dfs_proto::limits::BEHIND_MAX;
use dfs_proto::v1::{self, Behind as Made, WaitCause, hold, mutation, query, request};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;
use tokio::time::Instant;

/// Operations are asynchronous only if the master sent a frame this recently. A cluster that has just lost
/// power is silent.
const RECENT_FRAME: Duration = Duration::from_millis(200);
/// After a refusal, operations are synchronous for this long, so that programs get the next error directly.
const SYNCHRONOUS_AFTER_REFUSAL: Duration = Duration::from_secs(10);
/// At the limit, callers wait for one in this many operations. The master works on the rest while programs
/// submit new ones.
const DRAIN_SHARE: usize = 4;
/// The maximum number of failed creates whose cause is remembered.
const FAILED_CREATES_MAX: usize = 4096;
/// The size of the inode index above which stale entries are pruned.
const STALE_MAX: usize = 4 * BEHIND_MAX;

/// The asynchronous operations that must be answered before a request may be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Barrier {
    Nothing,
    /// Only the operation at this position.
    One(QueuePosition),
    /// All operations of this session up to this position.
    Own(QueuePosition),
    /// All operations up to this position.
    All(QueuePosition),
}

impl Barrier {
    /// All operations before this position.
    pub fn before(QueuePosition(place): QueuePosition) -> Self {
        place.checked_sub(1).map_or(Self::Nothing, |last| Self::All(QueuePosition(last)))
    }
}

/// The unanswered asynchronous metadata operations, indexed by the inodes that they touch.
#[derive(Debug, Default)]
pub(crate) struct OpTracker {
    unanswered: BTreeSet<QueuePosition>,
    /// How many of them the quotas allow.
    pub window: Option<usize>,
    backlog: Backlog,
    /// Operations before this position were acknowledged in sessions that have ended. They rely on no lease
    /// and delay no lease return.
    own_from: QueuePosition,
    /// Inodes whose leases were revoked. The unanswered operations no longer delay their return.
    revoked: HashSet<u64>,
    /// By inode: the last operation that touches it, the one that creates it, and the last one that registers
    /// an open.
    touched: HashMap<u64, QueuePosition>,
    born: HashMap<u64, QueuePosition>,
    opened: HashMap<u64, QueuePosition>,
    /// The last open for writing, which the file's commits need.
    opened_to_write: HashMap<u64, QueuePosition>,
    /// The last resize, which needs the file to be open.
    resized: HashMap<u64, QueuePosition>,
    /// The last request for a version, which needs that too.
    versioned: HashMap<u64, QueuePosition>,
    /// The last change of permissions, and the last that gives the inode another owner.
    rights_changed: HashMap<u64, QueuePosition>,
    owner_changed: HashMap<u64, QueuePosition>,
    /// The last operation of a user identity that needs to search the directory.
    searched: HashMap<u64, QueuePosition>,
    /// The last open, and the last change of permissions, of any inode.
    last_open: Option<QueuePosition>,
    last_rights_change: Option<QueuePosition>,
    /// The last operation that adds a name.
    pub last_naming: Option<QueuePosition>,
    last_frame_at: Option<Instant>,
    refused: Option<Instant>,
    pub deferred_errors: DeferredErrors,
    pub failures: FailureLog,
    pub refused_resizes: RefusedResizes,
    /// Inodes whose create failed, with the cause.
    failed_creates: HashMap<u64, FsError>,
}

impl OpTracker {
    /// Records that a frame arrived from the master.
    pub fn frame_received(&mut self, now: Instant) {
        self.last_frame_at = Some(now);
    }

    /// Whether a frame arrived from the master recently.
    pub fn has_recent_frame(&self, now: Instant) -> bool {
        self.last_frame_at.is_some_and(|at| now < at + RECENT_FRAME)
    }

    /// Whether an operation failed recently.
    pub fn has_recent_refusal(&self, now: Instant) -> bool {
        self.refused.is_some_and(|at| now < at + RECENT_FRAME)
    }

    fn limit(&self) -> usize {
        self.window.map_or(BEHIND_MAX, |window| window.min(BEHIND_MAX))
    }

    /// Whether the client may acknowledge an operation before the master applies it.
    pub fn is_allowed(&self, now: Instant) -> bool {
        self.check_allowed(now).is_ok()
    }

    /// The same, with the cause if it may not.
    pub fn check_allowed(&self, now: Instant) -> Result<(), WaitCause> {
        let follows_refusal = self.refused.is_some_and(|at| now < at + SYNCHRONOUS_AFTER_REFUSAL);
        let all_are_leased =
            self.unanswered.first().is_none_or(|oldest| *oldest >= self.own_from) && self.revoked.is_empty();
        if !self.has_recent_frame(now) || follows_refusal || !all_are_leased {
            return Err(WaitCause::Health);
        }

        match self.limit() {
            limit if self.unanswered.len() < limit => Ok(()),
            BEHIND_MAX => Err(WaitCause::Backlog),
            _ => Err(WaitCause::Quota),
        }
    }

    /// The session has ended. `next` is the next position.
    pub fn session_ended(&mut self, next: QueuePosition) {
        self.own_from = next;
    }

    /// An inode's lease was revoked. No operation is asynchronous until the unanswered ones are answered.
    pub fn revoke(&mut self, ino: u64) {
        if !self.unanswered.is_empty() {
            self.revoked.insert(ino);
        }
    }

    /// Backpressure: the barrier to wait for before more operations are acknowledged. `Nothing` below the
    /// limit.
    pub fn backpressure(&self) -> Barrier {
        let limit = self.limit().min(self.backlog.limit());
        let Some(excess) = self.unanswered.len().checked_sub(limit) else { return Barrier::Nothing };
        self.unanswered
            .iter()
            .nth(excess + limit / DRAIN_SHARE)
            .map_or_else(|| self.all(), |place| Barrier::All(*place))
    }

    /// Records an operation on these inodes that is about to be sent.
    pub fn add(&mut self, place: QueuePosition, touched: impl IntoIterator<Item = u64>, born: Option<u64>) {
        self.unanswered.insert(place);
        self.backlog.added(place, self.unanswered.len());
        self.touched.extend(touched.into_iter().chain(born).map(|ino| (ino, place)));
        self.born.extend(born.map(|ino| (ino, place)));
    }

    /// Records that an operation registers an open with the master.
    pub fn opens(&mut self, place: QueuePosition, ino: u64) {
        self.opened.insert(ino, place);
        self.last_open = Some(place);
    }

    /// The same for an open for writing.
    pub fn opens_to_write(&mut self, place: QueuePosition, ino: u64) {
        self.opens(place, ino);
        self.opened_to_write.insert(ino, place);
    }

    /// The barrier for such an open. It does not include earlier operations, which may wait for other data.
    pub fn write_open(&self, ino: u64) -> Barrier {
        let unanswered = self.opened_to_write.get(&ino).filter(|place| self.unanswered.contains(place));
        unanswered.map_or(Barrier::Nothing, |place| Barrier::One(*place))
    }

    /// Records that an operation resizes a file.
    pub fn resizes(&mut self, place: QueuePosition, ino: u64) {
        self.resized.insert(ino, place);
    }

    /// Records that an operation changes an inode's permissions.
    pub fn changes_rights(&mut self, place: QueuePosition, ino: u64, changes_owner: bool) {
        self.rights_changed.insert(ino, place);
        self.last_rights_change = Some(place);
        if changes_owner {
            self.owner_changed.insert(ino, place);
        }
    }

    /// Whether such an operation is unanswered.
    pub fn is_changing_rights(&self, ino: u64) -> bool {
        self.rights_changed.get(&ino).is_some_and(|place| self.unanswered.contains(place))
    }

    /// The same for one that gives the inode another owner.
    pub fn is_changing_owner(&self, ino: u64) -> bool {
        self.owner_changed.get(&ino).is_some_and(|place| self.unanswered.contains(place))
    }

    /// Whether a change of any inode's permissions may be unanswered.
    pub fn is_changing_any_rights(&self) -> bool {
        self.last_rights_change.is_some_and(|place| !self.is_over(Barrier::All(place)))
    }

    /// Records that an operation needs search permission on these directories.
    pub fn relies_on_path(&mut self, place: QueuePosition, dirs: &[InodeNo]) {
        self.searched.extend(dirs.iter().map(|dir| (dir.get(), place)));
    }

    /// The barrier for such operations below a directory, and for all opens.
    pub fn through(&self, dir: u64) -> Barrier {
        self.last(&self.searched, [dir]).max(self.last_open.map_or(Barrier::Nothing, Barrier::All))
    }

    /// Records that an operation keeps a version of a file.
    pub fn keeps_version(&mut self, place: QueuePosition, ino: u64) {
        self.versioned.insert(ino, place);
    }

    /// Whether such an operation is unanswered.
    pub fn is_keeping_version(&self, ino: u64) -> bool {
        self.versioned.get(&ino).is_some_and(|place| self.unanswered.contains(place))
    }

    /// An operation was answered, or never will be.
    pub fn ended(&mut self, place: QueuePosition) {
        if !self.unanswered.remove(&place) {
            return;
        }
        self.backlog.ended(place);

        match self.unanswered.first().copied() {
            None => {
                self.places().for_each(HashMap::clear);
                self.revoked.clear();
            }
            Some(oldest) if self.touched.len() > STALE_MAX => {
                self.places().for_each(|places| places.retain(|_, place| *place >= oldest));
            }
            Some(_) => {}
        }
    }

    fn places(&mut self) -> impl Iterator<Item = &mut HashMap<u64, QueuePosition>> {
        [
            &mut self.touched,
            &mut self.born,
            &mut self.opened,
            &mut self.opened_to_write,
            &mut self.resized,
            &mut self.versioned,
            &mut self.rights_changed,
            &mut self.owner_changed,
            &mut self.searched,
        ]
        .into_iter()
    }

    /// An operation on these inodes failed.
    pub fn refused(&mut self, touched: &[u64], born: Option<u64>, error: &FsError, now: Instant) {
        self.refused = Some(now);
        if self.failed_creates.len() >= FAILED_CREATES_MAX {
            self.failed_creates.clear();
        }
        self.failed_creates.extend(born.map(|ino| (ino, error.clone())));
        let all: Vec<u64> = touched.iter().copied().chain(born).collect();
        self.deferred_errors.add(&all, error);
        for ino in all {
            self.failures.record(InodeNo(ino), error);
        }
    }

    pub fn is_over(&self, after: Barrier) -> bool {
        match after {
            Barrier::Nothing => true,
            Barrier::One(place) => !self.unanswered.contains(&place),
            Barrier::Own(place) => {
                self.unanswered.range(self.own_from..).next().is_none_or(|oldest| *oldest > place)
            }
            Barrier::All(place) => self.unanswered.first().is_none_or(|oldest| *oldest > place),
        }
    }

    /// The barrier for all unanswered operations.
    pub fn all(&self) -> Barrier {
        self.unanswered.last().map_or(Barrier::Nothing, |place| Barrier::All(*place))
    }

    /// Whether an unanswered operation touches an inode.
    pub fn touches(&self, ino: u64) -> bool {
        self.touched.get(&ino).is_some_and(|place| self.unanswered.contains(place))
    }

    /// The barrier for the operations that touch an inode.
    pub fn of(&self, ino: u64) -> Barrier {
        self.last(&self.touched, [ino])
    }

    /// The barrier for the operations that touch an inode and rely on a lease. The lease is returned after
    /// them.
    pub fn leased(&self, ino: u64) -> Barrier {
        match self.of(ino) {
            _ if self.revoked.contains(&ino) => Barrier::Nothing,
            Barrier::All(place) => Barrier::Own(place),
            others => others,
        }
    }

    /// Whether the return of an inode's lease may be sent. The registration of its delegated opens overtakes
    /// operations that wait for other files' data, and then the return need not wait for those either.
    pub fn may_return(&self, ino: u64) -> bool {
        let is_registered = self.touched.get(&ino) == self.opened.get(&ino) && !self.is_being_opened(ino);
        is_registered || self.is_over(self.leased(ino))
    }

    /// Whether a name was acknowledged that the master may still refuse.
    pub fn has_uncertain_name(&self) -> bool {
        self.last_naming.is_some_and(|place| !self.is_over(Barrier::All(place)))
    }

    /// The barrier for the resizes of a file.
    pub fn last_resize(&self, ino: u64) -> Barrier {
        self.last(&self.resized, [ino])
    }

    /// The barrier for the create of an inode.
    pub fn birth(&self, ino: u64) -> Barrier {
        self.last(&self.born, [ino])
    }

    /// Whether an unanswered operation registers an open of the inode.
    pub fn is_being_opened(&self, ino: u64) -> bool {
        self.opened.get(&ino).is_some_and(|place| self.unanswered.contains(place))
    }

    /// What has to be answered before a request may be sent.
    pub fn before(&self, op: &request::Op) -> Barrier {
        if self.unanswered.is_empty() {
            return Barrier::Nothing;
        }
        match Needs::of(op) {
            Needs::Nothing => Barrier::Nothing,
            Needs::Born(ino) => self.birth(ino),
            // A create also opens the file.
            Needs::Opened(ino) => {
                let authorized = self.last_resize(ino).max(self.last(&self.versioned, [ino]));
                self.birth(ino).max(self.last(&self.opened, [ino])).max(authorized)
            }
            Needs::Settled(inos) => self.last(&self.touched, inos),
            Needs::All(_) => self.all(),
        }
    }

    /// The cause, if a request refers to an inode whose acknowledged create failed.
    pub fn failed_create(&self, op: &request::Op) -> Option<&FsError> {
        match Needs::of(op) {
            _ if self.failed_creates.is_empty() => None,
            Needs::Born(ino) | Needs::Opened(ino) => self.failed_creates.get(&ino),
            Needs::Settled(inos) | Needs::All(inos) => {
                inos.iter().find_map(|ino| self.failed_creates.get(ino))
            }
            Needs::Nothing => None,
        }
    }

    fn last<const N: usize>(&self, of: &HashMap<u64, QueuePosition>, inos: [u64; N]) -> Barrier {
        let last = inos.iter().filter_map(|ino| of.get(ino).copied()).max();
        last.filter(|place| self.unanswered.first() <= Some(place)).map_or(Barrier::Nothing, Barrier::All)
    }
}

/// The effects of asynchronous operations that must have reached the master before a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Needs {
    Nothing,
    /// An inode, whatever its names and attributes are.
    Born(u64),
    /// An inode, and this client's opens of it with the resizes and versions that they authorize.
    Opened(u64),
    /// These inodes in the state that programs have seen.
    Settled([u64; 2]),
    /// All operations, and the existence of these inodes.
    All([u64; 2]),
}

impl Needs {
    fn of(op: &request::Op) -> Self {
        let one = |ino: u64| Self::Settled([ino, ino]);
        // After a crash, no change may survive without all earlier ones.
        let last = |ino: u64| Self::All([ino, ino]);
        match op {
            request::Op::Mutation(v1::Mutation { op: Some(op) }) => match op {
                // Other clients may be waiting for the data.
                mutation::Op::Commit(op) => Self::Born(op.ino),
                mutation::Op::Create(op) => last(op.parent),
                mutation::Op::Unlink(op) => last(op.parent),
                mutation::Op::Rename(op) => Self::All([op.parent, op.new_parent]),
                mutation::Op::Link(op) => Self::All([op.ino, op.new_parent]),
                mutation::Op::SetAttr(op) => last(op.ino),
                mutation::Op::SetXattr(op) => last(op.ino),
                mutation::Op::RemoveXattr(op) => last(op.ino),
                mutation::Op::Tree(op) => last(op.ino),
                mutation::Op::Fallocate(op) => last(op.ino),
                mutation::Op::CopyRange(op) => Self::All([op.from, op.to]),
                mutation::Op::AllocChunks(_) | mutation::Op::Touch(_) | mutation::Op::ReserveInos(_) => {
                    Self::Nothing
                }
            },
            request::Op::Query(v1::Query { op: Some(op) }) => match op {
                query::Op::Lookup(op) => one(op.parent),
                query::Op::GetAttr(op) => one(op.ino),
                query::Op::ReadDir(op) => one(op.ino),
                query::Op::ReadLink(op) => one(op.ino),
                query::Op::GetXattr(op) => one(op.ino),
                query::Op::ListXattr(op) => one(op.ino),
                query::Op::GetSlices(op) => one(op.ino),
                query::Op::GetChunks(op) => one(op.ino),
                query::Op::Access(op) => one(op.ino),
                query::Op::ResolvePath(_) => Self::All([0, 0]),
                query::Op::Tree(op) if op.topic() != v1::tree_query::Topic::Space => Self::All([op.ino, 0]),
                query::Op::StatFs(_) | query::Op::Tree(_) => Self::Nothing,
            },
            request::Op::Hold(v1::Hold { op: Some(op) }) => match op {
                hold::Op::Open(op) => one(op.ino),
                // The open that it closes may be part of the file's create.
                hold::Op::Close(op) => Self::Opened(op.ino),
                hold::Op::ReportOpen(op) => Self::Opened(op.ino),
                hold::Op::Lock(op) => Self::Opened(op.ino),
                hold::Op::GetLock(op) => Self::Opened(op.ino),
                hold::Op::ReleaseLocks(op) => Self::Opened(op.ino),
                hold::Op::TakeLease(op) => one(op.ino),
                hold::Op::SealChunk(_) | hold::Op::CancelLock(_) | hold::Op::TakeRate(_) => Self::Nothing,
                hold::Op::TakeCredit(op) => Self::Opened(op.ino),
            },
            request::Op::Mutation(v1::Mutation { op: None })
            | request::Op::Query(v1::Query { op: None })
            | request::Op::Hold(v1::Hold { op: None }) => Self::Nothing,
        }
    }
}

/// Whether an operation truncates a file to zero.
pub(crate) fn empties(op: &mutation::Op) -> bool {
    matches!(op, mutation::Op::SetAttr(v1::SetAttr { size: Some(0), .. }))
}

/// The file whose size an asynchronous operation changes.
pub(crate) fn resized(op: &mutation::Op) -> Option<u64> {
    match op {
        mutation::Op::SetAttr(v1::SetAttr { ino, size: Some(_), .. })
        | mutation::Op::Fallocate(v1::Fallocate { ino, .. }) => Some(*ino),
        _ => None,
    }
}

/// The inodes that an asynchronous operation touches, and the one that it creates.
pub(crate) fn touched(op: &mutation::Op, made: &Made) -> (Vec<u64>, Option<u64>) {
    let description = op.describe();
    if description.write_path {
        // A commit is ordered with these operations, but the write path tracks its outcome.
        return (Vec::new(), None);
    }
    let changed = description.changed_inodes(made).into_iter().map(InodeNo::get).collect();
    (changed, description.created_inode(made).map(InodeNo::get))
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::ErrorCode;

    fn get_attr(ino: u64) -> request::Op {
        let op = Some(query::Op::GetAttr(v1::GetAttr { ino, generation: 0 }));
        request::Op::Query(v1::Query { op })
    }

    fn commit(ino: u64) -> request::Op {
        let op = Some(mutation::Op::Commit(v1::Commit { ino, ..v1::Commit::default() }));
        request::Op::Mutation(v1::Mutation { op })
    }

    #[test]
    fn a_query_waits_for_operations_on_its_inodes_and_data_only_for_its_file() {
        let mut tracker = OpTracker::default();
        assert_eq!((tracker.before(&get_attr(1)), tracker.all()), (Barrier::Nothing, Barrier::Nothing));
        tracker.add(QueuePosition(5), [1], Some(7));
        tracker.add(QueuePosition(6), [1], Some(8));
        tracker.add(QueuePosition(9), [1, 7], None);
        assert_eq!(
            [7, 8, 9].map(|ino| tracker.before(&get_attr(ino))),
            [Barrier::All(QueuePosition(9)), Barrier::All(QueuePosition(6)), Barrier::Nothing]
        );
        assert_eq!(
            [7, 8, 1].map(|ino| tracker.before(&commit(ino))),
            [Barrier::All(QueuePosition(5)), Barrier::All(QueuePosition(6)), Barrier::Nothing]
        );

        // Answers may come in any order.
        tracker.ended(QueuePosition(6));
        assert!(
            !tracker.is_over(Barrier::All(QueuePosition(5)))
                && !tracker.is_over(Barrier::All(QueuePosition(6)))
                && tracker.is_over(Barrier::All(QueuePosition(4)))
        );

        tracker.ended(QueuePosition(5));
        assert!(tracker.is_over(Barrier::All(QueuePosition(6))) && !tracker.is_over(tracker.all()));
        assert_eq!(
            (tracker.before(&commit(7)), tracker.before(&get_attr(8))),
            (Barrier::Nothing, Barrier::Nothing)
        );

        tracker.ended(QueuePosition(9));
        assert!(
            tracker.touched.is_empty()
                && tracker.born.is_empty()
                && tracker.is_over(Barrier::All(QueuePosition(9)))
        );
    }

    #[test]
    fn operations_of_a_lost_session_retain_no_lease_and_allow_no_asynchronous_ones() {
        let mut tracker = OpTracker::default();
        let now = Instant::now();
        tracker.frame_received(now);
        tracker.add(QueuePosition(5), [1], None);
        assert!(tracker.is_allowed(now) && !tracker.is_over(tracker.leased(1)));

        tracker.session_ended(QueuePosition(6));
        assert!(
            !tracker.is_allowed(now) && tracker.is_over(tracker.leased(1)) && !tracker.is_over(tracker.of(1))
        );

        tracker.add(QueuePosition(6), [1], None);
        assert!(!tracker.is_over(tracker.leased(1)));
        tracker.ended(QueuePosition(6));
        assert!(tracker.is_over(tracker.leased(1)) && !tracker.is_allowed(now));

        tracker.ended(QueuePosition(5));
        assert!(tracker.is_allowed(now));
    }

    #[test]
    fn no_operation_is_applied_without_those_acknowledged_before_it() {
        let mut tracker = OpTracker::default();
        tracker.add(QueuePosition(5), [1], Some(7));
        let truncate = mutation::Op::SetAttr(v1::SetAttr { ino: 9, size: Some(0), ..v1::SetAttr::default() });
        let create = mutation::Op::Create(v1::Create { parent: 8, ..v1::Create::default() });
        for change in [truncate, create] {
            let op = request::Op::Mutation(v1::Mutation { op: Some(change) });
            assert_eq!(tracker.before(&op), Barrier::All(QueuePosition(5)));
        }
    }

    #[test]
    fn no_operation_is_asynchronous_while_the_master_is_silent_refuses_or_is_busy() {
        let mut tracker = OpTracker::default();
        let now = Instant::now();
        assert!(!tracker.is_allowed(now));
        tracker.frame_received(now);
        assert!(tracker.is_allowed(now) && !tracker.is_allowed(now + RECENT_FRAME));

        tracker.refused(&[3, 4], Some(6), &ErrorCode::ErrorNoSpace.into(), now);
        assert!(tracker.failed_create(&commit(6)).is_some() && tracker.failed_create(&commit(3)).is_none());
        assert!(tracker.deferred_errors.report_to_mutation(4).is_err());

        let later = now + SYNCHRONOUS_AFTER_REFUSAL / 2;
        tracker.frame_received(later);
        assert!(!tracker.is_allowed(later));
        tracker.frame_received(now + SYNCHRONOUS_AFTER_REFUSAL);
        assert!(tracker.is_allowed(now + SYNCHRONOUS_AFTER_REFUSAL));
        for seq in 0..BEHIND_MAX as u64 {
            tracker.add(QueuePosition(seq), [seq], None);
        }

        assert!(!tracker.is_allowed(now + SYNCHRONOUS_AFTER_REFUSAL));
        let backpressure = tracker.backpressure();
        assert_eq!(backpressure, Barrier::All(QueuePosition((BEHIND_MAX / DRAIN_SHARE) as u64)));
        tracker.ended(QueuePosition(3));
        assert!(
            tracker.is_allowed(now + SYNCHRONOUS_AFTER_REFUSAL)
                && tracker.backpressure() == Barrier::Nothing
                && !tracker.is_over(backpressure)
        );
    }
}
