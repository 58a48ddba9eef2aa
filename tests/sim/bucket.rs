//! The simulated bucket. While faults strike it has outages and delays, fails before or after a request takes
//! effect, and stores some objects corrupted. Each seed has a process of its own, so there is one bucket.

use crate::seeds::Report;
use crate::world::FAULTS_END;
use async_trait::async_trait;
use bytes::Bytes;
use dfs_env::bucket::ObjectStore;
use dfs_proto::v1::ErrorCode;
use dfs_proto::{FsError, FsResult};
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::LazyLock;
use std::time::Duration;

const OUTAGE: &str = "the bucket had an outage";
const SLOW: &str = "the bucket was slow";
const THROTTLED: &str = "the bucket throttled a request";
const UNANSWERED: &str = "the bucket's response was lost";
const CORRUPTED: &str = "the bucket corrupted an upload";
pub const FAULTS: [&str; 5] = [OUTAGE, SLOW, THROTTLED, UNANSWERED, CORRUPTED];
/// Short, so that listings have several pages.
const PAGE: usize = 5;

pub struct State {
    pub objects: BTreeMap<String, Bytes>,
    pub fired: Report,
    pub random: SmallRng,
    pub faults_end: Duration,
    down_until: Duration,
}

pub fn state() -> MutexGuard<'static, State> {
    static STATE: LazyLock<Mutex<State>> = LazyLock::new(|| {
        Mutex::new(State {
            objects: BTreeMap::new(),
            fired: Report::new(),
            random: SmallRng::seed_from_u64(0),
            faults_end: FAULTS_END,
            down_until: Duration::ZERO,
        })
    });
    STATE.lock()
}

fn now() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}

impl State {
    fn fires(&mut self, fault: &str, one_in: u32) -> bool {
        let fires = now() < self.faults_end && self.random.random_ratio(1, one_in);
        *self.fired.entry(fault.to_owned()).or_default() += u64::from(fires);
        fires
    }

    fn latency(&mut self) -> Duration {
        let longest = if self.fires(SLOW, 30) { 6000 } else { 60 };
        Duration::from_millis(self.random.random_range(5..longest))
    }
}

async fn request<T>(effect: impl FnOnce(&mut State) -> FsResult<T>) -> FsResult<T> {
    let latency = state().latency();
    tokio::time::sleep(latency).await;
    let mut state = state();
    let failed = |cause| Err(FsError::new(ErrorCode::ErrorUnavailable, cause));
    if state.fires(OUTAGE, 60) {
        state.down_until = now() + Duration::from_secs(3);
    }
    if now() < state.down_until || state.fires(THROTTLED, 10) {
        return failed(THROTTLED);
    }
    let result = effect(&mut state);
    if state.fires(UNANSWERED, 15) { failed(UNANSWERED) } else { result }
}

pub struct SimBucket;

#[async_trait]
impl ObjectStore for SimBucket {
    async fn put(&self, name: &str, mut bytes: Bytes) -> FsResult<()> {
        request(|state| {
            if !state.objects.contains_key(name) && state.fires(CORRUPTED, 6) {
                bytes = [&[!bytes[0]], &bytes[1..]].concat().into();
            }
            state.objects.insert(name.to_owned(), bytes);
            Ok(())
        })
        .await
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> FsResult<Bytes> {
        let object = request(|state| {
            state.objects.get(name).cloned().ok_or_else(|| FsError::new(ErrorCode::ErrorNotFound, name))
        })
        .await?;
        Ok(range.map(|range| object.slice(range.start as usize..range.end as usize)).unwrap_or(object))
    }

    async fn delete(&self, name: &str) -> FsResult<()> {
        request(|state| Ok(state.objects.remove(name))).await.map(drop)
    }

    async fn list(&self, directory: &str, after: &str) -> FsResult<Vec<String>> {
        request(|state| {
            let names =
                state.objects.keys().filter_map(|name| name.strip_prefix(directory)?.strip_prefix('/'));
            Ok(names.filter(|name| *name > after).take(PAGE).map(str::to_owned).collect())
        })
        .await
    }
}
