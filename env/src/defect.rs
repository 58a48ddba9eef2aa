//! Fault injection for the checkers: deliberate defects that a test enables to verify that its checker
//! detects them.
//!
//! The defects exist only with the feature `defects`, which only tests enable.

/// A deliberate violation of a protocol rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// A client says that it has given a lease back, and goes on believing in it for a moment.
    LateInvalidation,
    /// A new leader waits for nobody who may hold leases.
    NoGrace,
    /// A lease is given although somebody else holds one that excludes it.
    GrantedTwice,
    /// A daemon says that an append is on disk before its fdatasync.
    AckBeforeSync,
    /// A daemon takes appends of an epoch that has ended.
    EpochUnchecked,
    /// A daemon follows a master of another cluster history.
    HistoryUnchecked,
    /// A snapshot lacks the recorded answers that retries are recognised by.
    AnswersLost,
    /// The log is purged up to the newest snapshot, not up to the older of two.
    PurgedEarly,
    /// A client commits bytes that the daemons have, but not on their disks.
    CommittedUnsynced,
    /// A chunk daemon truncates a replica when it is fenced, before any seal is committed.
    CutEarly,
    /// Sealing a chunk drops the commits that are prepared of its bytes.
    PreparedDropped,
    /// A daemon obeys the orders of a leader that was replaced.
    TermUnchecked,
    /// A master with an empty disk acknowledges appends and read barriers at once.
    WipedMasterCounts,
    /// A master does not check whether its data directory is an older copy.
    RollbackUnnoticed,
    /// A leader sends an append again if it is not answered within a heartbeat interval.
    SlowAppendResent,
    /// A follower gets no heartbeats, and starts elections, while a large append or a snapshot is on its way.
    SilentTransfer,
    /// The leader places a chunk with fewer replicas than `min_replicas`.
    QuorumIgnored,
    /// The leader keeps no chunks for a backup.
    BackupNotHeld,
    /// The leader takes a snapshot without the changes that clients buffer.
    NoWriteBarrier,
    /// The leader gives up the replicas before the fragments have been read back.
    FragmentsUnverified,
    /// The same for the objects in a bucket.
    ObjectsUnverified,
    /// The leader deletes objects without regard to the copies of its cluster.
    ClaimsIgnored,
    /// The leader lease does not end with its time.
    LeaderLeaseEndless,
    /// A leader answers hellos and keep-alives under a leader lease from before they arrived.
    LeaderLeaseExtendsSessions,
    /// A client that returns from an outage goes on as if it had lost no lock.
    LostLockUnfenced,
    /// A client drops a file's buffered data when a call that waits for it times out.
    TimedOutDataDropped,
    /// A master takes Raft messages from a master of another cluster history.
    ForeignLogAccepted,
    /// A master takes its machine's wall clock for the cluster time.
    OwnClockTrusted,
    /// The leader never counts the dead bytes inside extents.
    DeadBytesKept,
    /// The leader keeps a tenant's trash and versions beyond the history allowance.
    AllowanceIgnored,
    /// A mass-change alert protects the trash of every directory.
    AlertUnscoped,
    /// A change list omits the ranges that have become holes.
    HolesUnlisted,
    /// A client removes and renames asynchronously without regard to the sticky bit.
    StickyBitIgnored,
    /// A client judges a directory by its mode alone before it changes an entry asynchronously.
    AclIgnored,
    /// The leader grants a range that another session's range lease has.
    RangesOverlap,
    /// A master acknowledges a write to its log before the sync.
    LogUnsynced,
    /// A starting master does not write the sync journal back to the log.
    JournalIgnored,
    /// A master reuses its sync journal without syncing the log file first.
    JournalOverwritten,
    /// A new file gets its name before its contents are synced.
    ReplacementUnsynced,
    /// The directory is not synced after a new file has got its name.
    RenameUnsynced,
    /// The checksum of a log record does not cover its position.
    PositionUnchecked,
    /// A starting master takes any damage in its last log file for a torn write.
    DamageTruncated,
    /// A master goes on after a failed sync of its log.
    FailedSyncIgnored,
    /// A starting master reads its log from the page cache, which may have what a failed sync has dropped.
    PageCacheTrusted,
    /// A checkpoint gets its name before it is synced.
    CheckpointUnsynced,
    /// A starting master does not finish the batch in the redo journal.
    RedoJournalIgnored,
    /// A master trusts an unsynced state store after a power loss.
    RebootUnnoticed,
    /// A master preallocates no blocks for its log.
    LogSpaceNotHeld,
}

impl Defect {
    /// All of them.
    pub const ALL: [Self; 48] = [
        Self::LateInvalidation,
        Self::NoGrace,
        Self::GrantedTwice,
        Self::RangesOverlap,
        Self::AckBeforeSync,
        Self::EpochUnchecked,
        Self::HistoryUnchecked,
        Self::AnswersLost,
        Self::PurgedEarly,
        Self::CommittedUnsynced,
        Self::CutEarly,
        Self::PreparedDropped,
        Self::TermUnchecked,
        Self::WipedMasterCounts,
        Self::RollbackUnnoticed,
        Self::ForeignLogAccepted,
        Self::SlowAppendResent,
        Self::SilentTransfer,
        Self::QuorumIgnored,
        Self::BackupNotHeld,
        Self::NoWriteBarrier,
        Self::FragmentsUnverified,
        Self::ObjectsUnverified,
        Self::ClaimsIgnored,
        Self::LeaderLeaseEndless,
        Self::LeaderLeaseExtendsSessions,
        Self::LostLockUnfenced,
        Self::TimedOutDataDropped,
        Self::OwnClockTrusted,
        Self::DeadBytesKept,
        Self::AllowanceIgnored,
        Self::AlertUnscoped,
        Self::HolesUnlisted,
        Self::StickyBitIgnored,
        Self::AclIgnored,
        Self::LogUnsynced,
        Self::JournalIgnored,
        Self::JournalOverwritten,
        Self::ReplacementUnsynced,
        Self::RenameUnsynced,
        Self::PositionUnchecked,
        Self::DamageTruncated,
        Self::FailedSyncIgnored,
        Self::PageCacheTrusted,
        Self::CheckpointUnsynced,
        Self::RedoJournalIgnored,
        Self::RebootUnnoticed,
        Self::LogSpaceNotHeld,
    ];
}

#[cfg(feature = "defects")]
thread_local! {
    static DEFECT: std::cell::Cell<Option<Defect>> = const { std::cell::Cell::new(None) };
}

/// Switches a defect on for everything that runs on this thread, or off.
#[cfg(feature = "defects")]
pub fn set(defect: Option<Defect>) {
    DEFECT.set(defect);
}

/// Whether this is to be done wrong.
#[cfg(feature = "defects")]
#[must_use]
pub fn has(defect: Defect) -> bool {
    DEFECT.get() == Some(defect)
}

/// Whether this is to be done wrong: never.
#[cfg(not(feature = "defects"))]
#[must_use]
pub const fn has(_: Defect) -> bool {
    false
}
