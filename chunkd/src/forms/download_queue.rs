//! The order and the number of a tier's concurrent downloads. No I/O.
//!
//! A fast link needs many downloads at once to hide the bucket's latency. On a slow link they would lose
//! packets and all finish late, so the *window* follows the time that one block takes.
//!
//! The other blocks wait in a fair queue: consecutive blocks of a chunk get consecutive rounds, so one
//! reader's readahead does not delay the first block of another. The readers of adjacent small files look like
//! one reader, so blocks that have waited long go first, in the order of their arrival.

use bytes::Bytes;
use dfs_bucket::chunk_objects::{BLOCK, ChunkObjects};
use dfs_bucket::{Progress, STALL_LIMIT};
use dfs_proto::FsResult;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::SetOnce;
use tokio::time::Instant;

const WINDOW_MIN: usize = 2;
const WINDOW_FIRST: usize = 4;
const WINDOW_MAX: usize = 128;
/// A faster transfer widens a full window, and a slower one narrows it.
const FAST: Duration = Duration::from_secs(1);
const SLOW: Duration = Duration::from_secs(3);
const ENTRIES_MAX: usize = 1024;
/// A waiting block is dropped if no reader has asked for it again within this time.
const ABANDONED_AFTER: Duration = Duration::from_secs(10);
/// It is well below a soft mount's timeout.
const OVERDUE_AFTER: Duration = Duration::from_secs(8);
/// A reader's requests arrive a little out of order, so its run of blocks may have gaps.
const GAP_MAX: u64 = 4 * BLOCK;

/// A chunk and an offset.
pub type BlockId = (u64, u64);

pub struct Download {
    pub objects: ChunkObjects,
    pub offset: u64,
    pub progress: Progress,
    pub result: SetOnce<FsResult<Bytes>>,
}

impl Download {
    pub fn id(&self) -> BlockId {
        (self.objects.chunk, self.offset)
    }
}

struct Entry {
    download: Arc<Download>,
    round: u64,
    overdue_at: Instant,
    wanted_at: Instant,
    started_at: Option<Instant>,
}

impl Entry {
    fn is_stalled(&self) -> bool {
        self.started_at.is_some_and(|at| at.elapsed() >= STALL_LIMIT)
            && !self.download.progress.has_advanced_within(STALL_LIMIT)
    }
}

pub struct DownloadQueue {
    entries: BTreeMap<BlockId, Entry>,
    window: usize,
    /// The latest round of which a download has started.
    round: u64,
}

impl Default for DownloadQueue {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), window: WINDOW_FIRST, round: 0 }
    }
}

impl DownloadQueue {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn contains(&self, id: BlockId) -> bool {
        self.entries.contains_key(&id)
    }

    pub fn is_stalled(&self, id: BlockId) -> bool {
        self.entries.get(&id).is_some_and(Entry::is_stalled)
    }

    /// Whether a further download would start at once.
    pub fn has_room(&self) -> bool {
        self.entries.len() < self.window
    }

    /// Queues or joins the download of a block. None: the queue is full.
    pub fn want(&mut self, objects: &ChunkObjects, offset: u64) -> Option<Arc<Download>> {
        let id = (objects.chunk, offset);
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.wanted_at = Instant::now();
            return Some(Arc::clone(&entry.download));
        }
        if self.entries.len() >= ENTRIES_MAX {
            return None;
        }

        let previous = self.entries.range((objects.chunk, offset.saturating_sub(GAP_MAX))..id).next_back();
        let round_in_run = previous.map_or(0, |((_, start), entry)| entry.round + (offset - start) / BLOCK);
        let download = Arc::new(Download {
            objects: objects.clone(),
            offset,
            progress: Progress::default(),
            result: SetOnce::new(),
        });
        let entry = Entry {
            download: Arc::clone(&download),
            round: round_in_run.max(self.round + 1),
            overdue_at: Instant::now() + OVERDUE_AFTER,
            wanted_at: Instant::now(),
            started_at: None,
        };
        self.entries.insert(id, entry);
        Some(download)
    }

    /// The next download to start. Stalled ones leave the window, so that a hung object blocks no others.
    pub fn start_next(&mut self) -> Option<Arc<Download>> {
        let running = || self.entries.values().filter(|entry| entry.started_at.is_some());
        let window_is_full = running().filter(|entry| !entry.is_stalled()).count() >= self.window;
        if window_is_full || running().count() >= WINDOW_MAX {
            return None;
        }

        let now = Instant::now();
        self.entries.retain(|_, entry| entry.started_at.is_some() || now - entry.wanted_at < ABANDONED_AFTER);
        let waiting = self.entries.values_mut().filter(|entry| entry.started_at.is_none());
        let next = waiting.min_by_key(|entry| (entry.overdue_at.min(now), entry.round))?;
        next.started_at = Some(now);
        self.round = self.round.max(next.round);
        Some(Arc::clone(&next.download))
    }

    pub fn finish(&mut self, download: &Download, has_succeeded: bool) {
        let transfer_time = download.progress.transfer_time();
        if transfer_time > SLOW {
            self.window = (self.window * 3 / 4).max(WINDOW_MIN);
        } else if has_succeeded && transfer_time < FAST && !self.has_room() {
            self.window = (self.window + 1).min(WINDOW_MAX);
        }
        self.entries.remove(&download.id());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn want(queue: &mut DownloadQueue, chunk: u64, blocks: u64) {
        let objects = ChunkObjects { history: String::new(), owner: 1, chunk, length: blocks * BLOCK };
        for offset in objects.blocks() {
            queue.want(&objects, offset).unwrap();
        }
    }

    fn start(queue: &mut DownloadQueue) -> Vec<Arc<Download>> {
        std::iter::from_fn(|| queue.start_next()).collect()
    }

    /// Runs one window of downloads, and returns their chunks.
    async fn transfer(queue: &mut DownloadQueue, seconds: u64) -> Vec<u64> {
        let running = start(queue);
        running.iter().for_each(|download| download.progress.advance());
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        for download in &running {
            download.progress.advance();
            queue.finish(download, true);
        }
        running.iter().map(|download| download.objects.chunk).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn the_window_follows_the_link() {
        let mut queue = DownloadQueue::default();
        want(&mut queue, 1, 100);
        for (seconds, window) in [(0, 4), (0, 8), (2, 16), (4, 16), (0, 2), (0, 4)] {
            assert_eq!(transfer(&mut queue, seconds).await.len(), window);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_reader_takes_turns_with_the_readahead_of_another() {
        let mut queue = DownloadQueue::default();
        want(&mut queue, 1, 100);
        transfer(&mut queue, 2).await;
        want(&mut queue, 2, 100);
        assert_eq!(transfer(&mut queue, 2).await, [1, 2, 1, 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn overdue_blocks_go_first() {
        let mut queue = DownloadQueue::default();
        want(&mut queue, 2, 3);
        tokio::time::sleep(OVERDUE_AFTER + FAST).await;
        want(&mut queue, 1, 3);
        assert_eq!(transfer(&mut queue, 0).await, [2, 2, 2, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_downloads_make_way_and_abandoned_ones_never_start() {
        let mut queue = DownloadQueue::default();
        want(&mut queue, 1, 100);
        start(&mut queue);
        tokio::time::sleep(STALL_LIMIT.max(ABANDONED_AFTER)).await;

        want(&mut queue, 2, 1);
        assert!(queue.is_stalled((1, 0)));
        assert_eq!(transfer(&mut queue, 0).await, [2]);
    }
}
