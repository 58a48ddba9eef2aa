//! The sweep for chunks above the [`Ceiling`] that no live file needs there. It runs only while chunks lack
//! replicas, or a daemon is being drained.

use crate::chunks::manager::ChunkManager;
use crate::leader::LeaderResult;
use crate::state;
use crate::state::forms::ceiling::Ceiling;
use crate::state::kv::Tx;
use crate::state::replication_plan::{Todo, most_of_live_files};
use dfs_proto::ChunkId;
use dfs_proto::limits::WISHES_PER_COMMAND;
use dfs_proto::v1::Wish;
use dfs_proto::v1::chunk_state::Phase;
use std::time::Duration;

const PAGE: usize = 2048;
const REST: Duration = Duration::from_secs(3);

#[derive(Default)]
pub struct Sweep {
    after: u64,
    next_at: Duration,
}

impl Sweep {
    /// Examines the next page of chunks.
    pub async fn step(&mut self, manager: &ChunkManager) -> LeaderResult<Todo> {
        let mut todo = Todo::default();
        let lacks_replicas = manager.scanner.summary().under_replicated > 0;
        let is_needed = || lacks_replicas || manager.daemons().iter().any(|daemon| daemon.draining);
        if manager.now() < self.next_at || !is_needed() {
            return Ok(todo);
        }

        let kv = manager.kv();
        let ceiling = Ceiling::read(&Tx::new(&*kv))?;
        let page = state::chunks(&*kv, ChunkId(self.after), PAGE)?;

        for chunk in &page {
            if todo.wishes.len() == WISHES_PER_COMMAND {
                return Ok(todo);
            }
            self.after = chunk.chunk;

            let id = ChunkId(chunk.chunk);
            if chunk.form().width() > ceiling.fragments {
                manager.conversions.queue().reexamine(id);
            }
            if chunk.wanted_replicas <= ceiling.replicas || chunk.committed == 0 {
                continue;
            }

            let replicas = most_of_live_files(&*kv, chunk).await?.max(ceiling.replicas);
            match chunk.phase() {
                _ if replicas >= chunk.wanted_replicas => {}
                Phase::Sealed => todo.wishes.push(Wish { chunk: id.get(), replicas, joined: chunk.joined }),
                Phase::Open => todo.seals.push(id),
                _ => {}
            }
            tokio::task::yield_now().await;
        }

        if page.len() < PAGE {
            *self = Self { after: 0, next_at: manager.now() + REST };
        }
        Ok(todo)
    }
}
