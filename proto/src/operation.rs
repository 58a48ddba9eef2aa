//! Operation descriptions: what each command of the state machine touches, needs and costs.
//!
//! The master and the client take lease recalls, ordering, access checks and retries from these descriptions.
//! A description has no default values and the matches have no wildcard, so a new command does not compile
//! until every property is decided.

#![deny(clippy::wildcard_enum_match_arm)]

use crate::v1::{self, command, mutation, system, tree_change};
use crate::{FeatureLevel, InodeNo};
use bytes::Bytes;

/// The properties of a mutation: a command that a client sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Description<'a> {
    names: [Option<Name<'a>>; 2],
    /// The inode that it changes and addresses by number. The inodes behind its [`names`](Self::names) and
    /// their parents change too.
    pub changes: Option<InodeNo>,
    /// The inode whose data it reads. The session must have it open for reading.
    pub reads: Option<InodeNo>,
    /// The inode that the session must have open for writing. Permission bits are checked by the state
    /// machine.
    pub needs_open_for_write: Option<InodeNo>,
    /// The session has the resulting file open afterwards.
    pub opens: bool,
    /// It may remove the last name or the last copy of data.
    pub destructive: bool,
    /// Buffered data needs it to become durable, so it is not queued behind other requests.
    pub write_path: bool,
    /// A new session may repeat it although the previous session may have applied it.
    pub idempotent: bool,
    pub execution: Execution,
}

/// The properties that the log and the state machine need, for mutations and system commands alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Execution {
    pub cost: Cost,
    pub full_disk: FullDisk,
    /// `None`: every level has it. A new field of an existing command needs a level too: an older master
    /// would ignore the field and compute a different state.
    pub feature: Option<Feature>,
}

/// How many rows a command may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cost {
    /// A number that the size of the command bounds.
    Bounded,
    /// Those of all slices of a file, or of many files.
    ManyRows,
}

/// Whether a command is accepted while the masters' disks have only their reserve left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FullDisk {
    Allowed,
    Refused,
}

/// A feature that a command needs, named as in the error message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Feature {
    pub level: FeatureLevel,
    pub name: &'static str,
}

/// A directory entry that a mutation changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Name<'a> {
    pub parent: InodeNo,
    pub name: &'a Bytes,
    pub effect: Effect,
}

/// What a mutation does to a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Adds it. The mutation changes nothing if the entry exists.
    Add,
    /// Removes it. The mutation changes nothing if the entry does not exist.
    Remove,
    /// Adds or replaces it.
    Replace,
}

/// The feature of level 5.
pub const AUDIT: Feature = Feature { level: FeatureLevel::V5, name: "the audit log" };

const SMALL: Execution = Execution { cost: Cost::Bounded, full_disk: FullDisk::Refused, feature: None };

const fn name(parent: u64, name: &Bytes, effect: Effect) -> Option<Name<'_>> {
    Some(Name { parent: InodeNo(parent), name, effect })
}

const fn cost(many_rows: bool) -> Cost {
    if many_rows { Cost::ManyRows } else { Cost::Bounded }
}

const FORMS: Feature = Feature { level: FeatureLevel::V6, name: crate::storage::FEATURE };

const CLASSES: Feature = Feature { level: FeatureLevel::V8, name: "a storage class" };

const OBJECT_LOCK: Feature = Feature { level: FeatureLevel::V7, name: crate::object_lock::FEATURE };

fn conditional(expected: Option<v1::InodeVersion>) -> Execution {
    let feature = Feature { level: FeatureLevel::V7, name: "a conditional change of a name" };
    Execution { feature: expected.map(|_| feature), ..SMALL }
}

fn feature_of(set: &v1::SetAttr) -> Option<Feature> {
    if set.removes_acl {
        return Some(Feature { level: FeatureLevel::V8, name: "removing an ACL with a change of mode" });
    }
    if set.classes.is_some() {
        return Some(CLASSES);
    }
    if set.sets_form() {
        return Some(FORMS);
    }
    set.min_replicas.map(|_| Feature { level: FeatureLevel::V2, name: "min_replicas of a file or directory" })
}

impl mutation::Op {
    /// Whether it only keeps a version of a file.
    #[must_use]
    pub const fn keeps_version(&self) -> bool {
        matches!(
            self,
            Self::Tree(v1::TreeChange { op: Some(tree_change::Op::KeepVersion(_)), mirror: None, .. })
        )
    }

    /// The description of this mutation.
    #[must_use]
    #[inline]
    pub fn describe(&self) -> Description<'_> {
        match self {
            Self::Create(op) => Description {
                names: [name(op.parent, &op.name, Effect::Add).filter(|_| !op.anonymous), None],
                changes: None,
                reads: None,
                needs_open_for_write: None,
                opens: op.open,
                destructive: false,
                write_path: false,
                idempotent: false,
                execution: SMALL,
            },
            Self::Unlink(op) => Description {
                names: [name(op.parent, &op.name, Effect::Remove), None],
                changes: None,
                reads: None,
                needs_open_for_write: None,
                opens: false,
                destructive: true,
                write_path: false,
                idempotent: false,
                execution: conditional(op.expected),
            },
            Self::Rename(op) => Description {
                names: [
                    name(op.parent, &op.name, Effect::Remove),
                    name(op.new_parent, &op.new_name, Effect::Replace),
                ],
                changes: None,
                reads: None,
                needs_open_for_write: None,
                opens: false,
                destructive: true,
                write_path: false,
                idempotent: false,
                execution: conditional(op.expected.or(op.original)),
            },
            Self::Link(op) => Description {
                names: [name(op.new_parent, &op.new_name, Effect::Add), None],
                changes: Some(InodeNo(op.ino)),
                reads: None,
                needs_open_for_write: None,
                opens: false,
                destructive: false,
                write_path: false,
                idempotent: false,
                execution: SMALL,
            },
            Self::SetAttr(op) => Description {
                names: [None, None],
                changes: Some(InodeNo(op.ino)),
                reads: None,
                needs_open_for_write: op.by_handle.then_some(InodeNo(op.ino)),
                opens: false,
                destructive: op.size.is_some(),
                write_path: false,
                idempotent: false,
                execution: Execution {
                    cost: cost(op.size.is_some()),
                    full_disk: FullDisk::Refused,
                    feature: feature_of(op),
                },
            },
            Self::SetXattr(v1::SetXattr { ino, .. }) | Self::RemoveXattr(v1::RemoveXattr { ino, .. }) => {
                let locks = matches!(self, Self::SetXattr(v1::SetXattr { lock: Some(_), .. }));
                Description {
                    names: [None, None],
                    changes: Some(InodeNo(*ino)),
                    reads: None,
                    needs_open_for_write: None,
                    opens: false,
                    destructive: false,
                    write_path: false,
                    idempotent: false,
                    execution: Execution { feature: locks.then_some(OBJECT_LOCK), ..SMALL },
                }
            }
            Self::Commit(op) => Description {
                names: [None, None],
                changes: Some(InodeNo(op.ino)),
                reads: None,
                // A prepared commit was checked when it was prepared.
                needs_open_for_write: (!op.only_decides()).then_some(InodeNo(op.ino)),
                opens: false,
                destructive: false,
                write_path: true,
                // It names chunks of the previous session, which are fenced: it fails, and the client sends
                // the data again.
                idempotent: true,
                execution: Execution {
                    cost: Cost::Bounded,
                    // No other client can read the file until its prepared commit is decided.
                    full_disk: if op.only_decides() { FullDisk::Allowed } else { FullDisk::Refused },
                    feature: if op.set.is_some_and(|set| set.sets_form() || set.removes_acl) {
                        op.set.as_ref().and_then(feature_of)
                    } else if op.slices.iter().any(|slice| slice.envelope.is_some()) {
                        Some(Feature { level: FeatureLevel::V3, name: crate::encryption::FEATURE })
                    } else {
                        op.set.as_ref().and_then(feature_of)
                    },
                },
            },
            Self::Fallocate(op) => Description {
                names: [None, None],
                changes: Some(InodeNo(op.ino)),
                reads: None,
                needs_open_for_write: Some(InodeNo(op.ino)),
                opens: false,
                destructive: false,
                write_path: false,
                idempotent: false,
                execution: Execution {
                    cost: cost(op.punch_hole || op.zero_range),
                    full_disk: FullDisk::Refused,
                    feature: None,
                },
            },
            Self::CopyRange(op) => Description {
                names: [None, None],
                changes: Some(InodeNo(op.to)),
                reads: Some(InodeNo(op.from)),
                needs_open_for_write: Some(InodeNo(op.to)),
                opens: false,
                destructive: false,
                write_path: false,
                idempotent: false,
                execution: Execution { cost: Cost::ManyRows, full_disk: FullDisk::Refused, feature: None },
            },
            Self::AllocChunks(alloc) => Description {
                names: [None, None],
                changes: None,
                reads: None,
                needs_open_for_write: None,
                opens: false,
                destructive: false,
                write_path: true,
                idempotent: true,
                execution: Execution {
                    feature: (alloc.class != 0 || alloc.is_strict).then_some(CLASSES),
                    ..SMALL
                },
            },
            Self::Touch(touch) => Description {
                names: [None, None],
                // Access times recall no lease.
                changes: None,
                reads: None,
                needs_open_for_write: None,
                opens: false,
                destructive: false,
                write_path: false,
                idempotent: true,
                execution: Execution { feature: touch.notes_reads.then_some(CLASSES), ..SMALL },
            },
            Self::Tree(op) => op.describe(),
            Self::ReserveInos(_) => Description {
                names: [None, None],
                changes: None,
                reads: None,
                needs_open_for_write: None,
                opens: false,
                destructive: false,
                write_path: false,
                idempotent: false,
                execution: SMALL,
            },
        }
    }
}

impl v1::TreeChange {
    fn describe(&self) -> Description<'_> {
        use tree_change::Op;

        let ino = InodeNo(self.ino);
        let op = self.op.as_ref();
        let deletes = matches!(op, Some(Op::DeleteSnapshot(_) | Op::PurgeTrash(_)));
        Description {
            names: [None, None],
            // For snapshots and quotas, the leader's write barrier recalls the leases, including the
            // caller's.
            changes: matches!(op, Some(Op::SetVersions(_) | Op::KeepVersion(_))).then_some(ino),
            reads: None,
            needs_open_for_write: matches!(op, Some(Op::KeepVersion(_))).then_some(ino),
            opens: false,
            destructive: deletes,
            write_path: false,
            idempotent: false,
            execution: Execution {
                cost: cost(self.restores_settings() || matches!(op, Some(Op::TakePlace(_)))),
                full_disk: if deletes { FullDisk::Allowed } else { FullDisk::Refused },
                feature: Some(if let Some(mirror) = &self.mirror {
                    mirror.feature()
                } else if matches!(op, Some(Op::SetAuditOpens(_))) {
                    AUDIT
                } else if matches!(op, Some(Op::TakePlace(_))) {
                    Feature { level: FeatureLevel::V8, name: "restoring the directory of an identity" }
                } else if matches!(op, Some(Op::MarkCopy(_))) {
                    Feature { level: FeatureLevel::V8, name: "counting a copy once" }
                } else if self.settings_of != 0 {
                    Feature { level: FeatureLevel::V8, name: "restoring settings from a snapshot" }
                } else if self.settings_from.is_some() {
                    Feature { level: FeatureLevel::V7, name: "restoring a directory's settings" }
                } else if self.allowance.is_some() {
                    Feature { level: FeatureLevel::V7, name: crate::quota::ALLOWANCE_FEATURE }
                } else if self.account != 0 {
                    Feature { level: FeatureLevel::V7, name: crate::quota::FEATURE }
                } else {
                    Feature { level: FeatureLevel::V4, name: crate::tree::FEATURE }
                }),
            },
        }
    }
}

impl<'a> Description<'a> {
    /// The directory entries that it adds, removes or replaces.
    pub fn names(&self) -> impl Iterator<Item = Name<'a>> + use<'a> {
        self.names.into_iter().flatten()
    }

    /// Whether it has this effect on a directory entry.
    #[must_use]
    pub fn has_effect(&self, effect: Effect) -> bool {
        self.names().any(|name| name.effect == effect)
    }

    /// The existing inodes that it changes as an asynchronous metadata operation. The client resolved its
    /// names, and `resolved` has the result.
    #[must_use]
    pub fn changed_inodes(&self, resolved: &v1::Behind) -> Vec<InodeNo> {
        let named = if self.has_effect(Effect::Remove) { [resolved.ino, resolved.replaced] } else { [0, 0] };
        let inodes = self.changes.into_iter().chain(named.map(InodeNo)).filter(|ino| ino.get() != 0);
        self.names().map(|name| name.parent).chain(inodes).collect()
    }

    /// The inode that it creates as an asynchronous metadata operation.
    #[must_use]
    pub fn created_inode(&self, resolved: &v1::Behind) -> Option<InodeNo> {
        (self.has_effect(Effect::Add) && self.changes.is_none()).then_some(InodeNo(resolved.ino))
    }

    /// The inode that loses a name by it as an asynchronous metadata operation.
    #[must_use]
    pub fn unlinked_inode(&self, resolved: &v1::Behind) -> Option<InodeNo> {
        if self.has_effect(Effect::Replace) {
            (resolved.replaced != 0).then_some(InodeNo(resolved.replaced))
        } else {
            self.has_effect(Effect::Remove).then_some(InodeNo(resolved.ino))
        }
    }
}

impl system::Op {
    /// The description of a command that the leader issues. A full disk refuses only audit records, new share
    /// links and adoptions: the others free space or keep the cluster running.
    #[must_use]
    pub fn describe(&self) -> Execution {
        const RENEWALS: Feature = Feature { level: FeatureLevel::V8, name: "a stored renewal or sign-out" };
        const CHANGES: Feature = Feature { level: FeatureLevel::V8, name: "a change of an identity" };

        let feature = |level, name| Some(Feature { level, name });
        let (cost, feature) = match self {
            Self::ChangeAccess(op) if op.records_changes() => (Cost::Bounded, Some(CHANGES)),
            Self::ChangeSharing(op) if op.access.iter().any(crate::v1::ChangeAccess::records_changes) => {
                (Cost::Bounded, Some(CHANGES))
            }
            Self::ChangeAccess(op) if op.has_limits() => {
                (Cost::Bounded, feature(FeatureLevel::V8, "a rate limit"))
            }
            Self::ChangeAccess(op) if op.records_renewals() => (Cost::Bounded, Some(RENEWALS)),
            Self::ChangeSharing(op) if op.records_renewals_or_sign_outs() => (Cost::Bounded, Some(RENEWALS)),
            Self::ChangeAccess(_) => (Cost::Bounded, feature(FeatureLevel::V3, "access control")),
            Self::ClearClasses(_) => (Cost::ManyRows, Some(CLASSES)),
            Self::SetMaintenance(_) => (Cost::Bounded, feature(FeatureLevel::V7, "stored maintenance")),
            Self::SetLockGrant(_) => (Cost::Bounded, Some(OBJECT_LOCK)),
            Self::ChangeSharing(op) => {
                let feature = feature(FeatureLevel::V7, "a stored link or key");
                if !op.links.is_empty() {
                    return Execution { feature, ..SMALL };
                }
                (Cost::Bounded, feature)
            }
            Self::IndexParents(_) => (Cost::ManyRows, feature(FeatureLevel::V3, "access control")),
            Self::Init(v1::Init { level, .. }) | Self::RaiseLevel(v1::RaiseLevel { level }) => {
                (Cost::Bounded, feature(FeatureLevel::of(*level), "this command"))
            }
            Self::AuditStep(v1::AuditStep { op: Some(v1::audit_step::Op::Append(_)) }) => {
                return Execution { feature: Some(AUDIT), ..SMALL };
            }
            Self::TierStep(_) | Self::ReserveChunk(v1::ReserveChunk { fragments: 1.. }) => {
                (Cost::Bounded, Some(FORMS))
            }
            Self::CountDead(_) => (Cost::ManyRows, feature(FeatureLevel::V7, "a count of dead bytes")),
            Self::Relocate(op) if op.moves.iter().any(|one| one.part.is_some()) => {
                (Cost::ManyRows, feature(FeatureLevel::V7, "splitting an extent"))
            }
            Self::Relocate(v1::Relocate { new: Some(v1::NewChunk { form: Some(_), .. }), .. }) => {
                (Cost::ManyRows, Some(FORMS))
            }
            Self::TreeStep(v1::TreeStep { op: Some(v1::tree_step::Op::ReviewCharges(_)) }) => {
                (Cost::ManyRows, feature(FeatureLevel::V7, "a quota on removed files"))
            }
            Self::DormancyStep(_) => (Cost::ManyRows, feature(FeatureLevel::V7, "a dormant session")),
            Self::AuditStep(_) => (Cost::ManyRows, Some(AUDIT)),
            Self::TreeStep(v1::TreeStep { op: Some(v1::tree_step::Op::IndexTrash(step)) })
                if step.notes_paths =>
            {
                (Cost::ManyRows, feature(FeatureLevel::V8, "the paths in the trash index"))
            }
            Self::TreeStep(v1::TreeStep { op: Some(v1::tree_step::Op::IndexTrash(_)) }) => {
                (Cost::ManyRows, feature(FeatureLevel::V7, "the trash index"))
            }
            Self::TreeStep(v1::TreeStep { op: Some(v1::tree_step::Op::TrimHistory(_)) }) => {
                (Cost::ManyRows, feature(FeatureLevel::V7, "a history allowance"))
            }
            Self::TreeStep(v1::TreeStep { op: Some(v1::tree_step::Op::Adopt(_)) }) => {
                let feature = feature(FeatureLevel::V8, "the settings of a moved directory");
                return Execution { cost: Cost::ManyRows, feature, ..SMALL };
            }
            Self::SetTime(_) => (Cost::ManyRows, feature(FeatureLevel::V7, "a step of the cluster time")),
            Self::TreeStep(_) => (Cost::ManyRows, feature(FeatureLevel::V4, crate::tree::FEATURE)),
            Self::SetKeyring(_) => (Cost::Bounded, feature(FeatureLevel::V3, crate::encryption::FEATURE)),
            Self::BeginHold(_) | Self::BoundHold(_) | Self::ReleaseHold(_) => {
                (Cost::Bounded, feature(FeatureLevel::V2, "keeping the chunks of a backup"))
            }
            Self::BackupStep(_) => {
                (Cost::Bounded, feature(FeatureLevel::V7, crate::storage::backups::FEATURE))
            }
            Self::RequireClients(_) => (Cost::Bounded, feature(FeatureLevel::V2, "a client requirement")),
            Self::Reap(_)
            | Self::CloseSession(_)
            | Self::Relocate(_)
            | Self::Defragment(_)
            | Self::Mend(_) => (Cost::ManyRows, None),
            Self::OpenSession(_)
            | Self::NoteLeases(_)
            | Self::RegisterNode(_)
            | Self::DrainNode(_)
            | Self::RemoveNode(_)
            | Self::FenceChunk(_)
            | Self::SealedChunk(_)
            | Self::AddReplica(_)
            | Self::DropReplica(_)
            | Self::DropChunks(_)
            | Self::ReserveChunk(_)
            | Self::ReleaseChunks(_)
            | Self::SetWishes(_)
            | Self::Reviewed(_)
            | Self::ForgetNewer(_) => (Cost::Bounded, None),
        };
        Execution { cost, full_disk: FullDisk::Allowed, feature }
    }
}

impl v1::Command {
    /// How the command is executed. One that this release does not know has no effect: the state machine
    /// refuses it.
    #[must_use]
    pub fn execution(&self) -> Execution {
        let unknown = Execution { full_disk: FullDisk::Allowed, ..SMALL };
        match &self.body {
            Some(command::Body::Mutation(mutation)) => {
                let execution = mutation.op.as_ref().map_or(SMALL, |op| op.describe().execution);
                if self.actor.is_some() && execution.feature.is_none_or(|own| own.level <= AUDIT.level) {
                    Execution { feature: Some(AUDIT), ..execution }
                } else {
                    execution
                }
            }
            Some(command::Body::System(system)) => system.op.as_ref().map_or(unknown, system::Op::describe),
            None => unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mutation::Op;

    const RESOLVED: v1::Behind = v1::Behind { made: None, ino: 7, replaced: 8, needs: 0 };

    fn inodes(op: &Op, resolved: &v1::Behind) -> (Vec<u64>, Option<u64>, Option<u64>) {
        let description = op.describe();
        (
            description.changed_inodes(resolved).into_iter().map(InodeNo::get).collect(),
            description.created_inode(resolved).map(InodeNo::get),
            description.unlinked_inode(resolved).map(InodeNo::get),
        )
    }

    #[test]
    fn an_asynchronous_operation_changes_its_parents_and_the_inodes_that_the_client_resolved() {
        let create = Op::Create(v1::Create { parent: 2, ..Default::default() });
        let unlink = Op::Unlink(v1::Unlink { parent: 2, ..Default::default() });
        let link = Op::Link(v1::Link { ino: 5, new_parent: 3, ..Default::default() });
        let rename = Op::Rename(v1::Rename { parent: 2, new_parent: 3, ..Default::default() });
        let nothing_replaced = v1::Behind { replaced: 0, ..RESOLVED };
        assert_eq!(inodes(&create, &RESOLVED), (vec![2], Some(7), None));
        assert_eq!(inodes(&unlink, &nothing_replaced), (vec![2, 7], None, Some(7)));
        assert_eq!(inodes(&link, &RESOLVED), (vec![3, 5], None, None));
        assert_eq!(inodes(&rename, &RESOLVED), (vec![2, 3, 7, 8], None, Some(8)));
        assert_eq!(inodes(&rename, &nothing_replaced), (vec![2, 3, 7], None, None));
    }

    #[test]
    fn a_change_of_file_data_needs_the_file_open_for_writing() {
        let truncate =
            |by_handle| Op::SetAttr(v1::SetAttr { ino: 4, size: Some(0), by_handle, ..Default::default() });
        let copy = Op::CopyRange(v1::CopyRange { from: 3, to: 4, ..Default::default() });
        assert_eq!(copy.describe().reads, Some(InodeNo(3)));
        for op in [
            Op::Commit(v1::Commit { ino: 4, ..Default::default() }),
            Op::Fallocate(v1::Fallocate { ino: 4, ..Default::default() }),
            truncate(true),
            copy,
        ] {
            assert_eq!(op.describe().needs_open_for_write, Some(InodeNo(4)), "{op:?}");
        }
        assert_eq!(truncate(false).describe().needs_open_for_write, None);
    }

    #[test]
    fn only_the_decision_of_a_prepared_commit_passes_a_full_disk() {
        let allowed = |commit: v1::Commit| {
            let body = Some(command::Body::Mutation(v1::Mutation { op: Some(Op::Commit(commit)) }));
            v1::Command { body, ..Default::default() }.execution().full_disk == FullDisk::Allowed
        };
        let confirms = Some(v1::Confirmed::default());
        let slices = vec![v1::CommitSlice::default()];
        assert!(allowed(v1::Commit { ino: 7, confirms, ..Default::default() }));
        assert!(!allowed(v1::Commit { ino: 7, slices, confirms, ..Default::default() }));
        assert!(!allowed(v1::Commit { ino: 7, ..Default::default() }));
    }
}
