//! Succession: most programs save by giving a name to a new file, which continues the old one's versions.
//!
//! ```text
//!   sed, rsync       create t ── rename t f                           at once
//!   vim, emacs       rename f f~ ── create f                          through a handover
//!   git, install     unlink f ── create f                             through a handover
//!   office suites    create t ── rename f b ── rename t f ── unlink b through a handover
//!   a restore        copy the removed f ── link the copy              through a handover
//! ```
//!
//! Versions move and are never shared. A file that gives them away and lives on gets one of its content.
//!
//! | a file leaves its name by | handover |
//! |---|---|
//! | removal of its last name | yes, except for an S3 object |
//! | a rename to a backup or temporary name | yes |
//! | a rename from such a name | no: the next `f.tmp` does not continue `f` |
//! | another rename | unless it replaces a file, or is a new file that takes a handover |
//!
//! Only the same user or the owner takes a handover, and a replacement inherits only if the caller may read
//! the old file. Succession changes no attribute but the heir's setting, so it recalls no lease.
//!
//! Versions belong to an inode: if they belonged to a name, a rename would leave them behind, and hard links
//! would split them. The names in a rename decide whether a file steps aside or is published, or a reused
//! temporary name would mix the versions of unrelated files.

use super::save_names::{self, Purpose};
use super::{handovers, placement, snapshots, trim, versions};
use crate::access::scope;
use crate::context::{ApplyContext, Caller};
use crate::history::keys::{snapshot, snapshot_root, trash};
use crate::history::{content, views};
use crate::keys::{self, NO_PARENT};
use crate::permissions::{self, READ, WRITE};
use crate::rows::{Inode, OpResult, number};
use dfs_proto::InodeNo;
use dfs_proto::tree::{InodeClass, KEEP_MAX};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::mutation::Op;
use dfs_proto::v1::{self, Attr, HandoverRow, Kind, NumberedVersion, Scope, SnapshotRow, TrashRow};
use std::io;

/// The most names of a file among which a backup is looked for.
const LINKS_MAX: usize = 8;

fn is_versioned(attr: &Attr) -> bool {
    attr.versions > 0 && attr.kind() == Kind::File
}

/// Whether [`prepare`] has to run before a mutation.
pub fn needs_preparation(s: &ApplyContext<'_>, by: &Caller<'_>, mutation: &v1::Mutation) -> io::Result<bool> {
    let ino = match &mutation.op {
        Some(Op::SetAttr(op)) if !by.begun && (op.size == Some(0) || by.goes_on) => op.ino,
        Some(Op::Link(op)) if s.cluster.tree.as_ref().is_some_and(placement::is_pending) => op.ino,
        _ => return Ok(false),
    };
    Ok(s.contains_tenants() && s.tx.find_inode(InodeNo(ino))?.is_some_and(|file| is_versioned(&file.attr)))
}

/// Keeps content that a truncation would lose because no close has kept it. A version shows the state after
/// its operation, so this is an operation of its own.
pub fn prepare(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    command: &v1::Command,
    mutation: &v1::Mutation,
) -> OpResult<()> {
    if let (Some(scope), Some(op)) = (&command.scope, &mutation.op) {
        scope::check(&s.tx, scope, op, &mut scope::Reached::default())?;
    }

    match &mutation.op {
        Some(Op::SetAttr(op)) => {
            let mut file = s.tx.inode(InodeNo(op.ino))?;
            if op.by_handle || permissions::permits(&s.tx, by.cred, &file, WRITE)? {
                versions::keep_unless_kept(s, &mut file, None)?;
                s.tx.put_inode(&file);
            }
        }
        Some(Op::Link(op)) => {
            let file = s.tx.inode(InodeNo(op.ino))?;
            placement::before_move(s, &file)?;
        }
        _ => {}
    }
    Ok(())
}

/// Completes a successful mutation other than a rename, and its answer.
pub fn complete(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    mutation: &v1::Mutation,
    answer: &mut Body,
) -> OpResult<()> {
    let Some(op) = mutation.op.as_ref().filter(|_| s.contains_tenants()) else { return Ok(()) };
    match (op, answer) {
        (Op::Create(op), Body::Entry(v1::Entry { attr: Some(attr), created: true, .. })) if !op.anonymous => {
            named(s, by, attr, InodeNo(op.parent), &op.name)
        }
        (Op::Link(op), Body::Entry(v1::Entry { attr: Some(attr), .. })) => linked(s, by, attr, op),
        (Op::Unlink(op), Body::Unlinked(v1::Unlinked { attr: Some(attr) })) if is_versioned(attr) => {
            unlinked(s, by, InodeNo(attr.ino), op)
        }
        (Op::SetAttr(op), Body::Entry(v1::Entry { attr: Some(attr), .. })) if is_versioned(attr) => {
            // No close follows truncate(2). An asynchronous truncation is that of an open file.
            let is_by_path = op.size.is_some() && !op.by_handle && by.behind.is_none();
            if is_by_path && !by.goes_on { versions::truncated(s, InodeNo(attr.ino)) } else { Ok(()) }
        }
        (Op::CopyRange(op), Body::Copied(v1::Copied { attr: Some(attr), .. })) if attr.nlink == 0 => {
            Ok(copied(s, by, op)?)
        }
        _ => Ok(()),
    }
}

/// The versions that a file inherits.
struct Inheritance {
    /// Oldest first, each with the number that it gets.
    versions: Vec<(u64, SnapshotRow)>,
    keep: u32,
    /// The file that loses them, if it still has a name.
    survivor: Option<Inode>,
}

fn numbered(rows: Vec<SnapshotRow>) -> Vec<(u64, SnapshotRow)> {
    rows.into_iter().map(|row| (row.number, row)).collect()
}

/// A handover of all versions of a file.
fn offer(s: &ApplyContext<'_>, by: &Caller<'_>, file: &Inode) -> io::Result<HandoverRow> {
    let rows = versions::list(s, file)?;
    let versions = rows.iter().map(|row| NumberedVersion { id: row.id, number: row.number }).collect();
    Ok(HandoverRow {
        file: file.attr.ino,
        uid: by.cred.uid,
        keep: file.attr.versions,
        owner: file.attr.uid,
        versions,
        ..HandoverRow::default()
    })
}

/// Ends a handover, and returns what it has for `heir`.
fn claim(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    heir: &Attr,
    at: InodeNo,
    name: &[u8],
) -> io::Result<Option<Inheritance>> {
    let is_for_heir = |row: &HandoverRow| {
        [row.uid, row.owner].contains(&by.cred.uid) && row.file != heir.ino && heir.kind() == Kind::File
    };
    let Some(handover) = handovers::take(s, at, name)?.filter(is_for_heir) else { return Ok(None) };

    let mut versions = Vec::new();
    for version in &handover.versions {
        let row = s.tx.row::<SnapshotRow>(&snapshot(version.id))?;
        versions.extend(row.filter(|row| row.owner == handover.file).map(|row| (version.number, row)));
    }

    let file = s.tx.find_inode(InodeNo(handover.file))?;
    let keep = file.as_ref().map_or(handover.keep, |file| file.attr.versions);
    Ok(Some(Inheritance { versions, keep, survivor: file.filter(|file| file.attr.nlink > 0) }))
}

/// Puts inherited versions before the file's own.
fn inherit(s: &mut ApplyContext<'_>, heir: &Inode, inheritance: Inheritance) -> io::Result<()> {
    let Inheritance { versions: mut all, survivor, .. } = inheritance;
    let own = versions::list(s, heir)?;
    if let Some((_, last)) = all.last()
        && is_repeated(s, last, &own)?
    {
        snapshots::remove(s, last);
        all.pop();
    }

    // When two files trade names, the heir's own versions are about to leave again, and must displace none.
    let passing = if survivor.is_some() { own.len().saturating_sub(1) } else { 0 };
    let count = heir.attr.versions + u32::try_from(passing).unwrap_or(0);
    if let Some(next) = all.last().map(|(number, _)| number + 1) {
        all.extend((next..).zip(own));
        versions::reassign(s, heir, all);
        versions::expire(s, heir, count.min(KEEP_MAX))?;
    }

    if let Some(mut survivor) = survivor {
        versions::keep_unless_kept(s, &mut survivor, None)?;
        s.tx.put_inode(&survivor);
    }
    Ok(())
}

/// Whether one of `others` shows the same state of the same inode, as the version of a survivor does.
fn is_repeated(s: &ApplyContext<'_>, version: &SnapshotRow, others: &[SnapshotRow]) -> io::Result<bool> {
    let Some(other) = others.iter().rfind(|other| other.root == version.root) else { return Ok(false) };
    Ok(versions::has_same_content(&content::attr(&s.tx, version)?, &content::attr(&s.tx, other)?))
}

/// A create or a link has given a file a name.
fn named(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    attr: &mut Attr,
    dir: InodeNo,
    name: &[u8],
) -> OpResult<()> {
    claim(s, by, attr, dir, name)?.map_or(Ok(()), |inheritance| succeed(s, attr, inheritance))
}

fn succeed(s: &mut ApplyContext<'_>, attr: &mut Attr, inheritance: Inheritance) -> OpResult<()> {
    let mut heir = s.tx.inode(InodeNo(attr.ino))?;
    attr.versions = attr.versions.max(inheritance.keep);
    heir.attr.versions = attr.versions;

    versions::keep_unless_kept(s, &mut heir, None)?;
    inherit(s, &heir, inheritance)?;
    s.tx.put_inode(&heir);
    Ok(())
}

fn linked(s: &mut ApplyContext<'_>, by: &Caller<'_>, attr: &mut Attr, op: &v1::Link) -> OpResult<()> {
    let dir = InodeNo(op.new_parent);
    let by_name = claim(s, by, attr, dir, &op.new_name)?;
    let ino = InodeNo(attr.ino);
    let as_copy = match handovers::find(s, ino, &[])? {
        Some(row) if row.path.is_empty() || row.path == path_of(s, dir, &op.new_name)? => {
            claim(s, by, attr, ino, &[])?
        }
        _ => None,
    };
    if as_copy.is_none() && by_name.is_some() {
        admit_object(s, ino)?;
    }

    let longest = [by_name, as_copy].into_iter().flatten().max_by_key(|found| found.versions.len());
    let Some(mut inheritance) = longest else { return Ok(()) };

    // A restored copy takes the place of the version that it equals.
    let mut equal = None;
    if let Some((_, newest)) = inheritance.versions.last()
        && attr.nlink == 1
        && content::is_clone(&s.tx, newest, attr)?
    {
        equal = inheritance.versions.pop();
    }

    if let Some((number, row)) = equal {
        let mut heir = s.tx.inode(InodeNo(attr.ino))?;
        versions::renew(s, &mut heir, &row, number, None)?;
        s.tx.put_inode(&heir);
    }
    succeed(s, attr, inheritance)
}

fn path_of(s: &mut ApplyContext<'_>, dir: InodeNo, name: &[u8]) -> io::Result<Vec<u8>> {
    let chain = s.directories.chain(&s.tx, dir)?;
    let names: Vec<&[u8]> = chain.iter().rev().map(|(_, row)| &row.name[..]).chain([name]).collect();
    Ok(names.join(&b'/'))
}

/// S3 versions never give way, so an object that would add one to a full allowance is refused.
fn admit_object(s: &mut ApplyContext<'_>, heir: InodeNo) -> OpResult<()> {
    if !trim::has_room(s, heir)? && content::is_s3_object(&s.tx, heir)? { trim::no_room() } else { Ok(()) }
}

/// Whether the versions of a file that has just lost `name` go to the next file of that name. They stay if
/// the file has other names, unless one of them is a backup.
fn leaves_versions(s: &ApplyContext<'_>, by: &Caller<'_>, file: &Inode, name: &[u8]) -> io::Result<bool> {
    if !is_versioned(&file.attr) || !permissions::permits(&s.tx, by.cred, file, READ)? {
        return Ok(false);
    }
    if file.attr.nlink == 0 {
        return Ok(true);
    }

    let links = s.tx.collect(&keys::parents_after(file.ino(), NO_PARENT), LINKS_MAX, |key, _| {
        Ok(save_names::purpose(name, keys::tail(key, 2).unwrap_or_default()))
    })?;
    Ok(links.contains(&Purpose::Backup) && may_take_from(s, by, file)?)
}

/// Whether the caller could also end the versions of a file that lives on elsewhere.
fn may_take_from(s: &ApplyContext<'_>, by: &Caller<'_>, file: &Inode) -> io::Result<bool> {
    let may_write =
        permissions::owns(by.cred, &file.attr) || permissions::permits(&s.tx, by.cred, file, WRITE)?;
    Ok(may_write && scope::contains(&s.tx, &Scope { root: by.root.get(), user: None }, file)?)
}

fn unlinked(s: &mut ApplyContext<'_>, by: &Caller<'_>, ino: InodeNo, op: &v1::Unlink) -> OpResult<()> {
    let dir = InodeNo(op.parent);
    let mut file = s.tx.inode(ino)?;
    // S3 has no delete markers here, so the next object must not bring deleted versions back.
    if !leaves_versions(s, by, &file, &op.name)? || content::is_s3_object(&s.tx, ino)? {
        return Ok(());
    }

    versions::keep_unless_kept(s, &mut file, Some(dir))?;
    s.tx.put_inode(&file);

    let handover = offer(s, by, &file)?;
    if file.attr.nlink == 0 && file.trash_entries == 0 {
        handovers::put(s, ino, &[], HandoverRow { file: ino.get(), ..HandoverRow::default() })?;
    }
    Ok(handovers::put(s, dir, &op.name, handover)?)
}

/// A file without a name has received data. From the trash or a snapshot, that is a restore.
fn copied(s: &mut ApplyContext<'_>, by: &Caller<'_>, op: &v1::CopyRange) -> io::Result<()> {
    let source = InodeNo(op.from);
    let original = match source.class() {
        InodeClass::Trash(ino) => Some(ino),
        InodeClass::Snapshot(_) => last_successor(s, source)?,
        _ => None,
    };

    if let Some(original) = original.filter(|original| original.get() != op.to)
        && let Some(file) = s.tx.find_inode(original)?
        && is_versioned(&file.attr)
        && file.attr.nlink == 0
        && may_take_from(s, by, &file)?
        && permissions::permits(&s.tx, by.cred, &file, READ)?
    {
        let mut handover = offer(s, by, &file)?;
        // A copy that only looks at a snapshot must leave them to a restore from the trash.
        if matches!(source.class(), InodeClass::Snapshot(_)) {
            let entry = file.trash_key.map_or(Ok(None), |key| s.tx.row::<TrashRow>(&trash(key)))?;
            let Some(entry) = entry else { return Ok(()) };
            handover.path = entry.path;
        }
        handovers::put(s, InodeNo(op.to), &[], handover)?;
    }
    Ok(())
}

/// The file that has the versions of a file in a snapshot now.
fn last_successor(s: &ApplyContext<'_>, shown: InodeNo) -> io::Result<Option<InodeNo>> {
    let Some((_, ino)) = views::origin(&s.tx, shown)? else { return Ok(None) };
    let all = (snapshot_root(ino, 0), snapshot_root(ino, u64::MAX));
    let Some(oldest) = s.tx.collect(&all, 1, |key, _| number(key, 1))?.pop() else { return Ok(None) };
    Ok(s.tx.row::<SnapshotRow>(&snapshot(oldest))?.map(|row| InodeNo(row.owner)))
}

/// A rename has changed the names. A file that moves into a directory with versions adopts its policy. The
/// caller has written `replaced`, and writes `moved`.
pub fn renamed(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    op: &v1::Rename,
    moved: &mut Inode,
    replaced: Option<&Inode>,
) -> OpResult<()> {
    if !moved.is_file() || s.cluster.tree.is_none() {
        return Ok(());
    }

    let from = InodeNo(op.parent);
    let to = InodeNo(op.new_parent);
    let had_policy = moved.attr.versions > 0;
    if !had_policy && from != to {
        moved.attr.versions = s.tx.inode(to)?.attr.versions;
    }
    if !s.contains_tenants() {
        return renamed_before_level_7(s, by, moved, had_policy, replaced);
    }

    let inheritance = match replaced {
        Some(old) if leaves_versions(s, by, old, &op.new_name)? => Some(bequeath(s, old.clone(), to)?),
        Some(_) => None,
        None => claim(s, by, &moved.attr, to, &op.new_name)?,
    };
    if inheritance.is_some() {
        admit_object(s, moved.ino())?;
    }

    moved.attr.versions = moved.attr.versions.max(inheritance.as_ref().map_or(0, |found| found.keep));
    versions::keep_unless_kept(s, moved, Some(from))?;

    if had_policy && permissions::permits(&s.tx, by.cred, moved, READ)? {
        let handover = offer(s, by, moved)?;
        let completes_save = replaced.is_some() || (inheritance.is_some() && handover.versions.len() <= 1);
        let steps_aside = match save_names::purpose(&op.name, &op.new_name) {
            Purpose::Backup => true,
            Purpose::Publish => false,
            Purpose::Unknown => !completes_save,
        };
        if steps_aside && (moved.attr.nlink == 1 || may_take_from(s, by, moved)?) {
            handovers::put(s, from, &op.name, handover)?;
        }
    }

    Ok(inheritance.map_or(Ok(()), |inheritance| inherit(s, moved, inheritance))?)
}

/// All versions of a file that was replaced in `dir`, its last content included.
fn bequeath(s: &mut ApplyContext<'_>, mut file: Inode, dir: InodeNo) -> io::Result<Inheritance> {
    versions::keep_unless_kept(s, &mut file, Some(dir))?;
    s.tx.put_inode(&file);
    Ok(Inheritance {
        versions: numbered(versions::list(s, &file)?),
        keep: file.attr.versions,
        survivor: (file.attr.nlink > 0).then_some(file),
    })
}

fn renamed_before_level_7(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    moved: &mut Inode,
    had_policy: bool,
    replaced: Option<&Inode>,
) -> OpResult<()> {
    // A file with other names would show the old versions in other places.
    let has_one_name = moved.attr.nlink == 1;
    if let Some(replaced) =
        replaced.filter(|old| old.attr.versions > 0 && old.attr.nlink == 0 && has_one_name)
        && permissions::permits(&s.tx, by.cred, replaced, READ)?
    {
        let rows = [versions::list(s, replaced)?, versions::list(s, moved)?].concat();
        let first = rows.first().map_or(1, |row| row.number);
        versions::reassign(s, moved, (first..).zip(rows).collect());
        moved.attr.versions = moved.attr.versions.max(replaced.attr.versions);
        versions::expire(s, moved, moved.attr.versions)?;
    }

    if !had_policy {
        versions::keep_unless_kept(s, moved, None)?;
    }
    Ok(())
}

/// Two files have exchanged their names, and each name keeps its versions. The caller writes both.
pub fn exchanged(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    op: &v1::Rename,
    moved: &mut Inode,
    target: &mut Inode,
) -> io::Result<()> {
    let keep = moved.attr.versions.max(target.attr.versions);
    if keep == 0 || !s.contains_tenants() {
        return Ok(());
    }
    for file in [&*moved, &*target] {
        if !file.is_file() || file.attr.nlink > 1 || !permissions::permits(&s.tx, by.cred, file, READ)? {
            return Ok(());
        }
    }

    versions::keep_unless_kept(s, moved, Some(InodeNo(op.parent)))?;
    versions::keep_unless_kept(s, target, Some(InodeNo(op.new_parent)))?;
    versions::exchange(s, moved, target)?;

    for file in [moved, target] {
        file.attr.versions = keep;
        versions::keep_unless_kept(s, file, None)?;
    }
    Ok(())
}
