//! The settings that a directory had when it was removed, for the snapshots that contain it. From level 8.
//!
//! They are history rows of a table that has no live rows, so they pass to older snapshots and end with the last.
//!
//! A snapshot can be restored any number of times, and a tenant must not multiply what an admin has granted. So
//! the copy of an allowance or a schedule counts as set by the caller, unless the caller could set the original.

use super::{identity_roots, places};
use crate::access::author::Author;
use crate::context::{ApplyContext, Caller};
use crate::history::as_of::AsOf;
use crate::history::keys::kept_settings;
use crate::history::views;
use crate::kv::Tx;
use crate::ops::history::preserve;
use crate::rows::{Inode, OpResult, decode, refused};
use crate::usage::{policy, removed_settings};
use dfs_proto::v1::history_row::Old;
use dfs_proto::v1::{Cred, DirectoryRow, ErrorCode, HistoryRow, KeptSettings, TreeReport};
use dfs_proto::{FeatureLevel, InodeNo};
use prost::Message;
use std::io;
use std::ops::ControlFlow;

/// Call it when an inode loses a name. If its coverage is outdated, the operation runs again.
pub(crate) fn keep(s: &mut ApplyContext<'_>, inode: &Inode) -> io::Result<()> {
    let snapshot = inode.coverage.snapshot;
    if !inode.is_dir() || snapshot == 0 || s.level() < FeatureLevel::V8 || s.tree().snapshots == 0 {
        return Ok(());
    }

    let Some(settings) = removed_settings::of(s.directories.get(&s.tx, inode.ino())?) else { return Ok(()) };
    for kept in removed_settings::with_accounts(&s.tx, inode.ino(), settings)? {
        let row = HistoryRow { old: Some(Old::Value(kept.encode_to_vec().into())) };
        preserve::put_row(&mut s.tx, &kept_settings(inode.ino(), kept.account), snapshot, &row);
    }
    Ok(())
}

/// Whether a snapshot has settings for its directory `source`. `tx` includes the views.
pub(crate) fn report(tx: &Tx<'_>, caller: (&Cred, InodeNo), source: InodeNo) -> OpResult<TreeReport> {
    let (snapshot, dir) = places::origin(tx, caller, source)?;
    let row = AsOf { tx, id: snapshot.id }.history_row(&kept_settings(dir, 0))?;
    Ok(TreeReport { has_settings: row.is_some(), ..TreeReport::default() })
}

fn read(snapshot: AsOf<'_>, dir: InodeNo) -> io::Result<Vec<KeptSettings>> {
    let mut all = Vec::new();
    snapshot.scan(&kept_settings(dir, 0), &kept_settings(dir, u64::MAX), &mut |key, value| {
        all.push(decode(key, value));
        ControlFlow::Continue(())
    })?;
    all.into_iter().collect()
}

/// Copies the settings of `source`, a directory in a snapshot, to `dir`, which keeps those that it has already.
pub(crate) fn restore(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    dir: &Inode,
    source: InodeNo,
) -> OpResult<()> {
    policy::require_owner(by, dir)?;
    if dir.ino() == by.root {
        return refused(
            ErrorCode::ErrorNotPermitted,
            "the root cannot take the settings of another directory",
        );
    }

    let removed = InodeNo(identity_roots::original(s, by, source)?);
    let Some((snapshot, _)) = views::origin(&s.tx, source)? else {
        return refused(ErrorCode::ErrorInvalid, "the directory is not in a snapshot");
    };

    let caller = Author::calling(s, by);
    let is_admin = caller.is_admin(&s.tx)?;
    let mut all = read(AsOf { tx: &s.tx, id: snapshot.id }, removed)?;
    for kept in &mut all {
        if let Some(allowance) = &mut kept.allowance {
            allowance.delegated |= !is_admin;
        }
        if let Some(settings) = &mut kept.directory {
            limit_author(&s.tx, settings, caller)?;
        }
    }
    removed_settings::give(s, dir.ino(), all)
}

fn limit_author(tx: &Tx<'_>, settings: &mut DirectoryRow, caller: Author) -> io::Result<()> {
    let Some(schedule) = &mut settings.schedule else { return Ok(()) };
    let author = Author { uid: schedule.uid, scope: settings.schedule_scope };

    let is_foreign = caller.uid != 0 && caller.uid != author.uid;
    if is_foreign || author.outranks(tx, caller.scope)? {
        schedule.uid = caller.uid;
        settings.schedule_scope = caller.scope;
    }
    Ok(())
}
