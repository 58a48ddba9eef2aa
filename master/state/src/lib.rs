//! The replicated state machine: what a Raft entry does to the store, and what a query returns. It uses no
//! clock, randomness or I/O.
//!
//! [`apply`] reads a [`Kv`] and returns the writes, which the caller applies as one batch. [`query()`] only
//! reads. Time, daemon ids and random keys arrive inside the commands, so every replica computes the same
//! bytes (I7).

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod access;
pub mod audit;
mod check;
mod context;
mod dedup;
pub mod feature_level;
mod footprint;
pub mod forms;
pub mod history;
pub mod keyring;
pub mod keys;
pub mod kv;
pub mod lease_hints;
mod ops;
mod permissions;
mod preallocation;
mod query;
pub mod read;
mod repair;
pub mod replication_plan;
pub mod restored;
pub mod retention;
mod rows;
mod sort;
#[cfg(test)]
mod tests;
pub mod time;
pub mod usage;
pub mod work;
pub mod write_quorum;

use context::{ApplyContext, Caller};
use dfs_proto::v1::{self, ErrorCode, Timestamp, answer, command, mutation, system, system_answer};
use dfs_proto::{FsError, InodeNo, SessionId};
use ops::chunks::{compact, defragment, lifecycle, nodes};
use ops::data::{self, replication_factor};
use ops::history::succession;
use ops::namespace::{attr, create, orphan, remove, rename, xattr};
use ops::session;
use rows::{OpResult, answered, corrupt, refused};
use std::io;

pub use check::{Check, Findings, Report, check_invariants};
pub use footprint::{changes_with_bytes, names_of, repaired_inodes, shown_as_committed, touched};
pub use kv::{Kv, MemKv, WriteSet, write_set};
pub use ops::automatic_backups;
pub use ops::chunks::compact::by_extent as moves_by_extent;
pub use ops::chunks::defragment::kept_by_snapshots;
pub use ops::data::allocation;
pub use ops::data::replication_factor::of as replication_factor_of;
pub use ops::dormancy;
pub use ops::history::trim;
pub use ops::history::{alert_snapshots, handovers, placement, release, snapshots};
pub use ops::mirrors;
pub use ops::namespace::{adoption, storage_policy, trash};
pub use ops::object_lock;
pub use ops::restore::room;
pub use query::{
    access_of_holder, acls_of, check_open, layout, prefetched_layouts, query, query_below, resolve_path,
    skip_later_names,
};
pub use read::*;
pub use sort::{BlockFile, Scratch};

/// The newest batch version (see [`feature_level::batch_version`]), the first in which chunks follow the
/// replication factors of their files, and the first in which long operations run in steps. Entries of
/// earlier versions keep their original behaviour, because another master may have applied them already.
pub const BATCH_VERSION: u32 = 18;
const REPLICATION_CHANGES_SINCE: u32 = 2;
const STEPS_SINCE: u32 = 7;

/// The result of one command.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "nearly all of them are answers")]
pub enum Applied {
    Answer(v1::Answer),
    System(v1::SystemAnswer),
}

/// Applies one log entry: the writes it makes and one result for each command, in order.
///
/// Pure: reads `kv`, writes nothing. A command that fails writes only its stored result. A command whose OpId
/// was applied before gets its original result.
///
/// # Errors
/// When the store cannot be read or is corrupt, or the batch's version is unsupported. Nothing may be applied
/// then.
pub fn apply(kv: &dyn Kv, batch: &v1::Batch) -> io::Result<(WriteSet, Vec<Applied>)> {
    if !(1..=BATCH_VERSION).contains(&batch.version) {
        let text = format!("a batch of version {}, this master knows 1 to {BATCH_VERSION}", batch.version);
        return Err(io::Error::new(io::ErrorKind::Unsupported, text));
    }

    let mut state: Option<ApplyContext<'_>> = None;
    let mut results = Vec::with_capacity(batch.commands.len());
    for command in &batch.commands {
        if state.is_none() {
            state = begin(kv, command, batch.version)?;
        }
        results.push(match state.as_mut() {
            Some(state) => apply_one(state, command)?,
            None => fail(command, uninitialised(command)),
        });
    }

    let Some(mut state) = state else { return Ok((WriteSet::new(), results)) };
    audit::flush(&mut state);
    state.directories.flush(&mut state.tx);
    state.tx.put_row(keys::cluster(), &state.cluster);
    Ok((state.tx.into_writes(), results))
}

/// The state at the start of the batch. In a store without a cluster, the first Init creates one; other
/// commands get None.
fn begin<'k>(kv: &'k dyn Kv, command: &v1::Command, version: u32) -> io::Result<Option<ApplyContext<'k>>> {
    let tracks_replication = version >= REPLICATION_CHANGES_SINCE;
    let takes_steps = version >= STEPS_SINCE;
    let tx = kv::Tx::cached(kv);
    let key = keys::cluster();
    let (mut cluster, fresh) = match (tx.row::<v1::ClusterRow>(&key)?, init_of(command)) {
        (Some(cluster), _) => (cluster, false),
        (None, Some(init)) => {
            let now = command.now.unwrap_or_default();
            let Ok(cluster) = session::first_cluster_row(init, now) else { return Ok(None) };
            (v1::ClusterRow { wishes_hold: tracks_replication, ..cluster }, true)
        }
        (None, None) => return Ok(None),
    };
    cluster.format = feature_level::of_row(&cluster)?.max(feature_level::of_batch(version)).get();

    let hash_key =
        cluster.hash_key.as_ref().try_into().map_err(|_| corrupt(&key, "a hash key of the wrong length"))?;
    let now = cluster.now.unwrap_or_default();
    let mut state = ApplyContext {
        tx,
        cluster,
        now,
        hash_key,
        tracks_replication,
        takes_steps,
        batch_version: version,
        directories: usage::Directories::default(),
        audit_records: Vec::new(),
        known_rights: audit::places::KnownRights::default(),
        reached: std::collections::BTreeMap::new(),
        coverage: history::coverage::Searches::default(),
    };

    if let Some(init) = init_of(command).filter(|_| fresh) {
        session::init(&mut state, init);
        state.tx.keep();
    }
    Ok(Some(state))
}

fn init_of(command: &v1::Command) -> Option<&v1::Init> {
    match &command.body {
        Some(command::Body::System(v1::System { op: Some(system::Op::Init(init)) })) => Some(init),
        _ => None,
    }
}

fn uninitialised(command: &v1::Command) -> FsError {
    match init_of(command).map(|init| session::first_cluster_row(init, Timestamp::default())) {
        Some(Err(error)) => error,
        _ => FsError::new(ErrorCode::ErrorUnavailable, "the cluster has not been initialised yet"),
    }
}

/// The result of a command that is refused without being applied.
#[must_use]
pub fn fail(command: &v1::Command, error: FsError) -> Applied {
    match &command.body {
        Some(command::Body::System(_)) => {
            Applied::System(v1::SystemAnswer { body: Some(system_answer::Body::Failure(error.into())) })
        }
        Some(command::Body::Mutation(_)) | None => {
            Applied::Answer(v1::Answer { body: Some(answer::Body::Failure(error.into())) })
        }
    }
}

/// Applies one command. A refused command leaves no trace, except the result that deduplication stores.
fn apply_one(state: &mut ApplyContext<'_>, command: &v1::Command) -> io::Result<Applied> {
    state.advance_time(command.now);
    if let Err(error) = feature_level::check(state.level(), command) {
        return Ok(fail(command, error));
    }

    match &command.body {
        Some(command::Body::System(op)) => {
            state.reached.clear();
            state.known_rights.clear();
            let body = match attempt(state, command, |state| apply_system(state, op))? {
                Ok(body) => body,
                Err(error) => system_answer::Body::Failure(error.into()),
            };
            Ok(Applied::System(v1::SystemAnswer { body: Some(body) }))
        }
        Some(command::Body::Mutation(op)) => {
            let cred = state.cred(command.cred.as_ref());
            let by = Caller {
                cred: &cred,
                session: SessionId(command.session),
                earlier: &command.earlier,
                behind: command.behind.as_ref(),
                begun: command.begun,
                goes_on: command.goes_on,
                root: command.scope.as_ref().map_or(InodeNo::ROOT, |scope| InodeNo(scope.root)),
            };

            let answer = dedup::once(state, command, |state| {
                let fence_check = op.op.as_ref().map(|op| mirrors::fence::check(state, by.session, op));
                let fence_check = answered(fence_check.unwrap_or(Ok(false)))?;
                let is_mirroring = matches!(fence_check, Ok(true));
                let audited = audit::change::Change::begin(state, command, op)?;
                let now = state.now;
                state.now = by.behind.and_then(|behind| past(behind.made, now)).unwrap_or(now);

                if fence_check.is_ok() && succession::needs_preparation(state, &by, op)? {
                    // The mutation itself reports a refusal.
                    let _refused =
                        attempt(state, command, |state| succession::prepare(state, &by, command, op))?;
                }

                let result = attempt(state, command, |state| {
                    if let (Some(scope), Some(op)) = (&command.scope, &op.op) {
                        access::scope::check(
                            &state.tx,
                            scope,
                            op,
                            state.reached.entry(by.session).or_default(),
                        )?;
                    }
                    fence_check.clone()?;

                    // Only for the operation itself: snapshots preserve the rows as they are.
                    state.tx.ctime_limit = state.ctime_limit();
                    state.tx.is_mirroring = is_mirroring;
                    let result = apply_mutation(state, &by, op).and_then(|mut answer| {
                        succession::complete(state, &by, op, &mut answer).map(|()| answer)
                    });
                    state.tx.ctime_limit = None;
                    state.tx.is_mirroring = false;
                    result
                });

                state.now = now;
                let body = match result? {
                    Ok(body) => body,
                    Err(error) => answer::Body::Failure(error.into()),
                };
                if access::scope::outdates_reached(&body) {
                    state.reached.clear();
                    state.known_rights.clear();
                }
                audited.map_or(Ok(()), |change| change.end(state, &body, is_mirroring))?;
                Ok(v1::Answer { body: Some(body) })
            })?;
            Ok(Applied::Answer(answer))
        }
        None => Ok(fail(command, FsError::new(ErrorCode::ErrorNotSupported, "an empty command"))),
    }
}

/// A client's estimate of master time; None if it is invalid or ahead of `now`.
fn past(time: Option<Timestamp>, now: Timestamp) -> Option<Timestamp> {
    time.filter(|time| time.nanos < 1_000_000_000 && time.key() <= now.key())
}

/// Runs an operation, and rolls back its writes if it is refused.
fn attempt<T>(
    state: &mut ApplyContext<'_>,
    command: &v1::Command,
    operation: impl Fn(&mut ApplyContext<'_>) -> OpResult<T>,
) -> io::Result<Result<T, FsError>> {
    let cluster = state.cluster.clone();
    let result = answered(ops::tree::run_tracked(state, &cluster, command, operation))?;
    if result.is_err() {
        state.tx.rollback();
        state.cluster = cluster;
    } else {
        state.tx.keep();
    }
    Ok(result)
}

fn apply_mutation(s: &mut ApplyContext<'_>, by: &Caller<'_>, op: &v1::Mutation) -> OpResult<answer::Body> {
    op.op.as_ref().filter(|_| s.cluster.tree.is_some()).map_or(Ok(()), history::views::check_writable)?;
    match op.op.as_ref() {
        Some(mutation::Op::Tree(op)) => ops::tree::change(s, by, op).map(answer::Body::Tree),
        Some(mutation::Op::Create(op)) => create::create(s, by, op),
        Some(mutation::Op::Unlink(op)) => remove::unlink(s, by, op),
        Some(mutation::Op::Rename(op)) => rename::rename(s, by, op),
        Some(mutation::Op::Link(op)) => create::link(s, by, op),
        Some(mutation::Op::SetAttr(op)) => attr::set_attr(s, by, op),
        Some(mutation::Op::SetXattr(op)) => xattr::set(s, by, op),
        Some(mutation::Op::RemoveXattr(op)) => xattr::remove(s, by, op),
        Some(mutation::Op::Commit(op)) => data::commit(s, by, op),
        Some(mutation::Op::Fallocate(op)) => data::fallocate(s, by, op),
        Some(mutation::Op::CopyRange(op)) => data::copy_range(s, by, op),
        Some(mutation::Op::AllocChunks(op)) => lifecycle::alloc(s, by, op),
        Some(mutation::Op::Touch(op)) => orphan::touch(s, op),
        Some(mutation::Op::ReserveInos(op)) => session::reserve_inos(s, by, op),
        None => refused(ErrorCode::ErrorNotSupported, "a change this master does not know"),
    }
}

fn apply_system(s: &mut ApplyContext<'_>, op: &v1::System) -> OpResult<system_answer::Body> {
    match op.op.as_ref() {
        // `begin` has done their work: the first Init made the state, and the batch's version raised the
        // level.
        Some(system::Op::Init(_) | system::Op::RaiseLevel(_)) => Ok(system_answer::Body::Empty(v1::Empty {})),
        Some(system::Op::ChangeAccess(op)) => access::change(s, op),
        Some(system::Op::ChangeSharing(op)) => access::sharing::change(s, op),
        Some(system::Op::SetLockGrant(op)) => Ok(object_lock::set_grant(s, op)),
        Some(system::Op::IndexParents(_)) => access::parent_index::extend(s),
        Some(system::Op::OpenSession(op)) => Ok(session::open(s, op)),
        Some(system::Op::CloseSession(op)) => session::close(s, op),
        Some(system::Op::SetTime(op)) => ops::time::set(s, op),
        Some(system::Op::DormancyStep(op)) => dormancy::step(s, op),
        Some(system::Op::RegisterNode(op)) => nodes::register(s, op),
        Some(system::Op::FenceChunk(op)) => lifecycle::fence(s, op),
        Some(system::Op::SealedChunk(op)) => lifecycle::sealed(s, op),
        Some(system::Op::Reap(op)) => orphan::reap(s, op),
        Some(system::Op::AddReplica(op)) => lifecycle::add_replica(s, op),
        Some(system::Op::DropChunks(op)) => lifecycle::drop_chunks(s, op),
        Some(system::Op::NoteLeases(op)) => session::note_leases(s, op),
        Some(system::Op::DropReplica(op)) => lifecycle::drop_replica(s, op),
        Some(system::Op::DrainNode(op)) => nodes::drain(s, op),
        Some(system::Op::SetMaintenance(op)) => nodes::set_maintenance(s, op),
        Some(system::Op::RemoveNode(op)) => nodes::remove(s, op),
        Some(system::Op::ForgetNewer(_)) => {
            s.cluster.newer.clear();
            Ok(system_answer::Body::Empty(v1::Empty {}))
        }
        Some(system::Op::Mend(op)) => repair::apply(s, op),
        Some(system::Op::ReserveChunk(op)) => compact::reserve(s, op),
        Some(system::Op::TierStep(op)) => forms::tiers::step(s, op),
        Some(system::Op::ReleaseChunks(op)) => compact::release(s, op),
        Some(system::Op::SetWishes(op)) => replication_factor::set(s, op),
        Some(system::Op::Reviewed(op)) => replication_factor::complete(s, op),
        Some(system::Op::Relocate(op)) => compact::relocate(s, op),
        Some(system::Op::ClearClasses(op)) => ops::chunks::forms::clear_classes(s, op),
        Some(system::Op::CountDead(op)) => data::dead_bytes::count(s, op),
        Some(system::Op::Defragment(op)) => defragment::defragment(s, op),
        Some(system::Op::TreeStep(op)) => ops::tree::step(s, op).map(system_answer::Body::Tree),
        Some(system::Op::AuditStep(op)) => audit::step(s, op),
        Some(system::Op::SetKeyring(op)) => keyring::set(s, op),
        Some(system::Op::BeginHold(op)) => retention::begin(s, op),
        Some(system::Op::BackupStep(op)) => automatic_backups::step(s, op),
        Some(system::Op::BoundHold(op)) => retention::bound(s, op),
        Some(system::Op::ReleaseHold(op)) => retention::release(s, op),
        Some(system::Op::RequireClients(op)) => {
            feature_level::require_clients(&mut s.cluster, op);
            Ok(system_answer::Body::Empty(v1::Empty {}))
        }
        None => refused(ErrorCode::ErrorNotSupported, "a command this master does not know"),
    }
}
