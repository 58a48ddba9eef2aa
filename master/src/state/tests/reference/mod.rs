//! The invariant checker: reads the whole state and verifies I10, and that every row has the rows it depends
//! on. It is the state machine's part of `dfs fsck`, and the oracle of its tests.

#![allow(dead_code, clippy::all)]
mod allowances;
mod chunks;
pub mod compare;
mod encryption;
mod forms;
mod history;
mod namespace;
mod parent_index;
mod repairable_faults;
mod trash_index;
mod usage;

use crate::state::dedup::ended_sessions::second_of;
use crate::state::keys::{self, tag};
use crate::state::kv::Kv;
use crate::state::ops::namespace::orphan::Orphan;
use crate::state::read::pending_change_version;
use crate::state::retention;
use crate::state::rows::{Inode, corrupt, decode, number};
use dfs_proto::monitor::chain;
use dfs_proto::tree::LIVE_END;
use dfs_proto::v1::{self, ChunkState, DentryRow, ExtentRow, NodeRow, SessionRow, SliceRow};
use dfs_proto::{ChunkId, InodeNo, NodeId, SessionId};
use repairable_faults::Subject;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::ControlFlow;

/// A description of every violation; empty if the state is consistent.
pub fn check_invariants(kv: &dyn Kv) -> Vec<String> {
    let mut check = Check::default();
    let (from, to) = keys::everything();
    let scanned = kv.scan(&from, &to, &mut |key, value| {
        check.row(key, value);
        ControlFlow::Continue(())
    });
    match scanned {
        Ok(()) => check.violations(),
        Err(error) => vec![format!("the store cannot be read: {error}")],
    }
}

/// A check of a state that is read row by row. It needs about as much memory as the rows.
#[derive(Default)]
pub struct Check {
    found: Found,
    violations: Violations,
}

impl Check {
    /// Adds the next row. The Raft layer's own rows are not part of the state.
    pub fn row(&mut self, key: &[u8], value: &[u8]) {
        if let Err(error) = self.found.add_row(key, value) {
            self.violations.push(Subject::Nothing, error.to_string());
        }
    }

    /// How many inodes and chunks there were.
    pub fn seen(&self) -> (u64, u64) {
        (self.found.inodes.len() as u64, self.found.chunks.len() as u64)
    }

    /// A description of every violation; empty if the state is consistent.
    pub fn violations(self) -> Vec<String> {
        self.findings().problems
    }

    /// Every violation, and the repairable faults in repair order.
    pub fn findings(self) -> Findings {
        let Self { found, mut violations } = self;
        let Some(cluster) = &found.cluster else {
            if found.rows > 0 {
                violations.push(Subject::Nothing, "there are rows but no cluster row");
            }
            return Findings { problems: violations.texts, ..Findings::default() };
        };
        check_counters(&found, cluster, &mut violations);

        let counts = namespace::check(&found, cluster, &mut violations);
        parent_index::check(&found, cluster, &mut violations);
        let mapped = chunks::check(&found, &mut violations);
        encryption::check(&found, cluster, &mut violations);
        forms::check(&found, &mut violations);
        allowances::check(&found.allowances, &mut violations);
        history::check(&found, cluster, &mut violations);
        usage::check(&found, cluster, &mut violations);
        chunks::check_replication_factors(&found, cluster, &mut violations);
        check_sessions(&found, &mut violations);

        if let Err(problem) = found.audit.finish(&cluster.audit.clone().unwrap_or_default()) {
            violations.push(Subject::Nothing, problem);
        }

        let faults = repairable_faults::of(&found, cluster, &counts, &mapped, violations.subjects);
        Findings { problems: violations.texts, faults, mended: cluster.mended }
    }
}

/// What a check has found.
#[derive(Default, Debug)]
pub struct Findings {
    /// A description of each violation.
    pub problems: Vec<String>,
    /// The repairable faults, each once. One fault covers all the violations of its subject.
    pub faults: Vec<v1::Fault>,
    /// How many Mend commands the state had applied.
    pub mended: u64,
}

#[derive(Default)]
struct Violations {
    texts: Vec<String>,
    subjects: BTreeSet<Subject>,
}

impl Violations {
    fn push(&mut self, subject: Subject, what: impl Into<String>) {
        self.texts.push(what.into());
        self.subjects.insert(subject);
    }

    fn unless(&mut self, holds: bool, subject: Subject, what: impl FnOnce() -> String) {
        if !holds {
            self.push(subject, what());
        }
    }
}

/// The whole state, by table.
#[derive(Default)]
struct Found {
    rows: u64,
    cluster: Option<v1::ClusterRow>,
    dormant: BTreeSet<u64>,
    keyring: v1::KeyringRow,
    tiers: v1::TiersRow,
    objects: BTreeMap<Vec<u8>, v1::ObjectRow>,
    inodes: BTreeMap<u64, Inode>,
    /// By parent, hash and name.
    dentries: BTreeMap<(u64, u64, Vec<u8>), DentryRow>,
    /// The keys of the parent index.
    parents: BTreeSet<Vec<u8>>,
    /// By inode and file offset.
    slices: BTreeMap<(u64, u64), SliceRow>,
    /// By chunk and chunk offset.
    extents: BTreeMap<(u64, u64), ExtentRow>,
    /// By chunk, extent, inode and file offset.
    users: BTreeSet<(u64, u64, u64, u64)>,
    /// By inode, name and part.
    xattrs: BTreeMap<(u64, Vec<u8>, u8), usize>,
    chunks: BTreeMap<u64, ChunkState>,
    /// By session and chunk.
    unsealed: BTreeSet<(u64, u64)>,
    sessions: BTreeMap<u64, SessionRow>,
    ended: BTreeMap<u64, v1::EndedRow>,
    /// By seconds and session.
    ended_at: BTreeSet<(u64, u64)>,
    /// By session and sequence.
    answers: BTreeSet<(u64, u64)>,
    nodes: BTreeMap<u64, NodeRow>,
    orphans: BTreeMap<u64, Orphan>,
    idle: BTreeSet<u64>,
    /// By node and chunk.
    replicas: BTreeSet<(u64, u64)>,
    /// Lease hints, by session, kind and bucket.
    leased: BTreeSet<(u64, u64, u64)>,
    /// Chunk numbers that are reserved for rewrites.
    reserved: BTreeSet<u64>,
    /// Files with a pending replication change.
    pending_changes: BTreeSet<u64>,
    /// Prepared commits, by chunk and inode.
    prepared: BTreeSet<(u64, u64)>,
    trash_index: trash_index::Differences,
    allowances: allowances::Rows,
    history: history::Rows,
    directories: BTreeMap<u64, v1::DirectoryRow>,
    policies: BTreeSet<u64>,
    usage: usage::Rows,
    audit: chain::Verifier,
}

impl Found {
    fn add_row(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.rows += 1;
        self.allowances.note_item(key);
        let at = |index| number(key, index);
        match key.first().copied() {
            Some(tag::CLUSTER) => self.cluster = Some(decode(key, value)?),
            Some(tag::KEYRING) => self.keyring = decode(key, value)?,
            Some(tag::INODE) => {
                self.inodes.insert(at(0)?, Inode::from_row(key, decode(key, value)?)?);
            }
            Some(tag::DENTRY) => {
                let name = keys::tail(key, 2).ok_or_else(|| corrupt(key, "a dentry without a name"))?;
                self.dentries.insert((at(0)?, at(1)?, name.to_vec()), decode(key, value)?);
            }
            Some(tag::PARENT) => {
                self.parents.insert(key.to_vec());
            }
            Some(tag::ACCESS) => {
                decode::<v1::AccessRow>(key, value)?;
            }
            Some(tag::IDENTITY) => {
                if decode::<v1::IdentityRow>(key, value)?.id != at(0)? {
                    return Err(corrupt(key, "an identity under another key"));
                }
            }
            Some(tag::SLICE) => {
                self.slices.insert((at(0)?, at(1)?), decode(key, value)?);
            }
            Some(tag::EXTENT) => {
                self.extents.insert((at(0)?, at(1)?), decode(key, value)?);
            }
            Some(tag::USER) => {
                self.users.insert((at(0)?, at(1)?, at(2)?, at(3)?));
            }
            Some(tag::XATTR) => {
                let (name, part) =
                    keys::xattr_name(key).ok_or_else(|| corrupt(key, "an attribute without a part"))?;
                self.xattrs.insert((at(0)?, name.to_vec(), part), value.len());
            }
            Some(tag::CHUNK) => {
                self.chunks.insert(at(0)?, decode(key, value)?);
            }
            Some(tag::UNSEALED) => {
                self.unsealed.insert((at(0)?, at(1)?));
            }
            Some(tag::SESSION) => {
                self.sessions.insert(at(0)?, decode(key, value)?);
            }
            Some(tag::ANSWER) => {
                decode::<v1::Answer>(key, value)?;
                self.answers.insert((at(0)?, at(1)?));
            }
            Some(tag::NODE) => {
                self.nodes.insert(at(0)?, decode(key, value)?);
            }
            Some(tag::ORPHAN) => {
                self.orphans.insert(at(0)?, Orphan::from_value(key, value)?);
            }
            Some(tag::IDLE) => {
                decode::<v1::Timestamp>(key, value)?;
                self.idle.insert(at(0)?);
            }
            Some(tag::REPLICA) => {
                self.replicas.insert((at(0)?, at(1)?));
            }
            Some(tag::LEASED) => {
                self.leased.insert((at(0)?, at(1)?, at(2)?));
            }
            Some(tag::ENDED) => {
                self.ended.insert(at(0)?, decode(key, value)?);
            }
            Some(tag::DORMANT) => {
                decode::<v1::DormantRow>(key, value)?;
                self.dormant.insert(at(0)?);
            }
            Some(tag::CONTESTED) => drop(decode::<v1::ContestedRow>(key, value)?),
            Some(tag::DORMANCY_CLOCK) => {
                decode::<v1::DormancyClockRow>(key, value)?;
            }
            Some(tag::ENDED_AT) => {
                self.ended_at.insert((at(0)?, at(1)?));
            }
            Some(tag::REPLICATION_CHANGE) => {
                pending_change_version(key, value)?;
                self.pending_changes.insert(at(0)?);
            }
            Some(tag::RESERVED) => {
                self.reserved.insert(at(0)?);
            }
            Some(tag::PREPARED) => {
                self.prepared.insert((at(0)?, at(1)?));
            }
            Some(tag::DIRECTORY) => drop(self.directories.insert(at(0)?, decode(key, value)?)),
            Some(tag::COUNTER..=tag::OWNER_QUOTA) => self.usage.note(key, value)?,
            Some(tag::POLICY) => self.policies.extend([at(0)?]),
            Some(tag::HANDOVER | tag::HANDOVER_BY_AGE | tag::SNAPSHOT..=tag::RELEASE) => {
                self.history.note(key, value)?;
            }
            Some(tag::TRASH) => {
                self.history.note(key, value)?;
                self.trash_index.note(self.cluster.as_ref(), key, value)?;
            }
            Some(tag::TRASH_INDEX) => self.trash_index.note(self.cluster.as_ref(), key, value)?,
            Some(tag::AUDIT) => self.audit.add(value).map(drop).map_err(io::Error::other)?,
            Some(tag::ALLOWANCE..=tag::HISTORY_QUEUE) => self.allowances.note(key, value)?,
            Some(tag::TIERS) => self.tiers = decode(key, value)?,
            Some(tag::OBJECT) => drop(self.objects.insert(key.to_vec(), decode(key, value)?)),
            Some(tag::ALERTS) => drop(decode::<v1::AlertsRow>(key, value)?),
            Some(tag::AUTOMATIC_BACKUPS) => drop(decode::<v1::AutomaticBackupsRow>(key, value)?),
            Some(tag::HOLD) => {
                if retention::key_of(&decode(key, value)?) != key {
                    return Err(corrupt(key, "the hold of a backup under another key"));
                }
            }
            _ => return Err(corrupt(key, "a row of an unknown table")),
        }

        Ok(())
    }

    /// The live bytes of a chunk.
    fn live(&self, chunk: u64) -> u64 {
        self.extents.range((chunk, 0)..=(chunk, u64::MAX)).map(|(_, extent)| extent.live()).sum()
    }

    /// How many files, chunks and live bytes there are.
    fn counters(&self) -> (u64, u64, u64) {
        let live = self.chunks.keys().map(|chunk| self.live(*chunk)).sum();
        (self.inodes.len() as u64, self.chunks.len() as u64, live)
    }
}

fn check_counters(found: &Found, cluster: &v1::ClusterRow, violations: &mut Violations) {
    let there = found.counters();
    let counters = [
        ("files", cluster.files, there.0),
        ("chunks", cluster.chunks, there.1),
        ("live bytes", cluster.live_bytes, there.2),
    ];

    for (what, counted, there) in counters {
        violations.unless(counted == there, Subject::Counters, || {
            format!("the cluster counts {counted} {what}, there are {there}")
        });
    }

    let numbers = [
        ("inode", cluster.next_ino, found.inodes.range(..LIVE_END).next_back().map(|(number, _)| *number)),
        ("chunk", cluster.next_chunk, found.chunks.last_key_value().map(|(number, _)| *number)),
        ("reserved chunk", cluster.next_chunk, found.reserved.last().copied()),
        ("session", cluster.next_session, found.sessions.last_key_value().map(|(number, _)| *number)),
        ("ended session", cluster.next_session, found.ended.last_key_value().map(|(number, _)| *number)),
    ];

    for (what, next, greatest) in numbers {
        violations.unless(greatest.is_none_or(|greatest| greatest < next), Subject::Numbers, || {
            format!("the next {what} would be {next}, which is taken")
        });
    }
}

fn check_sessions(found: &Found, violations: &mut Violations) {
    for (session, kind, bucket) in found.leased.iter().filter(|row| !found.sessions.contains_key(&row.0)) {
        let subject = match u32::try_from(*bucket) {
            Ok(bucket) => Subject::Row(keys::leased(SessionId(*session), *kind, bucket)),
            Err(_) => Subject::Nothing,
        };
        violations.push(subject, format!("leases of session {session}, which does not exist"));
    }

    for session in found.dormant.iter().filter(|session| found.sessions.contains_key(session)) {
        let row = Subject::Row(keys::dormant(SessionId(*session)));
        violations.push(row, format!("session {session} is both open and dormant"));
    }
    for (seconds, session) in &found.ended_at {
        let row = Subject::Row(keys::ended_at(*seconds, SessionId(*session)));
        let right = found.ended.get(session).is_some_and(|row| second_of(row) == *seconds);
        violations.unless(right, row, || {
            format!("session {session}, which did not end at {seconds}, is scheduled for expiry")
        });
    }

    for (session, ended) in &found.ended {
        let row = Subject::Row(keys::ended(SessionId(*session)));
        let right =
            found.ended_at.contains(&(second_of(ended), *session)) && !found.sessions.contains_key(session);
        violations.unless(right, row, || {
            format!("session {session} has ended and is not scheduled for expiry, or has not ended")
        });
    }

    for (session, seq) in &found.answers {
        let row = Subject::Row(keys::answer(SessionId(*session), *seq));
        let running = found.sessions.get(session).map(|row| row.lowest_unanswered);
        match running.or_else(|| found.ended.get(session).map(|row| row.lowest_unanswered)) {
            None => violations.push(row, format!("answer {seq} of session {session}, which does not exist")),
            Some(lowest_unanswered) => violations.unless(*seq >= lowest_unanswered, row, || {
                format!("answer {seq} of session {session} is below the deduplication floor")
            }),
        }
    }
}

fn unsealed_row((session, chunk): (u64, u64)) -> Subject {
    Subject::Row(keys::unsealed(SessionId(session), ChunkId(chunk)))
}

fn replica_row((node, chunk): (u64, u64)) -> Subject {
    Subject::Row(keys::replica(NodeId(node), ChunkId(chunk)))
}

fn orphan_row(ino: u64) -> Subject {
    Subject::Row(keys::orphan(InodeNo(ino)))
}
