//! The leader's part in counting open orphans in quotas: it tells the state machine which of them are open.
//!
//! A dormant session has no opens, so its orphans count nowhere until it returns.

use super::state::Namespace;
use crate::leader::job::{PeriodicJob, Progress, Total};
use crate::leader::{LeaderResult, NotLeading};
use crate::state::usage::charges::{self, REVIEW_MAX};
use crate::state::{self, usage};
use dfs_proto::InodeNo;
use dfs_proto::operation::Effect;
use dfs_proto::v1::mutation::Op;
use dfs_proto::v1::{self, ReviewCharges, system, tree_step};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How often, and how far apart, a request that a quota would refuse looks for closed orphans.
const LOOKS: u32 = 8;
const LOOK_PAUSE: Duration = Duration::from_millis(25);

const REVIEWED: Total = Total("reviewed_files");

/// The open inodes among those that a removal or a rename changes.
pub fn open_inodes(namespace: &Namespace, op: &Op, behind: Option<&v1::Behind>) -> Vec<u64> {
    let description = op.describe();
    let are_kept = || charges::are_kept(&namespace.leader.master.tree());
    let mut inos = match behind {
        Some(behind) => description.unlinked_inode(behind).into_iter().collect(),
        None if description.has_effect(Effect::Remove) && are_kept() => {
            // The command itself will hit an error of the store.
            state::touched(&*namespace.kv(), op).unwrap_or_default()
        }
        None => Vec::new(),
    };

    inos.retain(|ino| namespace.tables().opens.is_open(*ino));
    inos.into_iter().filter(|_| are_kept()).map(InodeNo::get).collect()
}

/// The inode of an operation that may need quota which orphans use.
pub fn contended_inode(namespace: &Namespace, op: &Op) -> Option<InodeNo> {
    let kv = namespace.kv();
    let size_of = |ino| state::attr(&*kv, InodeNo(ino)).ok().flatten().map_or(0, |attr| attr.size);
    let (ino, new_size) = match op {
        Op::Create(op) => (op.parent, None),
        Op::Link(op) => (op.new_parent, None),
        Op::Rename(op) if op.parent != op.new_parent => (op.new_parent, None),
        Op::SetXattr(op) => (op.ino, None),
        Op::CopyRange(op) => {
            let length = op.length.min(size_of(op.from).saturating_sub(op.from_offset));
            (op.to, Some(op.to_offset.saturating_add(length)))
        }
        Op::Fallocate(op) if !op.punch_hole && !op.zero_range => {
            (op.ino, Some(op.offset.saturating_add(op.length)))
        }
        Op::SetAttr(op) if op.size.is_some() || op.uid.or(op.gid).is_some() => (op.ino, op.size),
        _ => return None,
    };

    let fits = |size: u64| {
        let written = [v1::ByteRange { start: 0, end: size }];
        let growth = crate::state::allocation::of(&*kv, InodeNo(ino), &written).unwrap_or_default().growth;
        let limits = usage::limits(&*kv, InodeNo(ino)).unwrap_or_default();
        limits.iter().all(|limit| limit.free_bytes().is_none_or(|free| growth <= free / limit.names))
    };
    let has_charges = usage::has_charges(&*kv, InodeNo(ino)).unwrap_or(false);
    (has_charges && !new_size.is_some_and(fits)).then_some(InodeNo(ino))
}

/// The looks for closed orphans that have begun in this term. Requests share them.
#[derive(Default)]
pub struct Looks {
    turn: tokio::sync::Mutex<()>,
    begun: AtomicU64,
}

/// Delays a refusal, because a program's next call can overtake its close of a removed file.
#[derive(Default)]
pub struct Wait {
    looks: u32,
}

impl Wait {
    /// Releases closed orphans, or waits a moment for some. False: the caller need not try again.
    pub async fn for_closes(&mut self, namespace: &Namespace, ino: InodeNo) -> Result<bool, NotLeading> {
        self.looks += 1;
        if self.looks > LOOKS {
            return Ok(false);
        }
        if !usage::has_charges(&*namespace.kv(), ino).unwrap_or(false) {
            // The last one may have been freed since the caller tried.
            self.looks = LOOKS;
            return Ok(true);
        }

        let Looks { turn, begun } = &namespace.orphan_looks;
        let before = begun.load(Ordering::Relaxed);
        let _turn = turn.lock().await;
        if begun.load(Ordering::Relaxed) != before {
            return Ok(true);
        }

        begun.fetch_add(1, Ordering::Relaxed);
        match release_closed(namespace).await {
            Ok(0) => tokio::time::sleep(LOOK_PAUSE).await,
            Ok(_) => {}
            Err(error) => return error.into_failure().map(|_| false),
        }
        Ok(true)
    }
}

/// Returns the number of orphans.
async fn propose(namespace: &Namespace, review: ReviewCharges) -> LeaderResult<usize> {
    let count = review.open.len() + review.closed.len();
    if count > 0 {
        let step = v1::TreeStep { op: Some(tree_step::Op::ReviewCharges(review)) };
        namespace.leader.master.system(system::Op::TreeStep(step)).await?;
    }
    tokio::task::yield_now().await;
    Ok(count)
}

async fn release_closed(namespace: &Namespace) -> LeaderResult<usize> {
    namespace.reclaimed().await?;
    let mut released = 0;
    let mut after = InodeNo(0);
    loop {
        let mut page = charges::page(&*namespace.kv(), after)?;
        let Some(last) = page.last() else { return Ok(released) };
        after = *last;

        page.retain(|ino| !namespace.tables().opens.is_open(*ino));
        let closed = page.into_iter().map(InodeNo::get).collect();
        released += propose(namespace, ReviewCharges { open: Vec::new(), closed }).await?;
    }
}

async fn charge_open(namespace: &Namespace) -> LeaderResult<usize> {
    let mut charged = 0;
    let mut after = InodeNo(0);
    loop {
        let mut page = namespace.tables().opens.orphans_after(after, REVIEW_MAX);
        let Some(last) = page.last() else { return Ok(charged) };
        after = *last;

        page.retain(|ino| namespace.tables().opens.is_open(*ino));
        let open = charges::misplaced(&*namespace.kv(), &page)?;
        charged += propose(namespace, ReviewCharges { open, closed: Vec::new() }).await?;
    }
}

/// The job that corrects the charges after what no command shows: a new quota above an orphan, an open by
/// file handle, or a session that becomes dormant or returns.
pub struct ChargeReview(pub Arc<Namespace>);

impl PeriodicJob for ChargeReview {
    const NAME: &'static str = "quota-orphans";
    const ACTIVITY: &'static str = "counting removed open files in quotas";
    const TICK: Duration = Duration::from_secs(1);

    fn progress(&self) -> Progress {
        Progress::default().total(REVIEWED)
    }

    async fn pass(&mut self) -> LeaderResult {
        if charges::are_kept(&self.0.leader.master.tree()) {
            let released = release_closed(&self.0).await?;
            let charged = charge_open(&self.0).await?;
            REVIEWED.add(released + charged);
        }
        Ok(())
    }
}
