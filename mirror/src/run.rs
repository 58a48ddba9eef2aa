//! A running mirror: claims its target, begins or resumes each pass, and deletes the snapshots that it has
//! replaced.

use crate::claim::Claim;
use crate::error::{Error, Refusal, Result};
use crate::link::Link;
use crate::pass::{self, PassReport};
use crate::plan::names::{Name, Role};
use crate::plan::{admission, retention};
use crate::site::{Site, Survey, unless};
use bytes::Bytes;
use dfs_env::Env;
use dfs_proto::FsResult;
use dfs_proto::v1::mirror_progress::Stage;
use dfs_proto::v1::mirror_row::State;
use dfs_proto::v1::{ErrorCode, MirrorClaim, MirrorPass, MirrorProgress, MirrorRetention, MirrorRow};

const RETENTION: MirrorRetention = MirrorRetention { last: 10, hourly: 24, daily: 7 };
/// For single passes, which a nightly job may start.
const LAG_MAX_S: u64 = 2 * 86_400;
const ERROR_CHARS_MAX: usize = 512;

/// A setting that is None stays as the mirror has it.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// For messages.
    pub source_path: Bytes,
    /// Accepts a target with other files than the last pass, or a source that is older.
    pub resyncs: bool,
    pub lag_max_s: Option<u64>,
    pub keep_last: Option<u32>,
    pub keep_hourly: Option<u32>,
    pub keep_daily: Option<u32>,
}

impl Options {
    fn apply_to(&self, row: &mut MirrorRow) {
        let kept = row.retention.unwrap_or(RETENTION);
        row.retention = Some(MirrorRetention {
            last: self.keep_last.unwrap_or(kept.last),
            hourly: self.keep_hourly.unwrap_or(kept.hourly),
            daily: self.keep_daily.unwrap_or(kept.daily),
        });
        row.lag_max_s = self.lag_max_s.unwrap_or(if row.lag_max_s == 0 { LAG_MAX_S } else { row.lag_max_s });
        row.source_path = self.source_path.clone();
    }
}

/// After an error or a cancelled call, end the sessions of both sites and open it with new ones: the old ones
/// may have open files and buffered writes.
pub struct Mirror<'m> {
    env: Env,
    source: Site,
    link: &'m Link,
    claim: Claim,
    kept: Option<String>,
}

/// Refuses a directory that cannot be a source, before a target is created for it.
pub async fn check_source(source: &Site) -> Result {
    Ok(admission::check_source(source.row().await.map_err(Error::Source)?.as_ref())?)
}

/// Shows in the target's status why the mirror of this path cannot go on. The session keeps the claim.
pub async fn record_error(target: Site, source_path: &[u8], error: &str) -> Result {
    match target.row().await?.filter(|row| row.source_path == source_path).map(|row| row.state()) {
        None => return Ok(()),
        Some(State::Promoting) => return Err(Refusal::Promoting.into()),
        Some(State::Promoted) => return Err(Refusal::Promoted.into()),
        Some(State::Mirroring) => {}
    }

    let mut claim = Claim::take(target, MirrorClaim::default()).await?;
    claim.row.error = error.chars().take(ERROR_CHARS_MAX).collect();
    claim.save().await
}

impl<'m> Mirror<'m> {
    /// Claims the target. The clients need [`crate::source_config`] and [`crate::target_config`].
    pub async fn open(
        env: Env,
        source: Site,
        target: Site,
        link: &'m Link,
        options: &Options,
    ) -> Result<Self> {
        source.client.use_wide_area_reads();
        source.client.use_small_caches();
        target.client.use_small_caches();

        let found = source.survey().await.map_err(Error::Source)?;
        let present = target.survey().await?;
        let mut first = admission::admit(&found, &present, options.resyncs, env.random() as u32)?;
        if let Some(first) = &mut first {
            first.began_ms = target.now_ms();
            options.apply_to(first);
            if target.client.stores_mirror_settings() {
                first.settings = admission::first_settings(first, &present);
            }
        }

        let continues = first.is_none();
        let mut claim = Claim::take(target, MirrorClaim { first, displaces: false }).await?;
        if claim.row.state() != State::Mirroring {
            return Err(Refusal::Promoting.into());
        }
        admission::check_pair(&claim.row, &found)?;
        options.apply_to(&mut claim.row);
        // The removal of every file is a stranded write too.
        claim.row.has_own_files |= !continues && claim.row.base.is_some();

        // First, because a full history allowance would refuse the snapshot.
        claim.suspend_settings(&source, &found).await?;
        let mut kept = claim.keep_own_files().await?;
        // A full comparison that was interrupted goes on.
        let is_resyncing = claim.row.last.as_ref().is_none_or(|last| last.source_snapshot.is_empty());
        if continues && options.resyncs && !(is_resyncing && claim.row.base.is_none()) {
            kept = forget_base(&env, &mut claim).await?.or(kept);
        }
        Ok(Self { env, source, link, claim, kept })
    }

    /// The snapshot in which [`Mirror::open`] has kept the files that the next pass replaces.
    #[must_use]
    pub fn kept_snapshot(&self) -> Option<&str> {
        self.kept.as_deref()
    }

    /// Finishes the pass that was interrupted, or else copies the source as it is now.
    pub async fn pass(&mut self) -> Result<PassReport> {
        let received = self.link.received();
        let found = self.source.survey().await.map_err(Error::Source)?;
        admission::follow_source(&mut self.claim.row, &found)?;
        // A full target gets the space of a shorter retention.
        self.prune(&found).await?;

        let is_resumed = self.claim.row.progress.is_some();
        if !is_resumed {
            self.begin(&found).await?;
        }
        let result = pass::run(&self.source, &mut self.claim, self.link, received).await;
        if let Err(Error::Target(error)) = &result
            && matches!(error.code, ErrorCode::ErrorQuota | ErrorCode::ErrorNoSpace)
        {
            self.abandon_if_source_has_shrunk().await.map_err(Error::Source)?;
        }
        if matches!(result, Err(Error::NeedsFullComparison)) {
            self.claim.row.base = None;
            self.claim.row.progress = None;
            self.claim.save().await?;
        }
        let report = result?;

        self.prune(&self.source.survey().await.map_err(Error::Source)?).await?;
        Ok(PassReport { is_resumed, received_bytes: self.link.received() - received, ..report })
    }

    /// A pass that does not fit would otherwise be repeated long after its large files are gone.
    async fn abandon_if_source_has_shrunk(&self) -> FsResult<()> {
        let Some(MirrorProgress { pass: Some(pass), source_bytes, source_inodes, .. }) =
            &self.claim.row.progress
        else {
            return Ok(());
        };
        let has_shrunk = self
            .source
            .usage()
            .await?
            .is_some_and(|(bytes, inodes)| bytes < *source_bytes || inodes < *source_inodes);
        if has_shrunk { self.source.release(&pass.source_snapshot).await } else { Ok(()) }
    }

    async fn begin(&mut self, found: &Survey) -> Result {
        let claim = &mut self.claim;
        if std::mem::take(&mut claim.row.needs_rollback)
            && let Some(base) = claim.row.base.clone()
        {
            claim.row.base = match claim.roll_back(&self.env, base).await {
                Err(Error::NeedsFullComparison) => None,
                rolled_back => Some(rolled_back?),
            };
            claim.save().await?;
        }

        let present = claim.target.survey().await?;
        let name = Name::next(claim.row.id, &present, Some(found));
        if claim.row.base.is_none() && present.has_entries {
            claim.target.take_snapshot(&name.with(Role::Scratch)).await?;
        }

        let source_snapshot = name.to_string();
        let began_ms = claim.target.now_ms();
        self.source.hold(&source_snapshot, claim.row.lag_max_s).await.map_err(Error::Source)?;
        let (taken, usage) = futures::try_join!(self.source.snapshot(&source_snapshot), self.source.usage())
            .map_err(Error::Source)?;
        let (source_bytes, source_inodes) = usage.unwrap_or_default();
        let settings = claim.carry_settings(&self.source, found, taken.root.ino).await?;

        let pass = MirrorPass {
            source_snapshot,
            source_root: taken.root.ino,
            source_created_ms: taken.created_ms,
            began_ms,
            nonce: self.env.random(),
            settings,
            ..MirrorPass::default()
        };
        let stage = if claim.row.base.is_some() { Stage::Changes } else { Stage::Clearing };
        claim.row.progress = Some(MirrorProgress {
            pass: Some(pass),
            stage: stage.into(),
            source_bytes,
            source_inodes,
            ..Default::default()
        });
        claim.save().await
    }

    /// Saves the row, and deletes the snapshots that it does not need.
    async fn prune(&self, found: &Survey) -> Result {
        // After the survey, or a mirror that has lost its claim would release the snapshots of its successor.
        self.claim.save().await?;

        let Claim { target, row } = &self.claim;
        let now_ms = self.source.now_ms();
        for name in retention::at_target(row, &target.survey().await?, found, now_ms) {
            // A skip of the time may have postponed its lock.
            unless(ErrorCode::ErrorNotPermitted, target.delete_snapshot(&name).await)?;
        }

        for name in retention::at_source(row, found, now_ms) {
            self.source.release(&name).await.map_err(Error::Source)?;
        }
        Ok(())
    }
}

/// Makes the next pass compare everything. The last one may be newer than the source, so it is kept.
async fn forget_base(env: &Env, claim: &mut Claim) -> Result<Option<String>> {
    claim.row.base = None;
    claim.row.progress = None;
    claim.save().await?;

    if let Some(last) = claim.row.last.clone() {
        claim.roll_back(env, last).await?;
        claim.row.has_own_files = true;
    }
    admission::accept_any_source(&mut claim.row);
    claim.keep_own_files().await
}
