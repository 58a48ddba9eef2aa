//! Cold reads: keeps the state store's waits for the disk away from the threads that serve requests.
//!
//! Neither engine can tell in advance whether a row is cached. So [`Watched`] notices the reads that have
//! waited, and each kind of work has a [`ColdReads`] that predicts from them whether its next ones will.
//!
//! A request that is predicted cold runs twice: first on a blocking thread, only to fill the caches. Running
//! every read there would cost each warm request two thread switches. Without `CONFIG_TASK_IO_ACCOUNTING` in
//! the kernel, no read counts as cold.

use crate::state::kv::{Each, EachKey, Skip};
use crate::state::{Kv, WriteSet};
use dfs_env::Env;
use std::cell::Cell;
use std::io;
use std::mem::MaybeUninit;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio::task::block_in_place;

/// A faster read has not waited for a disk.
const WARM: Duration = Duration::from_micros(50);
/// After a cold read, a thread hands its other tasks over before each of this many reads.
const SUSPECT_READS: u32 = 16;
/// The most operations that count as cold after the last wait.
const COLD_OPERATIONS_MAX: u64 = 20_000;
/// Concurrent prefetches of one kind. The rest of tokio's 512 blocking threads stay free for other work.
const THREADS: usize = 128;

thread_local! {
    /// The microseconds that this thread's cold reads have taken.
    static WAITED: Cell<u64> = const { Cell::new(0) };
    static BLOCKS_READ: Cell<libc::c_long> = const { Cell::new(0) };
    static SUSPECT: Cell<u32> = const { Cell::new(0) };
}

/// Whether this thread has read from a disk since the last call.
fn has_read_blocks() -> bool {
    let mut usage = MaybeUninit::<libc::rusage>::zeroed();
    // SAFETY: `usage` outlives the call, and is a valid rusage even if that fails.
    let blocks = unsafe {
        libc::getrusage(libc::RUSAGE_THREAD, usage.as_mut_ptr());
        usage.assume_init().ru_inblock
    };
    BLOCKS_READ.replace(blocks) != blocks
}

/// False in the simulator, whose runs must not depend on a real disk.
fn has_workers() -> bool {
    Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Runs a read that may take many milliseconds. This thread hands its other tasks over first.
pub fn long_read<T>(read: impl FnOnce() -> T) -> T {
    if has_workers() { block_in_place(read) } else { read() }
}

fn timed<T>(read: impl FnOnce() -> T) -> T {
    let is_suspect = SUSPECT.replace(SUSPECT.get().saturating_sub(1)) > 0;
    let began = Instant::now();
    let result = if is_suspect { long_read(read) } else { read() };

    let took = began.elapsed();
    if took > WARM && has_workers() && has_read_blocks() {
        WAITED.set(WAITED.get() + u64::try_from(took.as_micros()).unwrap_or(0));
        SUSPECT.set(SUSPECT_READS);
    }
    result
}

/// A store whose cold reads are noticed.
pub struct Watched<'k>(pub &'k dyn Kv);

impl Kv for Watched<'_> {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        timed(|| self.0.get(key))
    }

    fn scan(&self, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()> {
        timed(|| self.0.scan(from, to, each))
    }

    fn scan_keys(&self, from: &[u8], to: &[u8], each: &mut EachKey<'_>) -> io::Result<()> {
        timed(|| self.0.scan_keys(from, to, each))
    }

    fn last(&self, from: &[u8], to: &[u8], skip: &Skip<'_>) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        timed(|| self.0.last(from, to, skip))
    }

    fn apply(&self, writes: &WriteSet) -> io::Result<()> {
        self.0.apply(writes)
    }

    fn flush(&self) -> io::Result<()> {
        self.0.flush()
    }

    fn freeze(&self, look: &mut dyn FnMut(&dyn Kv)) {
        self.0.freeze(&mut |frozen| look(&Watched(frozen)));
    }
}

/// Predicts whether one kind of work will wait for the disk. Each microsecond of waiting makes one more
/// operation count as cold, so that rare misses on a fast disk cause few prefetches.
pub struct ColdReads {
    cold_operations: AtomicU64,
    threads: Arc<Semaphore>,
}

impl Default for ColdReads {
    fn default() -> Self {
        Self { cold_operations: AtomicU64::new(0), threads: Arc::new(Semaphore::new(THREADS)) }
    }
}

impl ColdReads {
    pub fn are_likely(&self) -> bool {
        self.cold_operations.load(Ordering::Relaxed) > 0
    }

    /// Records that so many operations are done.
    pub fn count(&self, operations: usize) {
        self.update(|cold| cold.saturating_sub(operations as u64));
    }

    /// Runs work on this thread, and learns from its reads.
    pub fn watch<T>(&self, work: impl FnOnce() -> T) -> T {
        let before = WAITED.get();
        let result = work();
        let waited = WAITED.get() - before;
        self.update(|cold| (cold + waited).min(COLD_OPERATIONS_MAX));
        result
    }

    /// A lost update only blurs the prediction.
    fn update(&self, change: impl FnOnce(u64) -> u64) {
        let old = self.cold_operations.load(Ordering::Relaxed);
        let new = change(old);
        if new != old {
            self.cold_operations.store(new, Ordering::Relaxed);
        }
    }

    /// Makes reads on a blocking thread, only to fill the caches. The real reads will report any error.
    pub async fn prefetch<T: Send + 'static>(
        self: &Arc<Self>,
        env: &Env,
        reads: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Option<T> {
        let thread = Arc::clone(&self.threads).acquire_owned().await;
        let predictor = Arc::clone(self);
        let work = move || {
            let _thread = thread;
            predictor.watch(reads)
        };
        env.blocking(work).await.ok()
    }

    /// Makes reads count as cold, and holds every prefetch back until the result is dropped.
    #[cfg(test)]
    pub fn stall(&self) -> tokio::sync::SemaphorePermit<'_> {
        self.update(|_| COLD_OPERATIONS_MAX);
        self.threads.try_acquire_many(THREADS.try_into().unwrap()).unwrap()
    }
}

/// Runs a background task. While its reads are cold, its thread hands all other tasks over before each step.
pub fn off_workers<F: Future>(task: F) -> impl Future<Output = F::Output> {
    let cold_reads = ColdReads::default();
    let mut task = Box::pin(task);
    std::future::poll_fn(move |context| {
        cold_reads.count(1);
        let mut step = || cold_reads.watch(|| task.as_mut().poll(context));
        if cold_reads.are_likely() { block_in_place(step) } else { step() }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait_for_disk(micros: u64) {
        WAITED.set(WAITED.get() + micros);
    }

    /// Blocks its thread, and returns whether another task ran meanwhile.
    fn lets_others_run() -> bool {
        let (sender, receiver) = std::sync::mpsc::channel();
        tokio::spawn(async move { sender.send(()) });
        receiver.recv_timeout(Duration::from_secs(30)).is_ok()
    }

    #[test]
    fn work_counts_as_cold_in_proportion_to_its_own_waits() {
        let cold_reads = ColdReads::default();
        for (micros, operations) in [(100, 100), (5_000_000, 20_000)] {
            wait_for_disk(1000);
            cold_reads.watch(|| wait_for_disk(micros));
            cold_reads.count(operations - 1);
            assert!(cold_reads.are_likely());
            cold_reads.count(1);
            assert!(!cold_reads.are_likely());
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_cold_task_leaves_the_worker_to_others() {
        let task = off_workers(async {
            wait_for_disk(100);
            tokio::task::yield_now().await;
            lets_others_run()
        });
        assert!(tokio::spawn(task).await.unwrap());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_read_after_a_cold_one_leaves_the_worker_to_others() {
        let task = async {
            SUSPECT.set(1);
            timed(lets_others_run)
        };
        assert!(tokio::spawn(task).await.unwrap());
    }
}
