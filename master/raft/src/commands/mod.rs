//! The command interface of consensus: all that `raft/` knows about file system commands.
//!
//! Raft treats a [`Command`] and its [`Outcome`] as opaque. It calls this module to pack commands into a log
//! entry, to refuse commands while the disks are full, to estimate the cost of an entry, to apply it, and to
//! read the feature level and the cluster history.

use crate::state::work::{self, Estimator};
use crate::state::{
    self, Applied, Kv, WriteSet, cluster_row, fail, feature_level, is_answered, is_undecided,
};
use crate::storage::files::invalid;
use bytes::Bytes;
use dfs_env::Clock;
use dfs_proto::operation::{Cost, FullDisk};
use dfs_proto::v1::{self, Batch, ErrorCode, Timestamp};
use dfs_proto::{FeatureLevel, FsError, SessionId, limits};
use prost::Message;
use std::io;

/// The work that a log entry may have, unless it is one command.
pub const ENTRY_WORK: u64 = work::ENTRY;

/// The feature level of the applied state.
///
/// # Errors
/// When the store cannot be read, or is of a level that this program does not support.
pub fn applied_level(kv: &dyn Kv) -> io::Result<FeatureLevel> {
    feature_level::current(kv)
}

/// The cluster history of the applied state, as a number; None before the cluster's first command.
///
/// # Errors
/// When the store cannot be read.
pub fn applied_history(kv: &dyn Kv) -> io::Result<Option<u64>> {
    let history = cluster_row(kv)?.map(|row| dfs_proto::history::of_hash_key(&row.hash_key));
    history.map(|digits| u64::from_str_radix(&digits, 16).map_err(invalid)).transpose()
}

/// Stamps commands with the leader's time, later than the stamp before unless that command was a rewind.
struct Stamps {
    term: u64,
    last: Timestamp,
}

impl Stamps {
    /// The next stamp: the clock's time, or the least time after the last stamp when the clock is behind.
    fn next(&mut self, clock: Timestamp) -> Timestamp {
        let after = if self.last.nanos == 999_999_999 {
            Timestamp { seconds: self.last.seconds + 1, nanos: 0 }
        } else {
            Timestamp { nanos: self.last.nanos + 1, ..self.last }
        };
        self.last = if clock.key() > after.key() { clock } else { after };
        self.last
    }
}

/// An encoded [`Batch`] that grows command by command, so that none is copied first.
struct Packed {
    bytes: Vec<u8>,
    commands: usize,
}

impl Packed {
    /// The protobuf tag before each command: its field number and the length-delimited wire type.
    const COMMAND: u8 = 0x12;

    fn new(level: FeatureLevel) -> Self {
        let bytes =
            Batch { version: feature_level::batch_version(level), commands: Vec::new() }.encode_to_vec();
        Self { bytes, commands: 0 }
    }

    /// Adds a command. False: it does not fit into this entry.
    fn add(&mut self, command: &v1::Command) -> bool {
        if self.commands == limits::BATCH_COMMANDS_MAX {
            return false;
        }
        let before = self.bytes.len();
        self.bytes.push(Self::COMMAND);
        command.encode_length_delimited(&mut self.bytes).expect("a vector grows as needed");
        if self.commands > 0 && self.bytes.len() > limits::BATCH_BYTES_MAX {
            self.bytes.truncate(before);
            return false;
        }
        self.commands += 1;
        true
    }

    fn into_bytes(mut self) -> Bytes {
        // The log keeps it for a while.
        self.bytes.shrink_to_fit();
        self.bytes.into()
    }
}

/// A command to replicate. Opaque to `raft/`.
pub type Command = v1::Command;
/// The result of one command. Opaque to `raft/`.
pub type Outcome = Applied;

/// Encodes commands into log entries. Owned by the proposer task.
pub(crate) struct Packer {
    stamps: Stamps,
    /// Caches the feature level of the applied state.
    applied_level: FeatureLevel,
    estimator: Estimator,
}

impl Packer {
    pub fn new() -> Self {
        Self {
            stamps: Stamps { term: 0, last: Timestamp::default() },
            applied_level: FeatureLevel::V1,
            estimator: Estimator::default(),
        }
    }

    /// Begins an entry of `term`. `first` is the command that will be added first: it decides the batch
    /// version.
    pub fn begin(
        &mut self,
        kv: &dyn Kv,
        term: u64,
        clock: &dyn Clock,
        first: Option<&Command>,
    ) -> io::Result<Packing<'_>> {
        if self.stamps.term != term {
            // All entries of earlier leaders are applied before this one leads: their last stamp is in the
            // state.
            let row = cluster_row(kv)?;
            self.stamps.last = row.and_then(|row| row.now).unwrap_or_default();
            self.stamps.term = term;
        }

        let clock = Timestamp::from_system(clock.system());
        if self.applied_level < FeatureLevel::NEWEST {
            self.applied_level = feature_level::current(kv)?;
        }

        let applied = self.applied_level;
        let level = first.map_or(applied, |first| level_for(applied, first));
        self.estimator.begin_entry();
        Ok(Packing {
            stamps: &mut self.stamps,
            estimator: &mut self.estimator,
            clock,
            applied,
            level,
            batch: Packed::new(level),
        })
    }
}

/// The feature level of a batch that begins with `command`.
fn level_for(applied: FeatureLevel, command: &Command) -> FeatureLevel {
    FeatureLevel::supported(feature_level::raised_by(command).get()).map_or(applied, |to| to.max(applied))
}

/// One log entry that is being filled.
pub struct Packing<'p> {
    stamps: &'p mut Stamps,
    estimator: &'p mut Estimator,
    clock: Timestamp,
    /// The feature levels of the applied state and of this batch.
    applied: FeatureLevel,
    level: FeatureLevel,
    batch: Packed,
}

/// The result of [`Packing::add`].
#[allow(clippy::large_enum_variant, reason = "it is matched at once and never stored")]
pub enum Added {
    Yes,
    /// The command must begin the next entry.
    NextEntry,
    /// The command must not enter the log.
    Refused(Outcome),
}

impl Packing<'_> {
    /// The work that a command would add to the entry. Marks a long one, so that no master applies it on the
    /// thread that answers heartbeats.
    pub fn estimate(&mut self, kv: &dyn Kv, command: &mut Command) -> u64 {
        // If the store cannot be read, applying the command reports that.
        let work = self.estimator.estimate(kv, command).unwrap_or(ENTRY_WORK);
        command.is_long = work > ENTRY_WORK / 8 && self.level >= FeatureLevel::V7;
        work
    }

    /// Stamps a command with the leader's time and adds it.
    pub fn add(&mut self, command: &mut Command) -> Added {
        if level_for(self.applied, command) > self.level {
            // It raises the level, so it begins a batch of the newer version.
            return Added::NextEntry;
        }

        // The audit log begins with the first batch of level 5.
        command.actor.take_if(|_| self.level < FeatureLevel::V5);
        // A master of an older release must never find a command in the log that it would apply differently.
        if let Err(error) = feature_level::check(self.level, command) {
            return Added::Refused(fail(command, error));
        }

        // A session frame can be larger than a Raft message, and an entry that cannot be replicated would
        // block the log.
        if command.session != 0 && command.encoded_len() > limits::BATCH_BYTES_MAX {
            let text = format!("the request is larger than {} bytes", limits::BATCH_BYTES_MAX);
            return Added::Refused(fail(command, dfs_proto::FsError::new(v1::ErrorCode::ErrorTooBig, text)));
        }

        // A command that has to wait for the next entry gets a later stamp there.
        command.now = Some(self.stamps.next(self.clock));
        if !self.batch.add(command) {
            return Added::NextEntry;
        }

        if let Some(v1::command::Body::System(system)) = &command.body
            && let Some(v1::system::Op::SetTime(set)) = &system.op
            && let Some(to_ms) = set.rewind_to_ms.or(set.advance_to_ms)
        {
            self.stamps.last = Timestamp::from_millis(to_ms);
        }
        Added::Yes
    }

    /// The entry's payload.
    pub fn finish(self) -> Bytes {
        self.batch.into_bytes()
    }
}

/// The refusal of a command while the masters' disks are full; None if it may still be proposed.
/// `everything`: the disk takes no entry at all. Every entry of the log must have been applied to `kv`.
pub fn full_disk_refusal(kv: &dyn Kv, command: &Command, everything: bool) -> Option<Outcome> {
    let mutates = matches!(command.body, Some(v1::command::Body::Mutation(_)));
    let sessions =
        command.earlier.iter().map(|before| before.session).chain([command.session]).map(SessionId);
    let answered = mutates && is_answered(kv, sessions, command.seq).unwrap_or(true);
    let allowed = command.execution().full_disk == FullDisk::Allowed;
    let ends = mutates && (command.begun || allowed);

    // A retry of a completed command gets its stored outcome, and a partly applied command must be able to
    // finish.
    if !everything && (answered || ends || allowed) {
        return None;
    }

    // Do not report a definite refusal if the command was applied, an earlier session of the client may still
    // apply it, or its outcome is unknown.
    let undecided = answered || ends || is_undecided(kv, command).unwrap_or(true);
    let code = if undecided { ErrorCode::ErrorUnavailable } else { ErrorCode::ErrorNoSpace };
    let failure: v1::Failure = FsError::new(code, "the masters are out of disk space").into();

    Some(match command.body {
        Some(v1::command::Body::System(_)) => {
            let body = Some(v1::system_answer::Body::Failure(failure));
            Applied::System(v1::SystemAnswer { body })
        }
        Some(v1::command::Body::Mutation(_)) | None => {
            Applied::Answer(v1::Answer { body: Some(v1::answer::Body::Failure(failure)) })
        }
    })
}

/// The decoded commands of a log entry.
pub struct Decoded(Batch);

impl Decoded {
    pub fn of(payload: Bytes) -> io::Result<Self> {
        Batch::decode(payload).map(Self).map_err(invalid)
    }

    /// Whether applying the commands may take more than a few milliseconds.
    pub fn is_expensive(&self) -> bool {
        self.0.commands.iter().any(|command| command.is_long || command.execution().cost == Cost::ManyRows)
    }
}

/// Reads the rows that the first commands will need, by running them without keeping the result. Returns how
/// many: it stops at the work of one entry.
pub fn prefetch(kv: &dyn Kv, clock: &dyn Clock, mut commands: Vec<Command>) -> io::Result<usize> {
    let mut estimator = Estimator::default();
    let mut work = 0;
    let mut count = 0;
    while let Some(command) = commands.get_mut(count).filter(|_| work < ENTRY_WORK) {
        work += estimator.estimate(kv, command)?;
        count += 1;
        command.now = Some(Timestamp::from_system(clock.system()));
        if let Some(behind) = &mut command.behind {
            // That commit may still be queued.
            behind.needs = 0;
        }
    }

    commands.truncate(count);
    let batch = Batch { version: feature_level::batch_version(applied_level(kv)?), commands };
    state::kv::at_one_moment(kv, |kv| state::apply(kv, &batch)).map(|_| count)
}

/// Runs an entry's commands against `kv`, which stays unchanged. Returns the writes, one outcome for each
/// command, and the entry's feature level. `decoded` saves decoding `payload` again.
pub fn apply(
    kv: &dyn Kv,
    payload: Bytes,
    decoded: Option<Decoded>,
) -> io::Result<(WriteSet, Vec<Outcome>, FeatureLevel)> {
    let Decoded(batch) = decoded.map_or_else(|| Decoded::of(payload), Ok)?;
    let (writes, outcomes) = state::apply(kv, &batch)?;
    Ok((writes, outcomes, feature_level::of_batch(batch.version)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::BATCH_VERSION;
    use proptest::prelude::*;

    #[test]
    fn a_prefetch_stops_at_the_work_of_one_entry() {
        let commit =
            v1::Commit { ino: 2, slices: vec![v1::CommitSlice::default(); 1024], ..v1::Commit::default() };
        let mutation = v1::Mutation { op: Some(v1::mutation::Op::Commit(commit)) };
        let command = Command { body: Some(v1::command::Body::Mutation(mutation)), ..Command::default() };

        let clock = dfs_env::Env::real().clock;
        assert_eq!(prefetch(&state::MemKv::default(), &*clock, vec![command; 10]).unwrap(), 4);
    }

    #[test]
    fn what_is_packed_one_by_one_is_a_batch_that_fits_into_an_entry() {
        let set_xattr = |bytes: usize| {
            let change = v1::SetXattr { ino: 7, value: vec![1_u8; bytes].into(), ..v1::SetXattr::default() };
            let change = v1::Mutation { op: Some(v1::mutation::Op::SetXattr(change)) };
            v1::Command {
                session: 3,
                cred: Some(v1::Cred::nobody()),
                body: Some(v1::command::Body::Mutation(change)),
                ..v1::Command::default()
            }
        };

        for (bytes, taken) in [
            (0, limits::BATCH_COMMANDS_MAX),
            (limits::BATCH_BYTES_MAX / 2 - 99, 2),
            (limits::BATCH_BYTES_MAX / 2, 1),
            (limits::BATCH_BYTES_MAX, 1),
        ] {
            let mut packed = Packed::new(FeatureLevel::NEWEST);
            assert!((0..taken).all(|_| packed.add(&set_xattr(bytes))) && !packed.add(&set_xattr(bytes)));
            let batch = Batch { version: BATCH_VERSION, commands: vec![set_xattr(bytes); taken] };
            assert!(packed.into_bytes() == batch.encode_to_vec(), "{bytes}");
        }
    }

    proptest! {
        #[test]
        fn stamps_only_rise_and_follow_the_clock_when_they_can(
            start in (0_i64..9, 0_u32..1_000_000_000),
            clocks in prop::collection::vec(
                (0_i64..9, prop_oneof![0_u32..3, 999_999_997_u32..1_000_000_000]),
                1..30,
            ),
        ) {
            let mut stamps = Stamps { term: 1, last: Timestamp { seconds: start.0, nanos: start.1 } };
            for (seconds, nanos) in clocks {
                let before = stamps.last;
                let clock = Timestamp { seconds, nanos };
                let stamp = stamps.next(clock);
                prop_assert!(
                    stamp.key() > before.key() && stamp.key() >= clock.key() && stamp.nanos < 1_000_000_000
                );
            }
        }
    }
}
