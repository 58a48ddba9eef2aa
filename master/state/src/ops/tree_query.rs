//! Tree queries: usage, storage forms, and paged lists of snapshots, versions, trash entries and quotas.

use crate::access::{scope, version_scope, view_scope};
use crate::feature_level;
use crate::history::keys::{history_by_id, listed, listed_by};
use crate::history::views;
use crate::keys::{self, KeyRange, tag};
use crate::kv::Tx;
use crate::ops::history::release::Heirs;
use crate::ops::history::snapshots;
use crate::ops::namespace::adoption;
use crate::ops::namespace::trash_listing::Listing;
use crate::ops::restore::{identity_roots, kept_settings, places, room};
use crate::ops::storage_report;
use crate::permissions::{self, EXEC, READ};
use crate::rows::{Inode, OpResult, refused};
use crate::time::lock_end_ms;
use crate::usage::{self, Directories, Totals};
use dfs_proto::ByteOffset;
use dfs_proto::tree::FEATURE;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{self, Cred, ErrorCode, Scope, TreeReport, TreeState, TreeUsage};
use dfs_proto::{FeatureLevel, InodeNo};

/// The rows that one query reads. No command is applied meanwhile.
const PAGE: usize = if cfg!(test) { 3 } else { 256 };

struct Request<'r> {
    tx: &'r Tx<'r>,
    tree: &'r TreeState,
    hash_key: &'r [u8; 16],
    cred: &'r Cred,
    inode: Inode,
    query: &'r v1::TreeQuery,
}

/// `tx` includes the views.
pub fn answer(
    tx: &Tx<'_>,
    cluster: &v1::ClusterRow,
    hash_key: &[u8; 16],
    (cred, root): (&Cred, InodeNo),
    query: &v1::TreeQuery,
) -> OpResult<TreeReport> {
    let tree = ready_tree(cluster)?;
    let request = Request { tx, tree, hash_key, cred, inode: tx.inode(InodeNo(query.ino))?, query };
    match Topic::try_from(query.topic) {
        _ if !request.inode.ino().is_live() => {
            refused(ErrorCode::ErrorNotSupported, "the path is inside a snapshot")
        }
        Ok(Topic::HistoryRoom) => {
            let room = room::for_change(tx, hash_key, (cred, root), &request.inode, query)?;
            Ok(TreeReport { room: Some(room), ..TreeReport::default() })
        }
        Ok(Topic::IdentityRoots) => {
            let now_ms = cluster.now.map_or(0, v1::Timestamp::millis);
            Ok(identity_roots::report(tx, (cred, root), InodeNo(query.source), now_ms)?)
        }
        Ok(Topic::Places) => places::report(tx, (cred, root), &request.inode, query.source),
        Ok(Topic::KeptSettings) => kept_settings::report(tx, (cred, root), InodeNo(query.source)),
        Ok(Topic::Usage) => request.usage(),
        Ok(Topic::Snapshots) => request.snapshots(root),
        Ok(Topic::SnapshotsAbove) => request.snapshots_above(root),
        Ok(Topic::ExclusiveBytes) => {
            let mut report = request.exclusive_bytes()?;
            report.snapshots.extend(request.postponed_lock(cluster)?);
            Ok(report)
        }
        Ok(Topic::Trash) => request.trash(root),
        Ok(Topic::Quotas) => request.quotas(),
        Ok(Topic::Storage | Topic::Conversion) => request.storage(cluster),
        Ok(Topic::Adoption) => Ok(TreeReport {
            is_adopting: adoption::is_pending(tx, request.inode.ino())?,
            ..TreeReport::default()
        }),
        Ok(Topic::Space) | Err(_) => {
            refused(ErrorCode::ErrorNotSupported, "this master does not support the query")
        }
    }
}

/// Answers a query with `trash` options.
pub fn trash_page(
    tx: &Tx<'_>,
    cluster: &v1::ClusterRow,
    hash_key: &[u8; 16],
    (cred, base): (&Cred, InodeNo),
    query: &v1::TreeQuery,
) -> OpResult<v1::TrashPage> {
    Ok(Listing { tx, tree: ready_tree(cluster)?, hash_key, cred, base, query }.page()?)
}

fn ready_tree(cluster: &v1::ClusterRow) -> OpResult<&TreeState> {
    feature_level::require(FeatureLevel::of(cluster.format), FeatureLevel::V4, FEATURE)?;
    Ok(cluster.tree.as_ref().filter(|tree| tree.ready).ok_or_else(usage::still_counting)?)
}

/// An empty report with the cursor that follows a page.
fn after<T>(page: &[T], key: impl Fn(&T) -> Vec<u8>) -> TreeReport {
    TreeReport { next: page.get(PAGE - 1).map(key).unwrap_or_default().into(), ..TreeReport::default() }
}

impl Request<'_> {
    /// The part of a range that follows the cursor.
    fn rest(&self, (from, to): KeyRange) -> KeyRange {
        (from.max(keys::successor(&self.query.cursor)), to)
    }

    fn require_readable(&self) -> OpResult<()> {
        permissions::require(
            self.tx,
            self.cred,
            &self.inode,
            if self.inode.is_dir() { READ | EXEC } else { READ },
        )
    }

    fn usage_of(&self, directories: &mut Directories, dir: InodeNo) -> OpResult<TreeUsage> {
        if !usage::recount::is_exact(self.tree) {
            return Err(usage::still_counting().into());
        }

        let trash_s = directories.trash_seconds(self.tx, dir)?;
        let chain = directories.chain(self.tx, dir)?;
        let below: Vec<_> = chain.iter().take_while(|(dir, _)| *dir != self.inode.ino()).collect();
        let names: Vec<&[u8]> = below.iter().rev().map(|(_, row)| &row.name[..]).collect();
        let path = [&b"/"[..], &names.join(&b'/')].concat().into();
        let row = directories.get(self.tx, dir)?;

        Ok(TreeUsage {
            path,
            usage: Some(Totals::of_row(row, self.tree).to_usage()),
            // Without limits, if only users or groups have quotas here.
            quota: usage::policy::has_quotas(row).then(|| row.quota.unwrap_or_default()),
            trash_s,
        })
    }

    fn usage(&self) -> OpResult<TreeReport> {
        let usage = if self.inode.is_dir() {
            self.require_readable()?;
            self.usage_of(&mut Directories::default(), self.inode.ino())?
        } else {
            TreeUsage { usage: Some(Totals::of_inode(&self.inode).to_usage()), ..TreeUsage::default() }
        };
        Ok(TreeReport { usages: vec![usage], ..TreeReport::default() })
    }

    fn storage(&self, cluster: &v1::ClusterRow) -> OpResult<TreeReport> {
        let all = keys::slices(self.inode.ino(), ByteOffset(0), ByteOffset(u64::MAX));
        let page = self.tx.collect(&self.rest(all), PAGE, super::data::slices::read_row)?;
        let storage = Some(storage_report::of(self.tx, cluster, &self.inode.attr, &page)?);
        Ok(TreeReport { storage, ..after(&page, |(at, _)| keys::slice(self.inode.ino(), *at)) })
    }

    fn quotas(&self) -> OpResult<TreeReport> {
        let page = usage::policies(self.tx, InodeNo(keys::number(&self.query.cursor, 0).unwrap_or(0)), PAGE)?;
        let mut report = after(&page, |(dir, _)| usage::policy_key(*dir));
        let mut directories = Directories::default();
        let scope = Scope { root: self.inode.attr.ino, user: Some(self.cred.clone()) };
        for (dir, _) in page.iter().filter(|(_, row)| row.quota.is_some()) {
            if let Some(inode) = self.tx.find_inode(*dir)?
                && permissions::permits(self.tx, self.cred, &inode, READ | EXEC)?
                && scope::contains(self.tx, &scope, &inode)?
            {
                report.usages.push(self.usage_of(&mut directories, *dir)?);
            }
        }
        Ok(report)
    }

    fn snapshots(&self, root: InodeNo) -> OpResult<TreeReport> {
        self.require_readable()?;
        let page = snapshots::list(self.tx, &self.rest(listed_by(self.inode.ino())), PAGE)?;
        let mut report = after(&page, |row| listed(self.hash_key, row));
        for row in page {
            if version_scope::is_visible(self.tx, root, Some(self.cred), &self.inode, &row)? {
                report.snapshots.push(snapshots::describe(self.tx, row)?);
            }
        }
        report.schedule = usage::row(self.tx, self.inode.ino())?.schedule;
        Ok(report)
    }

    /// Of each, only the name, the time and the root's own attributes leave the master.
    fn snapshots_above(&self, root: InodeNo) -> OpResult<TreeReport> {
        let mut page = Vec::new();
        if permissions::permits(self.tx, self.cred, &self.tx.inode(root)?, READ | EXEC)? {
            for dir in view_scope::directories_above(self.tx, root)? {
                let (from, to) = self.rest(listed_by(dir));
                if from < to && page.len() < PAGE {
                    page.extend(snapshots::list(self.tx, &(from, to), PAGE - page.len())?);
                }
            }
        }

        let mut report = after(&page, |row| listed(self.hash_key, row));
        for row in page {
            let Some(dir) = view_scope::root_in(self.tx, root, &row)? else { continue };
            let shown = self.tx.find_inode(InodeNo(views::number_in(&row, dir.get())))?;
            report.snapshots.push(v1::Snapshot {
                attr: shown.map(|inode| inode.attr),
                number: row.id >> 32,
                name: row.name,
                created: row.created,
                ..v1::Snapshot::default()
            });
        }
        Ok(report)
    }

    /// The named snapshot with the real end of its lock, if skips of the time have postponed that.
    fn postponed_lock(&self, cluster: &v1::ClusterRow) -> OpResult<Option<v1::Snapshot>> {
        let is_first_page = self.query.cursor.is_empty();
        let Some(steps) = cluster.time.as_ref().filter(|_| is_first_page) else { return Ok(None) };

        let mut row = snapshots::named(self.tx, self.hash_key, self.inode.ino(), &self.query.name)?;
        let end_ms = lock_end_ms(steps, &row);
        if row.locked_until.is_none_or(|until| until.millis() == end_ms) {
            return Ok(None);
        }

        row.locked_until = Some(v1::Timestamp::from_millis(end_ms));
        Ok(Some(snapshots::describe(self.tx, row)?))
    }

    fn exclusive_bytes(&self) -> OpResult<TreeReport> {
        self.require_readable()?;
        let id = snapshots::named(self.tx, self.hash_key, self.inode.ino(), &self.query.name)?.id;
        let page = self.tx.collect(
            &self.rest(keys::all_with(history_by_id(id, &[tag::SLICE]))),
            PAGE,
            |key, _| Ok(key.to_vec()),
        )?;

        let mut report = after(&page, Vec::clone);
        let mut heirs = Heirs::of(id);
        for key in &page {
            report.exclusive_bytes +=
                heirs.exclusive_bytes(self.tx, keys::tail(key, 1).unwrap_or_default())?;
        }
        Ok(report)
    }

    fn trash(&self, base: InodeNo) -> OpResult<TreeReport> {
        let Self { tx, tree, hash_key, cred, query, .. } = *self;
        let page = Listing { tx, tree, hash_key, cred, base, query }.page()?;
        let trash = page.items.into_iter().filter_map(|item| item.entry).collect();
        Ok(TreeReport { trash, next: page.next, ..TreeReport::default() })
    }
}
