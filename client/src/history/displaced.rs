//! Finds what the restore of a snapshot would remove or replace, before it changes anything.

use super::exposure::Guards;
use super::forecast::Forecast;
use super::originals::Originals;
use super::plan::{Comparison, Pair};
use super::{History, NewFiles, Progress, RestoreOptions, Target, is_dir};
use dfs_proto::v1::{Attr, ErrorCode};
use dfs_proto::{FsResult, InodeNo};

/// What the user cannot read, the restore will not change either, and reports then.
fn unless_closed<T>(result: FsResult<T>) -> FsResult<Option<T>> {
    match result {
        Err(error) if matches!(error.code, ErrorCode::ErrorAccess | ErrorCode::ErrorNotFound) => Ok(None),
        result => result.map(Some),
    }
}

impl History<'_> {
    /// Fails if the restore would destroy anything for good.
    pub(super) async fn refuse_losses(
        self,
        top: &Pair,
        options: RestoreOptions,
        originals: &Originals,
    ) -> FsResult<()> {
        let mut forecast = self.forecast();
        let mut directories = Vec::new();
        self.count_pair(top, options, originals, &mut forecast, &mut directories).await?;

        while let Some((source, live, path, above)) = directories.pop() {
            let guards = above.with(self.permissions(&live).await?);
            let compared =
                unless_closed(self.compare(&source, &live, &path, &guards, options.new_files).await)?;
            let Some(Comparison { pairs, surplus }) = compared else { continue };

            Progress::current().advance(pairs.len());
            for pair in &pairs {
                self.count_pair(pair, options, originals, &mut forecast, &mut directories).await?;
            }
            for (target, attr) in surplus {
                self.count_tree(target, attr, &mut forecast).await?;
            }
        }

        match forecast.losses().await?.first() {
            Some(loss) => Err(loss.refusal()),
            None => Ok(()),
        }
    }

    /// Adds it to `directories` if both sides are one.
    async fn count_pair(
        self,
        pair: &Pair,
        options: RestoreOptions,
        originals: &Originals,
        forecast: &mut Forecast,
        directories: &mut Vec<(Attr, Attr, Vec<u8>, Guards)>,
    ) -> FsResult<()> {
        let Some(live) = pair.live else { return Ok(()) };
        let is_displaced = match (is_dir(&pair.source), is_dir(&live)) {
            (true, true) => {
                directories.push((pair.source, live, pair.target.path.clone(), pair.guards.clone()));
                false
            }
            (true, false) => true,
            (false, true) => options.new_files == NewFiles::Remove,
            (false, false) => unless_closed(self.plan(pair, options, originals).await)?
                .flatten()
                .is_some_and(|plan| !plan.is_current),
        };

        if is_displaced {
            self.count_tree(pair.target.clone(), live, forecast).await?;
        }
        Ok(())
    }

    async fn count_tree(self, target: Target, attr: Attr, forecast: &mut Forecast) -> FsResult<()> {
        let mut pending = vec![(target.dir, target.name, attr)];
        while let Some((dir, name, attr)) = pending.pop() {
            forecast.add(dir, &name, &attr).await?;
            if is_dir(&attr) {
                let entries = unless_closed(self.entries(&attr).await)?.unwrap_or_default();
                pending.extend(entries.into_iter().map(|(name, entry)| (InodeNo(attr.ino), name, entry)));
            }
        }
        Ok(())
    }
}
