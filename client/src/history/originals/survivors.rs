//! Survivors: files that have lost the name that is being restored, but have kept another.
//!
//! Such a name returns as a hard link, because a clone would count in its quotas again. Unlike a clone, a link
//! lets its users change the file under the other names, and read what is written there. So it must admit nobody
//! who cannot get to the file already.

use super::{Originals, ancestors_of_names, is_out_of_reach, path_to};
use crate::history::exposure::Guards;
use crate::history::identity_roots::RootSet;
use crate::history::model::rights_on;
use crate::history::{History, Target};
use dfs_proto::tree::S3_SETTINGS;
use dfs_proto::v1::{Attr, ErrorCode};
use dfs_proto::{FsResult, InodeNo};

pub(in crate::history) struct Survivors<'s> {
    pub history: History<'s>,
    pub originals: &'s Originals,
    pub roots: &'s RootSet,
}

impl Survivors<'_> {
    /// The live inode of `source`, if it is unchanged and may get all these names. Each has what guards it after
    /// the restore.
    pub async fn find(&self, source: &Attr, names: &[(&Target, Guards)]) -> FsResult<Option<InodeNo>> {
        match Box::pin(self.examine(source, names)).await {
            Err(error) if is_out_of_reach(error.code) => Ok(None),
            found => found,
        }
    }

    async fn examine(&self, source: &Attr, names: &[(&Target, Guards)]) -> FsResult<Option<InodeNo>> {
        let history = self.history;
        let Some(ino) = self.originals.live_number(source) else { return Ok(None) };
        let live = history.client.getattr(ino).await?;

        let has_survived = live.nlink > 0 && (live.btime, live.flags) == (source.btime, source.flags);
        if !has_survived || history.differs(source, &live).await? {
            return Ok(None);
        }

        let places = ancestors_of_names(history, ino).await?;
        for (target, guards) in names {
            // The restore may go on to change a bucket's settings.
            if target.name == S3_SETTINGS || !self.opens_nothing(&live, &places, target.dir, guards).await? {
                return Ok(None);
            }
        }
        Ok(Some(ino))
    }

    /// Whether one of a file's places admits each user and each identity that a name in `dir` would, and
    /// none admits a further user.
    async fn opens_nothing(
        &self,
        live: &Attr,
        places: &[Vec<u64>],
        dir: InodeNo,
        guards: &Guards,
    ) -> FsResult<bool> {
        let history = self.history;
        let permissions = history.permissions(live).await?;
        let mut roots = if self.roots.is_empty() { Vec::new() } else { path_to(history, dir).await? };
        roots.retain(|above| self.roots.contains(*above));

        let rights = rights_on(live);
        let mut is_covered = false;
        for place in places {
            let present = self.originals.guards_of(history, place).await?;
            // Its users would read and change what is written under the restored name.
            if permissions.admit_more_behind(&present, guards, rights) {
                return Ok(false);
            }

            let has_same_roots = roots.iter().all(|root| place.contains(root));
            is_covered |= has_same_roots && !permissions.admit_more_behind(guards, &present, rights);
        }
        Ok(is_covered)
    }

    /// False: the user may not link the file, or it can have no further name. `replaces`: the name exists.
    pub async fn link(&self, ino: InodeNo, target: &Target, replaces: bool) -> FsResult<bool> {
        use ErrorCode::{ErrorCrossDevice, ErrorNotPermitted, ErrorTooManyLinks};

        let Err(error) = self.history.link_to(ino, target, replaces).await else { return Ok(true) };
        let is_refused = matches!(error.code, ErrorCrossDevice | ErrorNotPermitted | ErrorTooManyLinks);
        if is_refused || is_out_of_reach(error.code) { Ok(false) } else { Err(error) }
    }
}
