//! A claimed target: its row, and the rollback of its tree to a pass.

use crate::apply::{Applier, Content, Piece, Update};
use crate::error::{Error, Refusal, Result};
use crate::fetch::data_ranges;
use crate::plan::names::{Name, Role, closest_snapshot};
use crate::site::{ROOT, Site};
use crate::stranded;
use bytes::Bytes;
use dfs_env::Env;
use dfs_proto::InodeNo;
use dfs_proto::v1::mirror_change::Op;
use dfs_proto::v1::{ChangesQuery, ErrorCode, MirrorClaim, MirrorPass, MirrorRow, SnapshotChange};
use futures::TryStreamExt;
use std::pin::pin;

/// It lasts as long as the session of its client, or until another displaces it.
pub struct Claim {
    pub target: Site,
    pub row: MirrorRow,
}

impl Claim {
    pub async fn take(target: Site, claim: MirrorClaim) -> Result<Self> {
        let claimed = target.client.change_mirror(&ROOT, target.dir, Op::Claim(claim), None).await;
        claimed.map_err(|error| match error.code {
            ErrorCode::ErrorExists => Refusal::Busy(error.message).into(),
            ErrorCode::ErrorNotPermitted | ErrorCode::ErrorReadOnly => {
                Refusal::Forbidden(error.message).into()
            }
            ErrorCode::ErrorNotEmpty => Refusal::NotEmpty.into(),
            _ => Error::Target(error),
        })?;

        let row = target.row().await?.ok_or(Refusal::NoMirror)?;
        Ok(Self { target, row })
    }

    /// Stores the row, once all changes of the tree are durable.
    pub async fn save(&self) -> Result {
        let Site { client, dir } = &self.target;
        client.sync().await?;
        Ok(client.change_mirror(&ROOT, *dir, Op::Save(self.row.clone()), None).await?)
    }

    async fn next_name(&self) -> Result<Name> {
        Ok(Name::next(self.row.id, &self.target.survey().await?, None))
    }

    /// Keeps the files that no pass has copied in a snapshot. Returns its name.
    pub async fn keep_own_files(&mut self) -> Result<Option<String>> {
        if !std::mem::take(&mut self.row.has_own_files) {
            return Ok(None);
        }

        let name = self.next_name().await?.with(Role::Kept);
        self.target.take_snapshot(&name).await?;
        self.save().await.map(|()| Some(name))
    }

    /// Makes the tree equal to a pass, by the change list from its present state back to that snapshot. After
    /// an interruption it starts from the state that it has left. Returns the pass with its closest snapshot.
    pub async fn roll_back(&self, env: &Env, pass: MirrorPass) -> Result<MirrorPass> {
        let target = &self.target;
        let name = self.next_name().await?;
        let scratch = name.with(Role::Scratch);
        target.take_snapshot(&scratch).await?;

        let wanted = target.snapshot(closest_snapshot(&pass)).await?.root;
        let query = ChangesQuery {
            old: target.snapshot(&scratch).await?.root.ino,
            new: wanted.ino,
            ..Default::default()
        };
        let applier = Applier::new(target, target, Some(&scratch), env.random()).await?;
        let mut pages = pin!(target.pages(query, Bytes::new(), async || u64::MAX));
        let mut has_changed = false;
        while let Some(page) = pages.try_next().await? {
            has_changed |= page.changes.iter().any(|change| !change.path.is_empty());
            applier.page(page.changes.into_iter().map(by_reference).collect()).await?;
        }
        applier.finish(&wanted).await?;

        target.delete_snapshot(&scratch).await?;
        if let Some(kept) = stranded::awaiting_rollback(&target.survey().await?, self.row.id) {
            target.take_snapshot(&kept.with(Role::Common)).await?;
        }
        if !has_changed {
            return Ok(pass);
        }

        // A removed file has come back as another inode.
        let twin = name.with(Role::Twin);
        target.take_snapshot(&twin).await?;
        Ok(MirrorPass { twin, ..pass })
    }
}

fn by_reference(change: SnapshotChange) -> Update {
    let from = InodeNo(change.attr.unwrap_or_default().ino);
    let pieces = data_ranges(&change).map(|range| Piece { range, content: Content::CloneOf(from) }).collect();
    Update { change, pieces }
}
