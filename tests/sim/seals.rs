//! Chunks that are sealed while their client appends to them: commits that are on their way are refused then,
//! and so is whatever was sent to come after them.

use crate::storage::SimStorage;
use dfs_client::Client;
use dfs_master::state;
use dfs_proto::v1::{Cred, SealChunk, hold};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// After a refusal, programs wait for so long for what they change; without it nothing is sent that a refusal
/// could hurt.
const CARE: Duration = Duration::from_secs(11);
/// A commit is on its way so long after its file got a name, in microseconds.
const DELAY_US: std::ops::Range<u64> = 0..15_000;

/// Has one client's chunks sealed.
pub struct Seals {
    client: Client,
    master: Arc<SimStorage>,
    random: SmallRng,
    next: Instant,
}

impl Seals {
    pub fn new(client: &Client, master: &Arc<SimStorage>, seed: u64) -> Self {
        let random = SmallRng::seed_from_u64(seed);
        Self { client: client.clone(), master: Arc::clone(master), random, next: Instant::now() }
    }

    /// A file is about to get a name, whose bytes are not committed yet: now and then, its chunk is sealed
    /// meanwhile.
    pub fn perhaps(&mut self) {
        if Instant::now() < self.next {
            return;
        }

        self.next = Instant::now() + CARE;
        let delay = Duration::from_micros(self.random.random_range(DELAY_US));
        let client = self.client.clone();
        let master = Arc::clone(&self.master);
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            let open = state::unsealed_chunks_of(master.kv(), client.session()).expect("memory can be read");
            for chunk in open {
                let seal = SealChunk { chunk: chunk.get(), ..SealChunk::default() };
                // The client may have ended.
                let _sealed = client.master().hold(&Cred::default(), hold::Op::SealChunk(seal)).await;
            }
        });
    }
}
