//! One pass: brings the target's tree from its base to a snapshot of the source, and takes a snapshot of it.
//!
//! ```text
//!   clearing ──▶ changes ──▶ retries ──▶ finishing
//!   (no base)                (what the base lacks)
//! ```
//!
//! The row records the stage, and about once a second the position in it.

use crate::apply::{Applier, clear};
use crate::claim::Claim;
use crate::error::{Error, Refusal, Result};
use crate::fetch::{Fetcher, OPEN_FILES_MAX};
use crate::link::Link;
use crate::missing::{MissingFile, MissingList};
use crate::plan::depth::{self, Verdict};
use crate::plan::names::{self, Name, Role, closest_snapshot};
use crate::site::{ROOT, Site, unless};
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::v1::mirror_progress::Stage;
use dfs_proto::v1::snapshot_change::Action;
use dfs_proto::v1::{Attr, ChangePage, ChangesQuery, ErrorCode, Kind, MirrorPass, MirrorProgress};
use futures::future::try_join_all;
use futures::{Stream, TryStreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

/// The pages that are being fetched, or wait to be applied.
const PAGES_AT_ONCE: usize = 8;
const INODES_PER_QUERY: usize = 256;
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
#[non_exhaustive]
pub struct PassReport {
    /// Its name at the target.
    pub snapshot: String,
    /// An earlier attempt has taken the source's snapshot.
    pub is_resumed: bool,
    /// The names and inodes that this attempt has changed.
    pub changes: u64,
    /// The size of the changed ranges.
    pub data_bytes: u64,
    /// What has crossed the link in this attempt.
    pub received_bytes: u64,
    pub missing: Vec<MissingFile>,
    /// It carries the source's quotas and schedules.
    pub has_settings: bool,
}

struct Pass<'p> {
    claim: &'p mut Claim,
    fetcher: &'p Fetcher<'p>,
    applier: Applier<'p>,
    /// The root of the source's snapshot.
    root: Attr,
    progress: MirrorProgress,
    missing: MissingList,
    changes: u64,
    /// The link's count, and the time, at the last checkpoint.
    received: u64,
    saved_at: Instant,
}

/// Runs the row's pass to its end. `received`: the part of the link's count that the row includes.
pub(crate) async fn run(source: &Site, claim: &mut Claim, link: &Link, received: u64) -> Result<PassReport> {
    let target = &claim.target.clone();
    let base = claim.row.base.clone();
    let progress = claim.row.progress.clone().unwrap_or_default();
    let own = progress.pass.clone().unwrap_or_default();
    let name = Name::parse(&own.source_snapshot).ok_or(Refusal::NoPass)?;

    let missing = MissingList::load(target, own.nonce, progress.list_bytes).await?;
    let lacking = target.missing_files(&base.clone().unwrap_or_default()).await?;
    let too_deep = lacking.iter().chain(missing.files.values()).find_map(MissingFile::too_deep_level);
    let lacking: BTreeMap<_, _> = lacking.into_iter().map(|file| (file.ino, file.offset)).collect();

    let snapshots = target.snapshots().await?;
    let scratch = name.with(Role::Scratch);
    let mut earlier = vec![base.as_ref().map_or(&scratch, |base| &base.snapshot).clone()];
    earlier.extend(claim.row.last_complete.as_ref().map(|pass| pass.snapshot.clone()));
    earlier.dedup();
    let fetcher = Fetcher {
        source,
        target,
        link,
        earlier: earlier.iter().filter_map(|name| Some(snapshots.get(name)?.root)).collect(),
        compares_all: base.is_none(),
        is_encrypted: false.into(),
        open_files: Semaphore::new(OPEN_FILES_MAX),
        failed: missing.files.keys().copied().collect::<BTreeSet<_>>().into(),
    };

    let mut pass = Pass {
        claim,
        fetcher: &fetcher,
        applier: Applier::new(target, source, base.as_ref().map(closest_snapshot), own.nonce).await?,
        root: source.client.getattr(InodeNo(own.source_root)).await.map_err(Error::Source)?,
        progress,
        missing,
        changes: 0,
        received,
        saved_at: Instant::now(),
    };
    pass.applier.too_deep.set(too_deep);
    if base.is_none() && snapshots.contains_key(&scratch) {
        pass.applier.reuse_inodes_of(&scratch).await?;
    }
    pass.run_stages(base.map_or(0, |base| base.source_root), &lacking).await?;
    pass.finish(own, name).await
}

impl<'p> Pass<'p> {
    /// `lacking`: the files that the base lacks, with their unreadable offsets.
    async fn run_stages(&mut self, old: u64, lacking: &BTreeMap<u64, u64>) -> Result {
        let Fetcher { source, target, link, .. } = *self.fetcher;
        loop {
            let next = match self.progress.stage() {
                Stage::Clearing => {
                    clear::clear(target, source, link, self.root).await?;
                    Stage::Changes
                }
                Stage::Changes => {
                    self.copy(ChangesQuery { old, new: self.root.ino, ..Default::default() }, lacking)
                        .await?;
                    if lacking.is_empty() { Stage::Finishing } else { Stage::Retries }
                }
                Stage::Retries => self.retry_some(lacking).await?,
                Stage::Finishing => return Ok(()),
            };

            self.progress.set_stage(next);
            self.checkpoint().await?;
        }
    }

    async fn checkpoint(&mut self) -> Result {
        let received = self.fetcher.link.received();
        let row = &mut self.claim.row;
        row.received_bytes += received - std::mem::replace(&mut self.received, received);
        row.progress = Some(MirrorProgress { list_bytes: self.missing.bytes, ..self.progress.clone() });
        row.error.clear();

        self.claim.save().await?;
        self.saved_at = Instant::now();
        Ok(())
    }

    /// Applies a change list from the cursor to its end. Later pages are fetched meanwhile.
    async fn copy(&mut self, query: ChangesQuery, skipped: &BTreeMap<u64, u64>) -> Result {
        let fetcher = self.fetcher;
        let too_deep = self.applier.too_deep.get();
        let pages = fetcher
            .source
            .pages(query, self.progress.cursor.clone(), async || fetcher.link.page_bytes().await);

        // A page waits for room before its fetch. Waiting afterwards would suspend the other pages' fetches.
        let room = &Semaphore::new(PAGES_AT_ONCE);
        let fetches = pages.map_err(Error::Source).map_ok(async |mut page: ChangePage| {
            let place = room.acquire().await;
            page.changes.retain(|change| !skipped.contains_key(&change.ino));
            if let Some(level) = too_deep {
                page.changes.retain(|change| depth::judge(change, level) != Verdict::Skip);
            }
            Ok((fetcher.page(page.changes).await?, page.next, place))
        });

        let (sender, mut fetched) = mpsc::channel(PAGES_AT_ONCE);
        let fetch = async move {
            let mut fetches = pin!(fetches.try_buffered(PAGES_AT_ONCE));
            while let Some(page) = fetches.try_next().await?
                && sender.send(page).await.is_ok()
            {}
            Ok::<_, Error>(())
        };

        let apply = async {
            while let Some(((updates, missing), next, _place)) = fetched.recv().await {
                for update in &updates {
                    self.changes += u64::from(update.is_counted());
                    self.progress.data_bytes += update.data_bytes();
                }
                self.missing.add(fetcher.target, missing).await?;
                let left_out = self.applier.page(updates).await?;
                self.missing.add(fetcher.target, left_out).await?;

                self.progress.cursor = next;
                if !self.progress.cursor.is_empty() && self.saved_at.elapsed() >= CHECKPOINT_INTERVAL {
                    self.checkpoint().await?;
                }
            }
            Ok(())
        };
        futures::try_join!(fetch, apply).map(drop)
    }

    fn names_of(&self, inodes: Vec<u64>) -> impl Stream<Item = Result<ChangePage>> + use<'p> {
        let query = ChangesQuery { new: self.root.ino, inodes, ..Default::default() };
        self.fetcher.source.pages(query, Bytes::new(), async || 0).map_err(Error::Source)
    }

    /// Copies the files that were found readable, or else examines the next ones. Returns the next stage.
    async fn retry_some(&mut self, lacking: &BTreeMap<u64, u64>) -> Result<Stage> {
        if !self.progress.retrying.is_empty() {
            let inodes = self.progress.retrying.clone();
            self.copy(ChangesQuery { new: self.root.ino, inodes, ..Default::default() }, &BTreeMap::new())
                .await?;
            self.progress.retrying.clear();
            return Ok(Stage::Retries);
        }

        let mut untried: BTreeMap<_, _> =
            lacking.range(self.progress.retried_below..).take(INODES_PER_QUERY).collect();
        let mut inodes: Vec<u64> = untried.keys().map(|ino| **ino).collect();
        let Some(last) = inodes.last() else { return Ok(Stage::Finishing) };
        self.progress.retried_below = last + 1;

        let mut pages = pin!(self.names_of(inodes.clone()));
        while let Some(page) = pages.try_next().await? {
            let names = page.changes.iter().filter(|change| change.action() == Action::Added);
            let (dirs, files): (Vec<_>, Vec<_>) =
                names.partition(|name| name.attr.is_some_and(|attr| attr.kind() == Kind::Dir));
            for dir in dirs {
                match self.applier.judge(dir) {
                    Verdict::ListAsMissing => {
                        self.missing.add(self.fetcher.target, [MissingFile::too_deep(dir)]).await?;
                    }
                    // It has moved below another directory that is too deep.
                    Verdict::Skip => {}
                    _ => return Err(Error::NeedsFullComparison),
                }
            }

            let probes = files
                .into_iter()
                .filter_map(|name| Some(self.fetcher.probe(name, *untried.remove(&name.ino)?)));
            let missing = try_join_all(probes).await?;
            self.missing.add(self.fetcher.target, missing.into_iter().flatten()).await?;
        }

        inodes.retain(|ino| !self.missing.files.contains_key(ino));
        self.progress.retrying = inodes;
        Ok(Stage::Retries)
    }

    async fn finish(self, own: MirrorPass, name: Name) -> Result<PassReport> {
        let target = self.fetcher.target;
        let missing: Vec<u64> = self.missing.files.keys().copied().collect();
        for inodes in missing.chunks(INODES_PER_QUERY) {
            let mut pages = pin!(self.names_of(inodes.to_vec()));
            while let Some(page) = pages.try_next().await? {
                for change in &page.changes {
                    self.applier.omit(change).await?;
                }
            }
        }

        let partial_base = self.claim.row.base.iter().filter(|base| base.missing_files > 0);
        for outdated in partial_base.chain(missing.is_empty().then_some(&own)) {
            let list = names::missing_list(outdated.nonce);
            unless(ErrorCode::ErrorNotFound, target.client.unlink(&ROOT, target.dir, list.as_bytes()).await)?;
        }
        self.applier.finish(&self.root).await?;

        // An interrupted attempt may have taken it, of the same tree.
        let snapshot = name.with(if missing.is_empty() { Role::Complete } else { Role::Partial });
        if !target.snapshots().await?.contains_key(&snapshot) {
            target.take_snapshot(&snapshot).await?;
        }

        let has_settings = own.settings.is_some();
        let row = &mut self.claim.row;
        row.progress = None;
        row.error.clear();
        row.last =
            Some(MirrorPass { snapshot: snapshot.clone(), missing_files: missing.len() as u64, ..own });
        row.base.clone_from(&row.last);
        if missing.is_empty() {
            row.last_complete.clone_from(&row.last);
        }
        self.claim.save().await?;

        let missing = self.missing.files.into_values().collect();
        Ok(PassReport {
            snapshot,
            changes: self.changes,
            data_bytes: self.progress.data_bytes,
            missing,
            has_settings,
            ..PassReport::default()
        })
    }
}
