//! The audit record of a mutation. All masters must compute the same bytes, so any change here needs a new
//! feature level.
//!
//! Access times and the expiry of trash and snapshots are not recorded. A `write` is one commit, and has the
//! uid that opened the file, or none if several users of that mount did.

use super::paths::{NameOfInode, Paths};
use crate::context::ApplyContext;
use dfs_proto::monitor::{EXCHANGE_DETAIL, NAMED_DETAIL, UNKNOWN_NAME, UNRECORDED_OP};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::loss::Cause;
use dfs_proto::v1::mutation::Op;
use dfs_proto::v1::{self, Actor, Attr, AuditRecord, Kind, Loss, Place, tree_change};
use dfs_proto::{FeatureLevel, InodeNo};
use std::fmt::Display;
use std::io;

/// A mutation that gets a record if it succeeds.
pub struct Change<'c> {
    actor: &'c Actor,
    op: &'c Op,
    /// It is a step of a large change, and not the last.
    is_partial: bool,
    /// The file, if the mutation replaces or removes some of its data.
    overwritten: Option<Attr>,
}

impl<'c> Change<'c> {
    /// Call it before the mutation runs. None: it has no actor, or changes nothing that a user did.
    pub fn begin(
        s: &mut ApplyContext<'_>,
        command: &'c v1::Command,
        mutation: &'c v1::Mutation,
    ) -> io::Result<Option<Self>> {
        let Some(op) = &mutation.op else { return Ok(None) };
        let Some(actor) = &command.actor else {
            note_unrecorded(s, op);
            return Ok(None);
        };

        let first_changed_byte = match op {
            Op::AllocChunks(_)
            | Op::Touch(_)
            | Op::ReserveInos(_)
            | Op::Tree(v1::TreeChange { op: Some(tree_change::Op::MarkCopy(_)), .. })
            | Op::Tree(v1::TreeChange { op: Some(tree_change::Op::KeepVersion(_)), .. }) => return Ok(None),
            Op::Tree(_) if op.is_mirror_progress() => return Ok(None),
            Op::Rename(rename) if names_one_inode(s, rename)? => return Ok(None),
            Op::Commit(commit) if commit.only_decides() => return Ok(None),
            Op::Commit(commit) => commit.slices.iter().map(|slice| slice.file_offset).min(),
            Op::SetAttr(set) => set.size,
            Op::Fallocate(range) => (range.punch_hole || range.zero_range).then_some(range.offset),
            Op::CopyRange(copy) => Some(copy.to_offset),
            Op::Create(_)
            | Op::Unlink(_)
            | Op::Rename(_)
            | Op::Link(_)
            | Op::SetXattr(_)
            | Op::RemoveXattr(_)
            | Op::Tree(_) => None,
        };

        let overwritten = match first_changed_byte.zip(op.describe().changes) {
            Some((offset, ino)) => {
                s.tx.find_inode(ino)?.filter(|file| file.mapped.get() > 0 && offset < file.attr.size)
            }
            None => None,
        };

        Ok(Some(Self {
            actor,
            op,
            is_partial: command.goes_on,
            overwritten: overwritten.map(|file| file.attr),
        }))
    }

    /// Adds the record, unless the result shows that nothing has changed. A mirror loses no file, because
    /// its snapshots keep what it replaces.
    pub fn end(self, s: &mut ApplyContext<'_>, result: &Body, is_mirroring: bool) -> io::Result<()> {
        let loss = |cause: Cause, attr: Option<Attr>| {
            let attr = attr
                .filter(|attr| attr.kind() == Kind::File && (cause != Cause::Removed || attr.nlink == 0))?;
            Some(Loss {
                cause: cause.into(),
                ino: attr.ino,
                age_s: s.now.millis().saturating_sub(attr.btime?.millis()) / 1000,
            })
        };

        let (attr, loss) = match result {
            Body::Failure(_) => return Ok(()),
            Body::Entry(entry) if !entry.created && matches!(self.op, Op::Create(_)) => return Ok(()),
            Body::Entry(v1::Entry { attr, .. }) | Body::Copied(v1::Copied { attr, .. }) => {
                (*attr, loss(Cause::Overwritten, self.overwritten))
            }
            Body::Unlinked(v1::Unlinked { attr }) => (*attr, loss(Cause::Removed, *attr)),
            Body::Renamed(v1::Renamed { moved, replaced, .. }) => (
                *moved,
                loss(Cause::Renamed, *moved)
                    .into_iter()
                    .chain(loss(Cause::Removed, *replaced))
                    .max_by_key(|loss| loss.age_s),
            ),
            _ => (None, None),
        };

        let ino = if let Op::Tree(change) = self.op { change.ino } else { attr.map_or(0, |attr| attr.ino) };
        let mut paths = Paths { tx: &s.tx, directories: &mut s.directories };
        let mut names = self.op.describe().names();
        let (path, dir) = match names.next() {
            Some(name) => (paths.of_name(name.parent, name.name)?, Some(name.parent)),
            None => {
                let NameOfInode { dir, name, is_known } = paths.entries(InodeNo(ino), 1)?.swap_remove(0);
                (paths.of_name(dir, &name)?, (is_known && !name.is_empty()).then_some(dir))
            }
        };
        let new_path =
            names.next().map(|name| paths.of_name(name.parent, name.name)).transpose()?.unwrap_or_default();
        let actor = Some(self.actor.clone());
        let places = self.places(s, dir, attr, result)?;
        if let Some(log) = &mut s.cluster.audit {
            log.is_interrupted = false;
        }

        let op = self.op.name().to_owned();
        let detail = detail(self.op, s.level());
        let detail = if self.is_partial { "partial".to_owned() } else { detail };
        s.audit_records.push(AuditRecord {
            actor,
            op,
            path,
            new_path,
            detail,
            ino,
            loss: loss.filter(|_| !is_mirroring),
            places,
            ..AuditRecord::default()
        });

        Ok(())
    }

    /// The places of the record's paths. `dir`: the directory of the first one, unless it has none.
    fn places(
        &self,
        s: &mut ApplyContext<'_>,
        dir: Option<InodeNo>,
        attr: Option<Attr>,
        result: &Body,
    ) -> io::Result<Vec<Place>> {
        if s.level() < FeatureLevel::V8 || matches!(self.op, Op::Tree(_)) {
            return Ok(Vec::new());
        }

        let Some(dir) = dir else { return Ok(vec![Place::default()]) };
        let mut place = |dir: InodeNo, attr: Option<Attr>| -> io::Result<Place> {
            let dirs = Paths { tx: &s.tx, directories: &mut s.directories }.dirs_down_to(dir)?;
            let is_dir = attr.is_some_and(|attr| attr.kind() == Kind::Dir);
            Ok(Place { is_dir, ..s.known_rights.place(&s.tx, dirs)? })
        };

        if let (Op::Rename(rename), Body::Renamed(renamed)) = (self.op, result) {
            let at_first_path = if rename.exchange { renamed.replaced } else { attr };
            return Ok(vec![place(dir, at_first_path)?, place(InodeNo(rename.new_parent), attr)?]);
        }

        let mut only = place(dir, attr)?;
        let changes_inode = self.op.describe().names().next().is_none();
        only.has_other_names = changes_inode && !only.is_dir && attr.is_some_and(|attr| attr.nlink > 1);
        Ok(vec![only])
    }
}

/// Adds one record where the log was turned off, so that its readers know of the gap. The leader's own
/// changes of snapshots never have an actor.
fn note_unrecorded(s: &mut ApplyContext<'_>, op: &Op) {
    if s.level() < FeatureLevel::V8 || matches!(op, Op::Tree(_)) {
        return;
    }

    if let Some(log) = &mut s.cluster.audit
        && log.next > 0
        && !log.is_interrupted
    {
        log.is_interrupted = true;
        s.audit_records.push(AuditRecord { op: UNRECORDED_OP.to_owned(), ..AuditRecord::default() });
    }
}

/// Such a rename succeeds without permission, and changes nothing.
fn names_one_inode(s: &ApplyContext<'_>, rename: &v1::Rename) -> io::Result<bool> {
    let inode = |dir, name: &[u8]| {
        s.tx.row::<v1::DentryRow>(&s.dentry_key(InodeNo(dir), name)).map(|row| row.map(|row| row.ino))
    };
    let target = inode(rename.new_parent, &rename.new_name)?;
    Ok(target.is_some() && target == inode(rename.parent, &rename.name)?)
}

fn named(name: &str, value: Option<impl Display>) -> Option<String> {
    value.map(|value| format!("{name}={value}"))
}

fn attributes(set: &v1::SetAttr) -> Vec<Option<String>> {
    vec![
        set.mode.map(|mode| format!("mode={mode:04o}")),
        named("uid", set.uid),
        named("gid", set.gid),
        named("size", set.size),
        set.flags.map(|flags| format!("flags={flags:#x}")),
        named("replicas", set.replicas),
        named("min_replicas", set.min_replicas),
        named("chunk_size", set.chunk_size),
        named("erasure", set.erasure),
        named("tier", set.tier.map(|policy| policy.tier)),
        named("class", set.classes.map(v1::ClassPolicy::hot)),
        named("cold_class", set.classes.map(v1::ClassPolicy::cold)),
        (set.atime.is_some() || set.atime_now || set.mtime.is_some() || set.mtime_now)
            .then(|| "times".to_owned()),
    ]
}

fn lock_change(change: &v1::ChangeLock) -> Vec<Option<String>> {
    vec![
        Some("object_lock".to_owned()),
        named("retention", change.retention.map(|retention| retention.mode().as_str_name())),
        named("until_ms", change.retention.map(|retention| retention.until_ms)),
        named("legal_hold", change.legal_hold),
        change.bypasses_governance.then(|| "bypass".to_owned()),
    ]
}

/// The arguments that an investigation needs. Values of xattrs may be secret, and are left out.
fn detail(op: &Op, level: FeatureLevel) -> String {
    use tree_change::Op as Tree;

    let text = |name: &[u8]| vec![Some(String::from_utf8_lossy(name).into_owned())];
    let parts = match op {
        // Readers would take it for a file without a name, which leaves nothing behind.
        Op::Create(create)
            if create.name == UNKNOWN_NAME && !create.anonymous && level >= FeatureLevel::V7 =>
        {
            text(NAMED_DETAIL.as_bytes())
        }
        Op::SetAttr(set) | Op::Commit(v1::Commit { set: Some(set), .. }) => attributes(set),
        Op::SetXattr(v1::SetXattr { lock: Some(change), .. }) => lock_change(change),
        Op::SetXattr(v1::SetXattr { name, .. }) | Op::RemoveXattr(v1::RemoveXattr { name, .. }) => text(name),
        Op::Rename(rename) if rename.exchange => text(EXCHANGE_DETAIL.as_bytes()),
        Op::CopyRange(copy) => vec![named("from_ino", Some(copy.from))],
        Op::Tree(v1::TreeChange { settings_from: Some(key), .. }) => vec![named("entry", Some(key.number))],
        Op::Tree(v1::TreeChange { settings_of: source @ 1.., .. }) => vec![named("from_ino", Some(*source))],
        Op::Tree(v1::TreeChange { op: Some(change), account, allowance, .. }) => match change {
            Tree::CreateSnapshot(v1::CreateSnapshot { name, .. })
            | Tree::LockSnapshot(v1::LockSnapshot { name, .. })
            | Tree::DeleteSnapshot(name) => text(name),
            Tree::SetQuota(quota) => {
                let owner =
                    dfs_proto::quota::Account::from_number_at(*account, level).filter(|_| *account != 0);
                vec![
                    owner.map(|owner| owner.to_string()),
                    named("bytes", quota.bytes),
                    named("files", quota.files),
                    named("history", allowance.filter(|set| set.off).map(|_| "off")),
                    named("history", allowance.and_then(|set| set.bytes)),
                    named("history_rows", allowance.and_then(|set| set.rows)),
                ]
            }
            Tree::SetTrash(trash) => vec![named("seconds", trash.seconds)],
            Tree::SetSchedule(keep) => {
                vec![Some(format!("hourly={} daily={} weekly={}", keep.hourly, keep.daily, keep.weekly))]
            }
            Tree::PurgeTrash(purge) => vec![named("entries", Some(purge.keys.len()))],
            Tree::SetVersions(count) => vec![named("versions", Some(count))],
            Tree::SetAuditOpens(on) => text(if *on { b"on" } else { b"off" }),
            Tree::KeepVersion(_) | Tree::TakePlace(_) | Tree::MarkCopy(_) => Vec::new(),
        },
        _ => Vec::new(),
    };
    parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
}
