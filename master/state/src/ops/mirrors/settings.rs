//! The quotas and snapshot schedules that a mirror carries: listed at the source, stored beside the target's row,
//! and applied by a promotion. From level 8.

use super::fence;
use crate::access::author::Author;
use crate::context::{ApplyContext, Caller};
use crate::keys::{self, tag};
use crate::kv::Tx;
use crate::rows::{Inode, OpResult, corrupt, number, refused};
use crate::usage::{self, Directories, allowance, owner_quotas, policy};
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::v1::tree_setting::Value;
use dfs_proto::v1::{
    ApplySetting, DirectoryRow, ErrorCode, HistoryAccount, MirrorFence, MirrorRow, Quota, QuotaSetting,
    Schedule, ScheduleSetting, SetAllowance, SettingList, StoredSettings, TreeChange, TreeSetting,
    tree_change,
};
use prost::Message;
use std::io;

/// Follows the tag in the key of a list, where a row has its state.
const LIST: u64 = 2;
/// A row refers to at most eight lists, and a few more wait for the next row.
const LISTS_MAX: usize = 12;
/// The most compressed bytes of a list. No quota counts them, so a confined identity gets fewer.
const BYTES_MAX: usize = 1 << 20;
const CONFINED_BYTES_MAX: usize = 64 << 10;
/// The most directories that one page examines, the most quotas that it reads of each, and its size.
const PAGE_ROWS: usize = if cfg!(test) { 2 } else { 1024 };
const PAGE_BYTES: usize = 512 << 10;

fn key(dir: InodeNo, id: u64) -> Vec<u8> {
    keys::key(tag::MIRROR, &[LIST, dir.get(), id], &[])
}

fn ids(tx: &Tx<'_>, dir: InodeNo) -> io::Result<Vec<u64>> {
    let lists = keys::all_with(keys::key(tag::MIRROR, &[LIST, dir.get()], &[]));
    tx.collect(&lists, LISTS_MAX, |key, _| number(key, 2))
}

pub fn is_list(key: &[u8]) -> bool {
    keys::number(key, 0) == Some(LIST)
}

pub fn check_row(key: &[u8], value: &[u8]) -> io::Result<()> {
    if number(key, 2)? != StoredSettings::id_of(value) {
        return Err(corrupt(key, "a mirror's settings under another key"));
    }
    Ok(())
}

pub fn stored(tx: &Tx<'_>, dir: InodeNo, id: u64) -> OpResult<StoredSettings> {
    match tx.get(&key(dir, id))? {
        Some(data) => Ok(StoredSettings { id, data: data.into() }),
        None => refused(ErrorCode::ErrorStale, "the mirror no longer has this list of settings"),
    }
}

pub fn store(s: &mut ApplyContext<'_>, by: &Caller<'_>, dir: InodeNo, list: &StoredSettings) -> OpResult<()> {
    if !fence::all(&s.cluster).contains(&MirrorFence { dir: dir.get(), session: by.session.get() }) {
        return fence::lost_claim();
    }

    let most = if by.root == InodeNo::ROOT { BYTES_MAX } else { CONFINED_BYTES_MAX };
    if list.data.len() > most {
        return refused(
            ErrorCode::ErrorTooBig,
            format!("the quotas and schedules take over {} KiB", most >> 10),
        );
    }
    if list.id != StoredSettings::id_of(&list.data) {
        return refused(ErrorCode::ErrorInvalid, "a list of settings with another checksum");
    }

    let present = ids(&s.tx, dir)?;
    if present.contains(&list.id) {
        return Ok(());
    }
    if present.len() == LISTS_MAX {
        return refused(ErrorCode::ErrorNoSpace, "the mirror has too many lists of settings");
    }

    s.tx.put(key(dir, list.id), list.data.to_vec());
    Ok(())
}

/// Deletes the lists of a directory that its row does not refer to.
pub fn delete_unused(tx: &mut Tx<'_>, dir: InodeNo, row: &MirrorRow) -> io::Result<()> {
    for id in ids(tx, dir)? {
        if !row.setting_lists().any(|used| used == id) {
            tx.delete(key(dir, id));
        }
    }
    Ok(())
}

/// Sets a quota or a schedule in a claimed target. It allows nothing that the caller could not do after the
/// promotion, and nothing beyond the rights of the identity that has written the mirror's row.
pub fn apply(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    dir: &Inode,
    change: &TreeChange,
    op: ApplySetting,
) -> OpResult<()> {
    let chain: Vec<_> = s.directories.chain(&s.tx, dir.ino())?.into_iter().map(|(above, _)| above).collect();
    let is_target = |above: &InodeNo| fence::all(&s.cluster).iter().any(|fence| fence.dir == above.get());
    let Some(depth) = chain.iter().position(is_target) else { return fence::lost_claim() };

    let confined_to = super::row(&s.tx, chain[depth])?.unwrap_or_default().confined_to;
    let root = if by.root == InodeNo::ROOT && confined_to != 0 { InodeNo(confined_to) } else { by.root };
    let by = &Caller { root, ..*by };

    match change.op {
        Some(tree_change::Op::SetQuota(quota)) => {
            policy::set_quota(s, by, dir, change, quota)?;
            if op.author_root.is_some() {
                let account = HistoryAccount { dir: dir.attr.ino, subject: change.account };
                allowance::update(&mut s.tx, account, |row| row.delegated = true)?;
            }
        }
        Some(tree_change::Op::SetSchedule(schedule)) => {
            policy::set_schedule(s, by, dir, schedule)?;
            let author_root = op.author_root.map(|levels| chain[depth.min(levels as usize)].get());
            let author = Author { uid: op.uid, scope: author_root.unwrap_or(Author::calling(s, by).scope) };

            let row = s.directories.get_mut(&s.tx, dir.ino())?;
            if let Some(schedule) = &mut row.schedule {
                schedule.uid = author.uid;
                row.schedule_scope = author.scope;
            }
        }
        _ => return refused(ErrorCode::ErrorNotSupported, "a mirror applies only quotas and schedules"),
    }
    Ok(())
}

/// A page of the settings at and below `top`. A cursor names the directory and the account that come next.
pub fn in_force(tx: &Tx<'_>, top: InodeNo, cursor: &[u8]) -> io::Result<SettingList> {
    let [next_dir, next_account] = [0, 1].map(|index| keys::number(cursor, index).unwrap_or(0));
    let dirs = usage::policies(tx, InodeNo(next_dir.saturating_sub(1)), PAGE_ROWS + 1)?;

    let mut directories = Directories::default();
    let mut page = SettingList::default();
    let mut bytes = 0;
    for (dir, row) in dirs.iter().take(PAGE_ROWS) {
        let chain = directories.chain(tx, *dir)?;
        let Some(depth) = chain.iter().position(|(above, _)| *above == top) else { continue };
        let names: Vec<&[u8]> = chain[..depth].iter().rev().map(|(_, row)| &row.name[..]).collect();
        let path = Bytes::from(names.join(&b'/'));
        let author_root =
            chain.iter().position(|(above, _)| above.get() == row.schedule_scope).unwrap_or(depth);

        let first = if dir.get() == next_dir { next_account } else { 0 };
        let mut found = Vec::new();
        if first == 0 {
            found.extend(schedule_of(row, author_root).map(|setting| (0, setting)));
            found.extend(
                row.quota.map(|quota| quota_of(tx, *dir, 0, quota)).transpose()?.map(|setting| (0, setting)),
            );
        }

        let owners = owner_quotas::list(tx, *dir, first, PAGE_ROWS + 1)?;
        let unread = owners.get(PAGE_ROWS).map(|(account, _)| account.number());
        for (account, quota) in owners.into_iter().take(PAGE_ROWS) {
            found.push((account.number(), quota_of(tx, *dir, account.number(), quota)?));
        }

        let mut previous = None;
        for (account, setting) in found {
            if bytes >= PAGE_BYTES && previous != Some(account) {
                return Ok(SettingList { next: owner_quotas::key(*dir, account).into(), ..page });
            }

            let setting = TreeSetting { dir: dir.get(), path: path.clone(), ..setting };
            bytes += setting.encoded_len();
            page.settings.push(setting);
            previous = Some(account);
        }
        if let Some(account) = unread {
            return Ok(SettingList { next: owner_quotas::key(*dir, account).into(), ..page });
        }
    }

    page.next = dirs.get(PAGE_ROWS).map(|(dir, _)| owner_quotas::key(*dir, 0)).unwrap_or_default().into();
    Ok(page)
}

/// `author_root`: how many levels up the root of its author is, if that is confined.
fn schedule_of(row: &DirectoryRow, author_root: usize) -> Option<TreeSetting> {
    let Schedule { hourly, daily, weekly, uid } = row.schedule?;
    Some(TreeSetting {
        value: Some(Value::Schedule(ScheduleSetting { hourly, daily, weekly, uid })),
        author_root: (row.schedule_scope != 0).then_some(author_root as u32),
        ..TreeSetting::default()
    })
}

fn quota_of(tx: &Tx<'_>, dir: InodeNo, account: u64, quota: Quota) -> io::Result<TreeSetting> {
    let history = allowance::read(tx, HistoryAccount { dir: dir.get(), subject: account })?;
    let explicit = history.explicit.unwrap_or_default();
    let allowance =
        SetAllowance { off: history.limits.is_none(), bytes: explicit.bytes, rows: explicit.rows };

    let quota = QuotaSetting { account, bytes: quota.bytes, files: quota.files, allowance: Some(allowance) };
    Ok(TreeSetting {
        value: Some(Value::Quota(quota)),
        author_root: (history.delegated && !allowance.off).then_some(0),
        ..TreeSetting::default()
    })
}
