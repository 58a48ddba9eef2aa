//! Single-flight: concurrent reads of the same chunk range share one fetch.

use super::block_cache::Run;
use bytes::Bytes;
use dfs_proto::error::ErrorCode;
use dfs_proto::{ChunkId, FsError, FsResult};
use dfs_telemetry::trace::Span;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::watch;

type Landing = watch::Receiver<Option<FsResult<Run>>>;

struct Entry {
    end: u64,
    number: u64,
    landing: Landing,
}

#[derive(Default)]
struct FetchTable {
    /// By chunk and start offset.
    entries: BTreeMap<(ChunkId, u64), Entry>,
    bytes: usize,
    next: u64,
}

/// The fetches in flight, by chunk and offset.
#[derive(Default)]
pub(crate) struct SingleFlight(Mutex<FetchTable>);

/// Data that is available, or being fetched.
pub(crate) enum Ticket {
    Local(Bytes),
    Flight(Flight),
}

pub(crate) struct Flight(Landing);

impl Flight {
    /// Waits for the result. The fetch's time-outs bound the wait.
    pub(crate) async fn land(mut self) -> FsResult<Run> {
        let gone = || FsError::new(ErrorCode::ErrorIo, "a fetch ended without a result");
        let landed = self.0.wait_for(Option::is_some).await.map_err(|_| gone())?;
        landed.clone().ok_or_else(gone)?
    }
}

/// Removes the fetch from the table when it ends, however it ends.
struct FlightGuard {
    single_flight: Arc<SingleFlight>,
    key: (ChunkId, u64),
    number: u64,
    bytes: usize,
}

impl Drop for FlightGuard {
    fn drop(&mut self) {
        let mut inner = self.single_flight.lock();
        inner.bytes -= self.bytes;
        if inner.entries.get(&self.key).is_some_and(|entry| entry.number == self.number) {
            inner.entries.remove(&self.key);
        }
    }
}

impl SingleFlight {
    fn lock(&self) -> MutexGuard<'_, FetchTable> {
        self.0.lock()
    }

    pub(crate) fn bytes_in_flight(&self) -> u64 {
        self.lock().bytes as u64
    }

    /// Joins an in-flight fetch that includes `covers` (offset and length), or starts a fetch of `range`,
    /// which includes it.
    pub(crate) fn join<F>(
        self: &Arc<Self>,
        handle: &Handle,
        chunk: ChunkId,
        covers: (u64, usize),
        range: (u64, usize),
        fetch: impl FnOnce() -> F,
    ) -> Ticket
    where
        F: Future<Output = FsResult<Run>> + Send + 'static,
    {
        let mut inner = self.lock();
        let before = inner.entries.range((chunk, 0)..=(chunk, covers.0)).next_back();
        if let Some((_, entry)) = before
            && entry.end >= covers.0 + covers.1 as u64
        {
            return Ticket::Flight(Flight(entry.landing.clone()));
        }

        let (sender, landing) = watch::channel(None);
        inner.next += 1;
        inner.bytes += range.1;

        let key = (chunk, range.0);
        let number = inner.next;
        let entry = Entry { end: range.0 + range.1 as u64, number, landing: landing.clone() };
        // A shorter fetch at the same offset keeps its waiters. Later reads join this one.
        inner.entries.insert(key, entry);
        drop(inner);

        let airborne = FlightGuard { single_flight: Arc::clone(self), key, number, bytes: range.1 };
        let fetch = fetch();
        let flight = async move {
            let result = fetch.await;
            drop(airborne);
            sender.send_replace(Some(result));
        };
        dfs_env::begin(handle, Span::current().instrument(flight), || ());
        Ticket::Flight(Flight(landing))
    }
}
