//! The contents of a regular file, and what happens if they change while they are read.

use super::entry::Draft;
use super::settle::initial_mode;
use super::state::{Engine, Item};
use crate::Result;
use crate::error::{About, CliError};
use crate::transfer::sync::tree::{Detail, InodeId, InodeOf, Tree};
use dfs_client::transfer::{Cause, Observer, STEP, ranges};
use dfs_client::v1::Timestamp;
use std::ops::Range;
use std::time::{Duration, SystemTime};

/// Two ticks of the slowest kernel clock.
const FINE_TICK: Duration = Duration::from_millis(20);
/// FAT has the coarsest times.
const COARSE_TICK_S: u8 = 2;

impl<S: Tree, T: Tree> Engine<S, T> {
    pub(super) async fn copy_file(&self, mut item: Item<S>, draft: &Draft<'_, T>) -> Result<InodeId> {
        let is_large = item.inode.stamp.size > STEP as u64;
        let _slot = if is_large { Some(self.slots.large_files.acquire().await) } else { None };
        self.report.check_running()?;

        let input = self.source.open(&item.inode.handle).await.about(&item.origin)?;
        let copied = self.copy_open_file(&mut item, &input, draft).await;
        let released = self.source.release(input).await.about(&item.origin);
        copied.and_then(|id| released.map(|()| id))
    }

    async fn copy_open_file(
        &self,
        item: &mut Item<S>,
        input: &S::File,
        draft: &Draft<'_, T>,
    ) -> Result<InodeId> {
        // The file may have waited long for its turn, and an open makes other clients commit their writes.
        if self.has_changed(item).await? {
            item.inode =
                self.source.inspect(&item.inode.handle, self.source_detail).await.about(&item.origin)?;
        }
        if let Some(rest) = rest_of_tick(item.inode.stamp.ctime, SystemTime::now()) {
            tokio::time::sleep(rest).await;
        }

        let shown = self.shown(&item.path);
        let gets_mode_later = self.options.keeps_modes || draft.old.is_some_and(InodeOf::<T>::is_file);
        let mode = initial_mode(&item.inode, gets_mode_later);
        let created = self.target.create_file(draft.dir, &draft.name, mode).await;
        let (handle, output) = self.unless_silent(created, &shown)?;

        let stop = &self.report.progress.stop;
        let build = async {
            let is_one_write = stop.unless_interrupted(self.copy_data(item, input, &handle, &output)).await?;
            if self.has_changed(item).await? {
                self.mark_outdated(item);
            }

            // If a single write is lost, the size shows it, and the next run copies the file again.
            let waits = draft.old.is_some() || !is_one_write;
            let flush = async { self.target.flush(&output, waits).await.about(&shown) };
            self.publish(item, draft, &handle, stop.unless_interrupted(flush)).await
        };

        let published = build.await;
        if published.is_err() && self.discard(draft).await {
            self.target.abandon(&output);
        }
        let released = self.target.release(output).await.about(&shown);
        published.and_then(|id| released.map(|()| id))
    }

    /// Compares two files of the same size. False also if the target's changes meanwhile.
    pub(super) async fn has_same_data(&self, item: &Item<S>, old: &InodeOf<T>) -> Result<bool> {
        let is_large = item.inode.stamp.size > STEP as u64;
        let _slot = if is_large { Some(self.slots.large_files.acquire().await) } else { None };
        let shown = self.shown(&item.path);

        let input = self.source.open(&item.inode.handle).await.about(&item.origin)?;
        let compare = async {
            let copy = self.unless_silent(self.target.open(&old.handle).await, &shown)?;
            let compared = self.compare_open_files(item, &input, &copy).await;
            self.target.release(copy).await.about(&shown).and(compared)
        };
        let compared = compare.await;
        let is_same = self.source.release(input).await.about(&item.origin).and(compared)?;

        let now = self.inspect_target(&old.handle, &item.path).await?.stamp;
        Ok(is_same && (now.size, now.mtime) == (old.stamp.size, old.stamp.mtime))
    }

    async fn compare_open_files(&self, item: &Item<S>, input: &S::File, copy: &T::File) -> Result<bool> {
        let mut at = 0;
        while at < item.inode.stamp.size {
            self.report.check_running()?;
            let length = usize::try_from(item.inode.stamp.size - at).map_or(STEP, |rest| rest.min(STEP));
            let wanted = self.source.read(input, at, length).await.about(&item.origin)?;
            let found = self.target.read(copy, at, wanted.len()).await.about(self.shown(&item.path))?;
            if found.is_empty() || !wanted.starts_with(&found) {
                return Ok(false);
            }
            at += found.len() as u64;
        }
        Ok(true)
    }

    async fn has_changed(&self, item: &Item<S>) -> Result<bool> {
        let now = self.source.inspect(&item.inode.handle, Detail::Basic).await.about(&item.origin)?;
        Ok(now.stamp != item.inode.stamp)
    }

    /// The copy gets an earlier time, because the writer may put back the one that the source had.
    fn mark_outdated(&self, item: &mut Item<S>) {
        if let Some(mtime) = &mut item.inode.attributes.mtime {
            mtime.seconds = mtime.seconds.saturating_sub(COARSE_TICK_S.into());
        }
        let cause = "changed while it was copied; the next run copies it again";
        self.report.progress.record(Err(CliError::failed(&item.origin, cause)));
    }

    /// Returns whether at most one write was needed.
    async fn copy_data(
        &self,
        item: &Item<S>,
        input: &S::File,
        handle: &T::Handle,
        output: &T::File,
    ) -> Result<bool> {
        let size = item.inode.stamp.size;
        let data = self.source.data_ranges(input, size).await.about(&item.origin)?;
        let copy_piece = async |piece: Range<u64>| {
            if !ranges::needs_own_readahead(&piece) {
                return self.copy_range(item, input, output, piece).await;
            }

            let own = self.source.open(&item.inode.handle).await.about(&item.origin)?;
            let copied = self.copy_range(item, &own, output, piece).await;
            copied.and(self.source.release(own).await.about(&item.origin))
        };
        ranges::copy_pieces(&data, &copy_piece).await?;

        let ends_with_hole = data.last().map_or(0, |last| last.end) < size;
        if ends_with_hole {
            self.target.extend(handle, size).await.about(self.shown(&item.path))?;
        }
        Ok(size <= STEP as u64 && data == ranges::whole(size))
    }

    async fn copy_range(
        &self,
        item: &Item<S>,
        input: &S::File,
        output: &T::File,
        range: Range<u64>,
    ) -> Result {
        let shown = &self.shown(&item.path);
        let read = |at, wanted| async move { self.source.read(input, at, wanted).await.about(&item.origin) };
        let write = |at, block| async move { self.target.write(output, at, block).await.about(shown) };
        let moved = |bytes| self.report.progress.add_bytes(bytes);

        let is_whole = ranges::copy_piece(range, read, write, moved).await?;
        if is_whole { Ok(()) } else { Err(CliError::failed(&item.origin, Cause::Shortened)) }
    }
}

/// How long a further write could still get the time of the last change, and so go unnoticed for ever.
fn rest_of_tick(changed: Timestamp, now: SystemTime) -> Option<Duration> {
    let tick = if changed.nanos == 0 { Duration::from_secs(COARSE_TICK_S.into()) } else { FINE_TICK };
    match now.duration_since(changed.to_system()) {
        Ok(age) => tick.checked_sub(age),
        Err(_) => Some(FINE_TICK),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_that_has_just_changed_waits() {
        let now = Timestamp::from_millis(10_500).to_system();
        let wait = |ms| rest_of_tick(Timestamp::from_millis(ms), now).map(|rest| rest.as_millis());
        assert_eq!([10_400, 10_495, 10_000, 99_000].map(wait), [None, Some(15), Some(1500), Some(20)]);
    }
}
