//! Verification: compares the last pass with the source's snapshot that it was copied from. It lists that
//! snapshot whole, so it does not depend on the history rows that the passes used.
//!
//! Data is compared by SHA-256. A record that ends in its own CRC-32C, as PostgreSQL's control file does, has
//! the same CRC-32C whatever it contains.

use crate::error::{Error, Refusal, Result};
use crate::fetch::{self, ReadError};
use crate::link::{Link, PIECE};
use crate::plan::names::{Name, Role};
use crate::plan::{admission, settings};
use crate::site::{ROOT, Site, Survey, for_each_xattr, unless};
use bytes::Bytes;
use dfs_client::{OpenFile, SeekKind};
use dfs_proto::object_lock::FLAG_PINNED;
use dfs_proto::v1::{
    Attr, ChangePage, ChangedContents, ChangesQuery, ErrorCode, Kind, MirrorPass, MirrorRow, SnapshotChange,
    TreeSetting,
};
use dfs_proto::{FsResult, InodeNo};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;
use tokio::sync::Semaphore;

const FILES_AT_ONCE: usize = 256;
/// How long the mirror spares the snapshots of a verification that was killed.
const MARK_S: u64 = 7 * 86_400;
/// How often it starts again because the mirror has just replaced the pass.
const ATTEMPTS: usize = 5;
const PAGE_BYTES: u64 = 16 << 20;
const PAGES_AT_ONCE: usize = 4;
const LISTED_MAX: usize = 1000;

#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Verified {
    pub snapshot: String,
    pub inodes: u64,
    pub bytes: u64,
    /// The first paths that differ, each with what differs.
    pub differences: BTreeMap<Bytes, &'static str>,
    pub has_more_differences: bool,
    /// How many quotas and schedules the pass carries. None: it could not carry them.
    pub settings: Option<usize>,
    /// Those that the source has otherwise by now, since no snapshot keeps them. One without limits was removed.
    pub changed_settings: Vec<TreeSetting>,
}

/// None: `stop` has ended it.
pub async fn verify(
    source: &Site,
    target: &Site,
    link: &Link,
    stop: impl Future<Output = ()>,
) -> Result<Option<Verified>> {
    source.client.use_wide_area_reads();
    source.client.use_small_caches();
    target.client.use_small_caches();

    let mut stop = pin!(stop);
    let mut retries = 1..ATTEMPTS;
    loop {
        let found = source.survey().await.map_err(Error::Source)?;
        let row = target.row().await?.ok_or(Refusal::NoMirror)?;
        admission::check_pair(&row, &found)?;
        let pass = row.last.clone().ok_or(Refusal::NoPass)?;
        let mark = Name::parse(&pass.snapshot).ok_or(Refusal::NoPass)?.with(Role::Verify);

        unless(ErrorCode::ErrorExists, source.hold(&mark, MARK_S).await).map_err(Error::Source)?;
        let compare_all = async {
            // First, because the list does not outlast the next pass.
            let (settings, changed_settings) = compare_settings(source, &found, target, &row).await?;
            Ok::<_, Error>(Verified {
                settings,
                changed_settings,
                ..compare(source, target, link, &pass).await?
            })
        };
        let result = tokio::select! {
            biased;
            () = &mut stop => Ok(None),
            result = compare_all => result.map(Some),
        };
        source.release(&mark).await.map_err(Error::Source)?;

        let is_gone = match &result {
            Err(Error::Source(error) | Error::Target(error)) => error.code == ErrorCode::ErrorStale,
            _ => false,
        };
        if !is_gone {
            return result;
        }
        retries.next().ok_or(Refusal::NoCommonSnapshot(pass.snapshot))?;
    }
}

/// Returns the number of settings in the last pass, and the source's changes of them.
async fn compare_settings(
    source: &Site,
    found: &Survey,
    target: &Site,
    row: &MirrorRow,
) -> Result<(Option<usize>, Vec<TreeSetting>)> {
    let id = row.last.as_ref().and_then(|pass| pass.settings);
    let carried = target.stored_settings(id).await?;
    let present = source.settings_for(row, found).await.map_err(Error::Source)?;

    let changed = present.map(|present| settings::changes(&carried, &present)).unwrap_or_default();
    Ok((id.map(|_| carried.len()), changed))
}

async fn compare(source: &Site, target: &Site, link: &Link, pass: &MirrorPass) -> Result<Verified> {
    let comparison = Comparison {
        source,
        target,
        link,
        root: target.snapshot(&pass.snapshot).await?.root,
        has_list: pass.missing_files > 0,
        xattr_room: Semaphore::new(FILES_AT_ONCE),
        links: RefCell::default(),
        found: Verified { snapshot: pass.snapshot.clone(), ..Verified::default() }.into(),
    };

    // A file's ranges continue from one page to the next.
    let mut unfinished = 0;
    let compare_page = |page: ChangePage| {
        let with_start = |change: SnapshotChange| {
            let start = std::mem::take(&mut unfinished);
            if let Some(contents) = change.contents.as_ref().filter(|contents| contents.continues) {
                unfinished = contents.ranges.last().map_or(start, |range| range.end);
            }
            (change, start)
        };
        let changes = futures::stream::iter(page.changes.into_iter().map(with_start).collect::<Vec<_>>());
        changes
            .map(Ok)
            .try_for_each_concurrent(FILES_AT_ONCE, |(change, start)| comparison.record(change, start))
    };

    let query = ChangesQuery { new: pass.source_root, ..ChangesQuery::default() };
    let pages = source.pages(query, Bytes::new(), async || link.page_bytes().await.max(PAGE_BYTES));
    pages.map_err(Error::Source).try_for_each_concurrent(PAGES_AT_ONCE, compare_page).await?;
    Ok(comparison.found.into_inner())
}

/// What differs.
type Finding = Option<&'static str>;

fn compare_attrs(original: &Attr, copy: &Attr) -> Finding {
    let checks = [
        ((original.kind, original.rdev) == (copy.kind, copy.rdev), "the type differs"),
        (original.kind() == Kind::Dir || original.size == copy.size, "the size differs"),
        ((original.uid, original.gid) == (copy.uid, copy.gid), "the owner differs"),
        (original.mode == copy.mode, "the mode differs"),
        ((original.flags ^ copy.flags) & !FLAG_PINNED == 0, "the flags differ"),
        ((original.mtime, original.atime) == (copy.mtime, copy.atime), "the times differ"),
    ];
    checks.into_iter().find(|(is_equal, _)| !is_equal).map(|(_, finding)| finding)
}

struct Comparison<'c> {
    source: &'c Site,
    target: &'c Site,
    link: &'c Link,
    root: Attr,
    /// The root has the list of missing files.
    has_list: bool,
    xattr_room: Semaphore,
    /// For files with several names: the copy of each original, and the original of each copy.
    links: RefCell<[BTreeMap<u64, u64>; 2]>,
    found: RefCell<Verified>,
}

impl Comparison<'_> {
    /// `start`: where the part of a file begins that this change describes.
    async fn record(&self, change: SnapshotChange, start: u64) -> Result {
        let finding = self.inode(&change, start).await?;

        let mut found = self.found.borrow_mut();
        found.inodes += u64::from(change.contents.as_ref().is_some_and(|contents| !contents.continues));
        match finding {
            Some(_) if found.differences.len() == LISTED_MAX => found.has_more_differences = true,
            Some(finding) => drop(found.differences.insert(change.path, finding)),
            None => {}
        }
        Ok(())
    }

    async fn inode(&self, change: &SnapshotChange, start: u64) -> Result<Finding> {
        let original = change.attr.unwrap_or_default();
        let Some(copy) = self.target.find(self.root, &change.path).await? else {
            return Ok(Some("it is missing"));
        };
        if let finding @ Some(_) = compare_attrs(&original, &copy).or_else(|| self.links(&original, &copy)) {
            return Ok(finding);
        }

        let Some(contents) = &change.contents else { return Ok(None) };
        if !contents.continues && !self.has_xattrs(&original, &copy, contents).await? {
            return Ok(Some("the xattrs or ACLs differ"));
        }

        Ok(match copy.kind() {
            Kind::Dir => {
                let own_entries = u64::from(self.has_list && change.path.is_empty());
                (copy.size > original.size + own_entries).then_some("the copy has further entries")
            }
            Kind::Symlink => {
                let target = self.target.client.readlink(InodeNo(copy.ino)).await?;
                (target != change.symlink_target).then_some("the symlink's target differs")
            }
            Kind::File if copy.size > 0 => {
                self.target
                    .with_file(copy.ino, async |local| self.data(change, contents, local, start).await)
                    .await??
            }
            _ => None,
        })
    }

    fn links(&self, original: &Attr, copy: &Attr) -> Finding {
        if copy.kind() == Kind::Dir || original.nlink.max(copy.nlink) == 1 {
            return None;
        }

        let [copies, originals] = &mut *self.links.borrow_mut();
        let is_split = *copies.entry(original.ino).or_insert(copy.ino) != copy.ino;
        let is_joined = *originals.entry(copy.ino).or_insert(original.ino) != original.ino;
        (is_split || is_joined).then_some("the hard links differ")
    }

    async fn has_xattrs(&self, original: &Attr, copy: &Attr, contents: &ChangedContents) -> Result<bool> {
        let client = &self.target.client;
        let names = self.source.xattr_names(original, contents).await?;
        if names != client.listxattr(&ROOT, InodeNo(copy.ino)).await? {
            return Ok(false);
        }

        let are_equal = Cell::new(true);
        let compare = async |name: &Bytes| {
            let value = self.source.xattr(original, contents, name).await?;
            if value != client.getxattr(&ROOT, InodeNo(copy.ino), name).await? {
                are_equal.set(false);
            }
            Ok(())
        };
        for_each_xattr(&self.xattr_room, names.iter(), compare).await?;
        Ok(are_equal.get())
    }

    async fn data(
        &self,
        change: &SnapshotChange,
        contents: &ChangedContents,
        local: &OpenFile,
        start: u64,
    ) -> Result<Finding> {
        let original = change.attr.unwrap_or_default();
        let hole_starts = std::iter::once(start).chain(contents.ranges.iter().map(|range| range.end));
        let hole_ends = contents
            .ranges
            .iter()
            .map(|range| range.start)
            .chain((!contents.continues).then_some(original.size));
        for (start, end) in hole_starts.zip(hole_ends) {
            if unless(ErrorCode::ErrorIo, self.is_zero(local, start..end).await)? != Some(true) {
                return Ok(Some("the data differs"));
            }
        }

        let pieces = async |remote: &OpenFile| {
            try_join_all(fetch::requests(change).into_iter().map(|range| self.piece(remote, local, range)))
                .await
        };
        let findings = self.source.with_file(original.ino, pieces).await.map_err(Error::Source)??;
        Ok(findings.into_iter().flatten().next())
    }

    async fn is_zero(&self, local: &OpenFile, mut range: Range<u64>) -> FsResult<bool> {
        let client = &self.target.client;
        while !range.is_empty() {
            let data = unless(
                ErrorCode::ErrorNoDeviceAddress,
                client.seek(local, range.start, SeekKind::Data).await,
            )?;
            let Some(data) = data.filter(|data| *data < range.end) else { break };
            let length = PIECE.min(range.end - data);
            if client.read(local, data, length as usize).await?.iter().any(|byte| *byte != 0) {
                return Ok(false);
            }
            range.start = data + length;
        }
        Ok(true)
    }

    async fn piece(&self, remote: &OpenFile, local: &OpenFile, range: Range<u64>) -> Result<Finding> {
        self.found.borrow_mut().bytes += range.end - range.start;
        let copy = match fetch::read(self.target, local, &range).await {
            Ok(bytes) => bytes,
            Err(ReadError::Unreadable(..)) => return Ok(Some("it is unreadable at the target")),
            Err(ReadError::Cluster(error)) => return Err(Error::Target(error)),
        };

        let request = self.link.request(0).await;
        if matches!(self.source.client.has_bytes(remote, range.start, &copy).await, Ok(Some(true))) {
            return Ok(None);
        }
        drop(request);

        let _request = self.link.request(range.end - range.start).await;
        match fetch::read(self.source, remote, &range).await {
            Ok(original) => Ok((original != copy).then_some("the data differs")),
            Err(ReadError::Unreadable(..)) => Ok(Some("it is unreadable at the source")),
            Err(ReadError::Cluster(error)) => Err(Error::Source(error)),
        }
    }
}
