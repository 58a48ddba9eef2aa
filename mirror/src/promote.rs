//! Promotion: makes a target equal to one of its passes, and writable. It needs nothing from the source.

use crate::claim::Claim;
use crate::error::{Refusal, Result};
use crate::plan::names::{Name, Role};
use crate::settings::Applied;
use crate::site::Site;
use dfs_env::Env;
use dfs_proto::v1::mirror_row::State;
use dfs_proto::v1::{MirrorClaim, MirrorPass, MirrorRow};

/// Which state a promotion makes writable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Choice {
    /// The last pass, which must be complete.
    Last,
    LastComplete,
    LastEvenIfPartial,
    /// The tree as the mirror has left it.
    AsIs,
}

#[derive(Debug)]
#[non_exhaustive]
pub struct Promoted {
    /// The pass that the tree now equals.
    pub pass: Option<MirrorPass>,
    /// None: the mirror has not carried quotas and schedules.
    pub settings: Option<Applied>,
    /// This mirror has kept earlier files of the target, which may be stranded.
    pub has_kept_files: bool,
}

/// Until then, its last pass is that of the mirror that it reverses.
fn has_own_pass(row: &MirrorRow) -> bool {
    row.last.as_ref().and_then(|last| Name::parse(&last.snapshot)).is_some_and(|name| name.id == row.id)
}

fn choose(row: &MirrorRow, choice: Choice) -> Result<Option<MirrorPass>, Refusal> {
    match (choice, &row.last) {
        (Choice::AsIs, _) => Ok(None),
        (_, None) => Err(Refusal::NoPass),
        (Choice::Last, _) if !has_own_pass(row) => Err(Refusal::NotMirroredBack),
        (Choice::Last, Some(last)) if last.missing_files > 0 => Err(Refusal::NeedsChoice),
        (Choice::LastComplete, _) => row.last_complete.clone().map(Some).ok_or(Refusal::NoCompletePass),
        (_, last) => Ok(last.clone()),
    }
}

/// A mirror that still runs loses its claim.
pub async fn promote(env: &Env, target: Site, choice: Choice) -> Result<Promoted> {
    let row = target.row().await?.ok_or(Refusal::NoMirror)?;
    if row.state() == State::Promoted {
        return Err(Refusal::Promoted.into());
    }
    choose(&row, choice)?;

    // The mirror may have finished another pass meanwhile.
    let mut claim = Claim::take(target, MirrorClaim { first: None, displaces: true }).await?;
    let mut chosen = choose(&claim.row, choice)?;
    claim.keep_own_files().await?;
    claim.record_own_settings().await?;
    claim.row = MirrorRow { state: State::Promoting.into(), base: None, progress: None, ..claim.row };
    claim.save().await?;
    claim.lift_settings().await?;

    if let Some(pass) = &mut chosen {
        *pass = claim.roll_back(env, pass.clone()).await?;
        claim.row.last = Some(pass.clone());
        if pass.missing_files == 0 {
            claim.row.last_complete = Some(pass.clone());
        }
    }

    let names: Vec<_> = claim.target.snapshots().await?.keys().filter_map(|name| Name::parse(name)).collect();
    let has_kept_files = names.iter().any(|name| name.role == Role::Kept && name.id == claim.row.id);
    for name in names.iter().filter(|name| name.role == Role::Scratch) {
        claim.target.delete_snapshot(&name.to_string()).await?;
    }

    // Without its source's files, it must not overwrite them by mirroring back.
    let chosen_id = chosen.as_ref().and_then(|pass| Name::parse(&pass.snapshot)).map(|name| name.id);
    if chosen_id != Some(claim.row.id) {
        claim.row.generation = claim.row.generation.saturating_sub(1);
    }

    let settings = claim.apply_settings(chosen.as_ref()).await?;
    claim.row = MirrorRow { state: State::Promoted.into(), error: String::new(), ..claim.row };
    claim.save().await.map(|()| Promoted { pass: chosen, settings, has_kept_files })
}
