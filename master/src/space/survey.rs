//! The job that counts what only the trash, versions and snapshots keep. It reads no other file's slices, so
//! its work grows with the history and not with the namespace.

use super::gains::Gains;
use super::walk::{PAUSE, Walk};
use crate::chunks::manager::ChunkManager;
use crate::chunks::space::ledger::{self, Survey};
use crate::chunks::space::note_live_bytes;
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress, Total};
use crate::state::audit::protection::Protected;
use crate::state::history::retained::{self, Piece, Use};
use crate::state::kv::Tx;
use crate::state::{self, Kv};
use std::io;
use std::sync::Arc;
use std::time::Duration;

const FINISHED: Total = Total("finished_surveys");

/// The trash matters to statfs once it has one of so many free bytes.
const NOTABLE_SHARE: u64 = 100;
/// The most snapshots that are told apart.
const SNAPSHOTS_MAX: usize = 1 << 16;

/// Counters of which one changes with nearly every change of the result.
type Stamp = [u64; 7];

pub struct Surveyor {
    chunks: Arc<ChunkManager>,
    stamp: Option<Stamp>,
    /// Since boot.
    ended_at: Duration,
    took: Duration,
}

impl Surveyor {
    pub const fn new(chunks: Arc<ChunkManager>) -> Self {
        Self { chunks, stamp: None, ended_at: Duration::ZERO, took: Duration::ZERO }
    }

    fn rest(&self, stamp: Stamp, trash_bytes: u64) -> Duration {
        let has_changed = self.stamp != Some(stamp);
        let is_notable = || {
            let replicas = u64::from(self.chunks.leader.replicas.max(1));
            trash_bytes >= self.chunks.nodes.space().free / replicas / NOTABLE_SHARE
        };

        if self.stamp.is_none() || self.chunks.space.is_survey_requested() {
            self.took
        } else if has_changed && is_notable() {
            self.took * 10
        } else {
            (self.took * 100).max(Duration::from_secs(if has_changed { 2 } else { 30 }))
        }
    }
}

impl PeriodicJob for Surveyor {
    const NAME: &'static str = "space-survey";
    const ACTIVITY: &'static str = "counting the space of the history";
    const TICK: Duration = Duration::from_millis(250);

    fn progress(&self) -> Progress {
        Progress::default().total(FINISHED)
    }

    async fn pass(&mut self) -> LeaderResult {
        let began = self.chunks.now();
        let kv = self.chunks.kv();
        let cluster = self.chunks.leader.master.cluster()?;
        let tree = cluster.tree.unwrap_or_default();
        let held_below = ledger::held_below(&*kv)?;
        note_live_bytes(&self.chunks, cluster.live_bytes);
        let protected = super::protected(&self.chunks.leader)?.holding_space();

        let trash_bytes = tree.trash_bytes;
        let stamp = [
            trash_bytes,
            tree.snapshots,
            tree.retained_inodes,
            cluster.live_bytes,
            cluster.files,
            held_below,
            protected.version(),
        ];
        if began < self.ended_at + self.rest(stamp, trash_bytes) {
            return Ok(());
        }

        let mut survey = Survey { began, trash_bytes, ..Survey::default() };
        count_history(&*kv, &mut survey).await?;
        if trash_bytes > 0 {
            count_trash(&*kv, &mut survey, tree.last_trash, held_below, &protected).await?;
        }
        self.chunks.space.survey.send_replace(Some(Arc::new(survey)));

        self.stamp = Some(stamp);
        self.ended_at = self.chunks.now();
        self.took = self.ended_at.saturating_sub(began);
        FINISHED.add(1);
        Ok(())
    }
}

async fn count_history(kv: &dyn Kv, survey: &mut Survey) -> io::Result<()> {
    let mut from = Vec::new();
    loop {
        let page = retained::of_history(kv, from)?;
        count(kv, survey, &page.pieces)?;

        let Some(next) = page.next else { return Ok(()) };
        from = next;
        tokio::time::sleep(PAUSE).await;
    }
}

async fn count_trash(
    kv: &dyn Kv,
    survey: &mut Survey,
    last: u64,
    held_below: u64,
    protected: &Protected,
) -> io::Result<()> {
    let mut walk = Walk::begin(kv, 0, last, 0).await?;
    let mut gains = Gains::new(held_below);
    while let Some((_, entry)) = walk.next_entry().await? {
        let stays = protected.keeps_entry(&Tx::new(kv), &entry)?;
        let mut next = Some(Vec::new());
        while let Some(from) = next {
            let page = walk.data_of(&entry, from).await?;
            next = page.next;
            count(kv, survey, &page.pieces)?;
            if stays {
                continue;
            }

            if gains.is_full() {
                gains.forget_chunks();
            }
            for piece in page.pieces {
                gains.add(kv, piece, |_| true)?;
            }
        }
    }

    survey.freeable = gains.by_daemon;
    survey.freeable_bytes = gains.bytes;
    Ok(())
}

fn count(kv: &dyn Kv, survey: &mut Survey, pieces: &[Piece]) -> io::Result<()> {
    for run in pieces.chunk_by(|one, other| one.chunk == other.chunk) {
        let Some(chunk) = state::chunk_state(kv, run[0].chunk)? else { continue };
        for piece in run {
            let sum = match piece.kept_for {
                Use::Snapshot(_) => &mut survey.snapshots,
                Use::Version => &mut survey.versions,
                Use::Trash => &mut survey.trash,
            };
            sum.count(&chunk, piece.bytes);

            if let Use::Snapshot(id) = piece.kept_for
                && (survey.by_snapshot.len() < SNAPSHOTS_MAX || survey.by_snapshot.contains_key(&id))
            {
                *survey.by_snapshot.entry(id).or_default() += chunk.local_bytes(piece.bytes);
            }
        }
    }
    Ok(())
}
