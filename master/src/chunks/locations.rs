//! Chunk locations: adds to a response what the replicated state lacks: daemon addresses, access tokens, data keys and free space.

use super::manager::ChunkManager;
use super::placement::Health;
use bytes::Bytes;
use dfs_env::LogRateLimit;
use dfs_proto::limits::TOKEN_TTL_MS;
use dfs_proto::token::Rights;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, ChunkAccess, FsStats};
use dfs_proto::{ChunkId, SessionId};

/// What `statfs` shows while no daemon has reported yet: some programs divide by it.
const LEAST_TOTAL: u64 = 1 << 20;

/// Which chunks of a response the session may append to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Appends {
    /// Every chunk in it was allocated to the session just now.
    All,
    /// None: the response is for reading.
    None,
}

impl ChunkManager {
    /// Adds the fields that the state machine leaves empty.
    pub fn complete(&self, session: SessionId, answer: &mut v1::Answer, appends: Appends) {
        match &mut answer.body {
            Some(Body::Chunks(chunks)) => self.complete_all(session, &mut chunks.chunks, appends),
            Some(Body::Layout(layout)) => self.complete_all(session, &mut layout.chunks, Appends::None),
            Some(Body::Opened(opened)) => {
                for layout in opened.layout.iter_mut().chain(&mut opened.beside) {
                    self.complete_all(session, &mut layout.chunks, Appends::None);
                }
            }
            Some(Body::StatFs(stats)) => self.complete_stats(stats),
            _ => {}
        }
    }

    fn complete_all(&self, session: SessionId, chunks: &mut [ChunkAccess], appends: Appends) {
        let expiry = self.leader.master.env.clock.system_ms().saturating_add(TOKEN_TTL_MS);
        for access in chunks {
            let append = match appends {
                Appends::All => true,
                Appends::None => false,
            };
            let rights = if append { Rights::READ.and(Rights::APPEND) } else { Rights::READ };
            let token = self.leader.master.key.issue(session, ChunkId(access.chunk), rights, expiry);
            access.token = Bytes::from(token);
            if let Some(key) = &mut access.key {
                self.complete_key(key, append);
            }
            let mut healths: Vec<(Health, v1::Replica)> = std::mem::take(&mut access.replicas)
                .into_iter()
                .map(|mut replica| (self.nodes.locate(&mut replica), replica))
                .collect();
            if !append {
                // Readers try them in this order. For appends it stays as placed: the first one forwards.
                healths.sort_by_key(|(health, _)| *health);
            }
            access.replicas = healths.into_iter().map(|(_, replica)| replica).collect();
        }
    }

    /// A client can neither read nor append with a key that stays incomplete.
    fn complete_key(&self, key: &mut v1::DataKey, append: bool) {
        static FAILED: LogRateLimit = LogRateLimit::new();
        let master = &self.leader.master;
        match master.keys.data_key(&*self.kv(), key.id) {
            Ok(found) => *key = v1::DataKey { salt: if append { master.env.random() } else { 0 }, ..found },
            Err(error) => {
                if let Some(suppressed) = FAILED.now() {
                    tracing::error!(%error, suppressed, "cannot give a client a data key");
                }
            }
        }
    }

    fn complete_stats(&self, stats: &mut FsStats) {
        let space = self.nodes.space();
        let replicas = u64::from(self.leader.replicas.max(1));
        let total = space.total / replicas;
        let free = (space.free / replicas).min(total);
        stats.total_bytes = total.max(stats.live_bytes).max(LEAST_TOTAL);
        stats.free_bytes = free.min(stats.total_bytes);
        stats.used_bytes = stats.total_bytes - stats.free_bytes;
        stats.given_up_bytes = (space.chunks / replicas).saturating_sub(stats.live_bytes);
    }
}
