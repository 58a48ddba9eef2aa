//! Record dispatch: assigns records to chunks, and allocates, seals and abandons chunks. This is the chunk
//! half of [`Core`].

use super::Core;
use super::striping::NextRecord;
use crate::data::encrypt::{Encryption, stored_length};
use crate::data::write::chunk_pool::{
    CHUNKS_MAX, KEEP_WHOLE, OPEN_MIN, OpenChunk, SEALS_MAX, Spare, WINDOW_ALL, WINDOW_BYTES, is_old,
};
use crate::data::write::inode::Record;
use crate::data::write::pacing::Pace;
use crate::data::write::{Action, PoolPolicy};
use dfs_env::defect::{self, Defect};
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::ALLOC_CHUNKS_MAX;
use dfs_proto::v1::{self, ChunkAccess};
use dfs_proto::{ChunkId, FsError, FsResult, InodeNo, NodeId, PROTOCOL_VERSION, SessionId};
use dfs_transport::chunk_stream::BUSY_FACTOR;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

/// How long fan-out stays disabled after a failure during a fan-out.
const FAN_OUT_BACKOFF: Duration = Duration::from_secs(60);
/// Dispatch stops until the next event after this many inodes in a row find no chunk to send to.
const BLOCKED_MAX: usize = 16;

impl Core {
    /// Adds an inode with queued runs to the send queue, and updates its pool's count of queued bytes.
    pub(super) fn enqueue(&mut self, ino: InodeNo) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        let pool = self.pools.entry(inode.policy).or_default();
        pool.queued = pool.queued + inode.queued_bytes - inode.counted_bytes;
        inode.counted_bytes = inode.queued_bytes;
        if !inode.in_line && !inode.queued.is_empty() {
            inode.in_line = true;
            self.send_queue.push_back(ino);
        }
    }

    /// Sends records while chunks can take them, then requests syncs and chunks.
    pub(crate) fn dispatch(&mut self, now: Duration) {
        let mut blocked = 0;
        let first = self.actions.len();
        while blocked < BLOCKED_MAX.min(self.send_queue.len()) && self.unacked < WINDOW_ALL {
            let Some(ino) = self.send_queue.pop_front() else { break };
            let sent = self.send_one(ino, now);
            let Some(inode) = self.inodes.get_mut(&ino) else { continue };
            inode.in_line = !inode.queued.is_empty();
            if inode.in_line {
                self.send_queue.push_back(ino);
            }
            blocked = if sent { 0 } else { blocked + usize::from(inode.in_line) };
        }

        // Dropped inodes leave stale entries in the send queue.
        if self.send_queue.len() > 2 * self.inodes.len() {
            let inodes = &self.inodes;
            self.send_queue.retain(|ino| inodes.contains_key(ino));
        }
        self.pack(first);
        self.request_syncs(now);
        self.prepare_commits(now);
        self.request_chunks(now);
    }

    /// Sends the front of an inode's queue as one record. False: no chunk can take it now.
    fn send_one(&mut self, ino: InodeNo, now: Duration) -> bool {
        let Some(inode) = self.inodes.get(&ino) else { return false };
        let Some(front) = inode.queued.front() else { return false };
        let policy = inode.policy;
        let len = front.bytes.len();
        let tight = self.pools.get(&policy).and_then(|pool| pool.tight);

        // Exempt from backpressure: commits of earlier data may wait for a name change that waits for this
        // data.
        let backlog_max = tight.filter(|_| !inode.is_followed());
        let next = NextRecord { policy, len, last: inode.chunk, written_at: front.since, backlog_max };
        let Some(id) = self.pick(next, now) else { return false };

        let request_id = self.take_id();
        let (Some(inode), Some(chunk)) = (self.inodes.get_mut(&ino), self.chunks.get_mut(&id)) else {
            return false;
        };
        let is_paced = next.is_backlog(now) || chunk.pace.rate.is_some();
        let paced = if is_paced { chunk.pace.record_limit() } else { u64::MAX };
        let Some(run) = inode.take_queued(chunk.record_limit().min(paced)) else { return false };

        let record = Record {
            run: run.no,
            offset: run.offset,
            record_end: chunk.end_after(run.bytes.len() as u64),
            bytes: run.bytes,
            since: run.since,
            chunk: id,
            epoch: chunk.epoch(),
            chunk_offset: chunk.end,
        };

        chunk.begin(request_id, now);
        chunk.end = record.record_end;
        chunk.unacked.push_back(chunk.end);
        chunk.records.insert(record.chunk_end(), ino);
        self.unacked += 1;
        self.actions.push(append(chunk, request_id, Some((ino, &record)), false));

        let full = chunk.room() == 0;
        if tight.is_some() {
            // Under backpressure, later records may have to wait until this one is committed.
            inode.target = inode.target.max(record.run);
        }
        if tight.is_some() || (len > KEEP_WHOLE && chunk.pace.wants_sync(chunk.end - chunk.sync_sent)) {
            chunk.want_sync = chunk.end;
            self.sync_wanted.insert(id);
        }

        let wanted = record.run <= inode.target;
        inode.chunk = Some(id);
        inode.sent.push_back(record);

        let whole = wanted && inode.target_is_sent();
        self.enqueue(ino);
        if full {
            self.retire(id);
        }
        if whole {
            self.mark_syncs(ino);
        }
        true
    }

    /// Opens a preallocated chunk.
    pub(super) fn open_spare(
        &mut self,
        policy: PoolPolicy,
        has_backlog: bool,
        now: Duration,
    ) -> Option<ChunkId> {
        if self.chunks.len() >= CHUNKS_MAX || self.seals >= SEALS_MAX {
            return None;
        }

        loop {
            let pool = self.pools.get_mut(&policy)?;
            let spare = pool.spares.pop_front()?;
            let id = ChunkId(spare.access.chunk);
            if is_old(spare.since, now) {
                self.seal(id, false, &[]);
                continue;
            }

            pool.open.push(id);
            self.encrypts |= spare.access.key.is_some();
            self.chunks
                .insert(id, OpenChunk::new(spare, policy, Pace::new(pool.last_budget, has_backlog), now));
            return Some(id);
        }
    }

    fn seal(&mut self, chunk: ChunkId, failed: bool, suspects: &[NodeId]) {
        self.seals += 1;
        self.actions.push(Action::Seal { chunk, failed, suspects: suspects.to_vec() });
    }

    /// Handles the end of a seal request, successful or not. After a failure the master seals the chunk when
    /// the session ends.
    pub fn sealed(&mut self, now: Duration) {
        self.seals = self.seals.saturating_sub(1);
        if self.seals == SEALS_MAX - 1 {
            self.dispatch(now);
        }
    }

    /// Closes a chunk to new records. It is sealed when all of its records are committed.
    pub(crate) fn retire(&mut self, id: ChunkId) {
        let Some(chunk) = self.chunks.get_mut(&id) else { return };
        chunk.retired = true;
        if !chunk.records.is_empty() && chunk.sync_sent < chunk.end {
            chunk.want_sync = chunk.end;
            self.sync_wanted.insert(id);
        }
        if let Some(pool) = self.pools.get_mut(&chunk.policy) {
            pool.close(id);
        }
        self.seal_if_settled(id);
    }

    fn seal_if_settled(&mut self, id: ChunkId) {
        if self.chunks.get(&id).is_some_and(OpenChunk::is_settled) {
            self.chunks.remove(&id);
            self.sync_wanted.remove(&id);
            self.seal(id, false, &[]);
        }
    }

    /// Removes a committed or dropped record from its chunk.
    pub(super) fn release(&mut self, record: &Record) {
        if let Some(chunk) = self.chunks.get_mut(&record.chunk) {
            chunk.records.remove(&record.chunk_end());
            self.seal_if_settled(record.chunk);
        }
    }

    /// Marks for sync the chunks that hold an inode's records up to its commit target.
    pub(super) fn mark_syncs(&mut self, ino: InodeNo) {
        let Some(inode) = self.inodes.get(&ino) else { return };
        // If runs up to the target are still queued, the last of them requests one sync for all.
        if !inode.target_is_sent() {
            return;
        }
        for record in inode.sent.iter().filter(|record| record.run <= inode.target) {
            if let Some(chunk) = self.chunks.get_mut(&record.chunk)
                && chunk.sync_sent < record.chunk_end()
            {
                chunk.want_sync = chunk.want_sync.max(record.chunk_end());
                self.sync_wanted.insert(record.chunk);
            }
        }
    }

    /// Requests the marked syncs: on the chunk's last append if that is still unsent, or else in a separate
    /// request.
    fn request_syncs(&mut self, now: Duration) {
        if self.sync_wanted.is_empty() {
            return;
        }
        if defect::has(Defect::CommittedUnsynced) {
            return self.sync_wanted.clear();
        }

        // For each chunk, the index of its last unsent append and the total bytes of its unsent appends.
        let mut appends: HashMap<u64, (usize, u64)> = HashMap::new();
        for (at, action) in self.actions.iter().enumerate() {
            if let Action::Append { request, encryption, .. } = action {
                let (last, bytes) = appends.entry(request.chunk).or_default();
                *last = at;
                *bytes += stored_length(request, encryption.as_ref()) as u64;
            }
        }

        for id in std::mem::take(&mut self.sync_wanted) {
            let request_id = self.take_id();
            let Some(chunk) = self.chunks.get_mut(&id) else { continue };
            if chunk.want_sync <= chunk.sync_sent {
                continue;
            }

            chunk.begin(request_id, now);
            let (last, bytes) = appends.get(&id.get()).copied().unzip();
            if now >= self.fan_out_from {
                chunk.burst_if_small(bytes.unwrap_or(0));
            }
            chunk.sync_sent = chunk.end;
            chunk.pace.sync_began(chunk.end, chunk.unsynced(), now);

            match last.and_then(|at| self.actions.get_mut(at)) {
                Some(Action::Append { request, .. }) => request.sync = true,
                _ => self.actions.push(append(chunk, request_id, None, true)),
            }
        }
    }

    /// Requests chunks for the pools whose queues need them.
    fn request_chunks(&mut self, now: Duration) {
        for (policy, pool) in &mut self.pools {
            let may_ask = pool.queued > 0 && !pool.allocating && pool.hold_until <= now;
            let is_within_limits = self.chunks.len() < CHUNKS_MAX && self.seals < SEALS_MAX;
            if may_ask && pool.is_short(*policy) && is_within_limits {
                pool.allocating = true;
                let count = pool.wanted(*policy, ALLOC_CHUNKS_MAX);
                let spares = pool.spares.iter().map(|spare| &spare.access);
                let used = pool.open_in(&self.chunks).map(|chunk| &chunk.access).chain(spares);
                let beside =
                    if pool.queued > WINDOW_BYTES { used.map(placement).collect() } else { Vec::new() };
                self.actions.push(Action::Alloc { policy: *policy, count, beside });
            }
        }
    }

    /// Handles the master's response to an allocation.
    pub fn allocated(&mut self, policy: PoolPolicy, result: FsResult<Vec<ChunkAccess>>, now: Duration) {
        let pool = self.pools.entry(policy).or_default();
        pool.allocating = false;
        match result {
            Ok(chunks) if chunks.iter().any(is_usable) => {
                pool.refusals = 0;
                pool.full = None;
                pool.spares
                    .extend(chunks.into_iter().filter(is_usable).map(|access| Spare { access, since: now }));
            }
            Ok(_) => {
                pool.refusals += 1;
                pool.back_off(now, FsError::new(ErrorCode::ErrorIo, "the master allocated no usable chunk"));
                self.health.failed(now);
            }
            Err(error) => {
                tracing::warn!(%error, "no chunks to write to");
                // Back off after the first refusal too: an immediate retry would get the same response.
                pool.refusals += if pool.refusals == 0 { 2 } else { 1 };
                pool.refused(&error, now);
                pool.back_off(now, error);
                self.health.failed(now);
            }
        }

        self.dispatch(now);
    }

    /// Handles an append reply from the daemon at this address.
    pub fn append_replied(&mut self, from: &str, reply: v1::AppendReply, now: Duration) {
        let id = ChunkId(reply.chunk);
        if let Some(failure) = reply.failure {
            let Some(chunk) = self.chunks.get(&id) else { return };
            let error = FsError::from(failure);
            // A rejected epoch or token is not a daemon's fault.
            let suspects: Vec<NodeId> = match error.code {
                ErrorCode::ErrorStaleEpoch | ErrorCode::ErrorBadToken => Vec::new(),
                _ if reply.failed_node != 0 => vec![NodeId(reply.failed_node)],
                _ => {
                    // A daemon that did not respond is known only by its address.
                    let replicas = &chunk.access.replicas;
                    let named = replicas.iter().find(|replica| replica.address == reply.failed_address);
                    named.or(replicas.first()).map(|replica| NodeId(replica.node)).into_iter().collect()
                }
            };

            let policy = chunk.policy;
            self.abandon_chunk(id, &suspects, &error, true, now);
            if error.code == ErrorCode::ErrorNoSpace {
                self.start_backpressure(policy);
            }
            self.dispatch(now);
            return;
        }

        self.heard_from(from, now);
        let Some(chunk) = self.chunks.get_mut(&id) else { return };
        let Some(held) = chunk.answered(from, &reply) else { return };
        let before = chunk.synced;
        // Ignore any length beyond what was sent.
        let acked = held.length.min(chunk.end).max(chunk.acked);
        let on_disk = if defect::has(Defect::CommittedUnsynced) { acked } else { held.synced };
        let synced = on_disk.min(chunk.end).max(before);
        if acked > chunk.acked || synced > before {
            chunk.progress_at = now;
        }

        chunk.acked = acked;
        chunk.synced = synced;
        let policy = chunk.policy;
        while chunk.unacked.front().is_some_and(|end| *end <= acked) {
            chunk.unacked.pop_front();
            self.unacked -= 1;
        }

        let budget = chunk.pace.synced(synced, now).then_some(chunk.pace.budget);
        let owners: BTreeSet<InodeNo> =
            chunk.records.range(before + 1..synced + 1).map(|(_, ino)| *ino).collect();
        self.record_free_space(policy, held.free_bytes, now);
        if synced > before {
            let pool = self.pools.entry(policy).or_default();
            pool.stored_at = now;
            pool.last_budget = budget.or(pool.last_budget);
        }
        for ino in owners {
            if self.inodes.get_mut(&ino).is_some_and(|inode| inode.synced(id, synced)) {
                self.wake_satisfied(ino);
            }
            self.try_commit(ino, now);
        }

        self.seal_if_settled(id);
        self.dispatch(now);
    }

    /// Records a reply or a keep-alive from the daemon at this address.
    pub fn heard_from(&mut self, address: &str, now: Duration) {
        match self.heard_at.get_mut(address) {
            Some(heard_at) => *heard_at = now,
            None => drop(self.heard_at.insert(address.to_owned(), now)),
        }
    }

    /// Handles a broken stream to a replica: its outstanding replies will never arrive.
    pub fn link_down(&mut self, address: &str, error: &FsError, now: Duration) {
        self.health.failed(now);
        let suspect = |chunk: &OpenChunk| {
            let at = chunk.owing().into_iter().find(|replica| replica.address == address)?;
            Some((chunk.id(), NodeId(at.node)))
        };
        let mut chunks: Vec<(ChunkId, NodeId)> = self.chunks.values().filter_map(suspect).collect();
        chunks.sort_unstable();
        for (id, suspect) in chunks {
            self.abandon_chunk(id, &[suspect], error, true, now);
        }
        self.dispatch(now);
    }

    /// The session expired: its chunks are fenced, and what they hold uncommitted must be sent again.
    pub fn session_changed(&mut self, session: SessionId, now: Duration) {
        let error = FsError::from(ErrorCode::ErrorSessionExpired);
        let mut chunks: Vec<ChunkId> = self.chunks.keys().copied().collect();
        chunks.sort_unstable();
        for pool in self.pools.values_mut() {
            pool.spares.clear();
        }
        for id in chunks {
            self.abandon_chunk(id, &[], &error, false, now);
        }

        self.leave_to_sealing(session);
        for pool in self.pools.values_mut() {
            pool.failures = 0;
            pool.refusals = 0;
            pool.hold_until = Duration::ZERO;
        }
        self.dispatch(now);
    }

    /// Abandons a chunk: the master seals it, and its uncommitted records are requeued. `request_seal`: the
    /// master does not know yet, so request the seal.
    pub(super) fn abandon_chunk(
        &mut self,
        id: ChunkId,
        suspects: &[NodeId],
        error: &FsError,
        request_seal: bool,
        now: Duration,
    ) {
        let Some(chunk) = self.chunks.remove(&id) else { return };
        if error.code == ErrorCode::ErrorStaleEpoch {
            // The leader also seals for planned work, such as compaction, and it logs the faults that it finds.
            tracing::debug!(chunk = %id, "the leader has sealed a chunk; resending its uncommitted data");
        } else {
            tracing::warn!(chunk = %id, %error, ?suspects, "chunk abandoned; resending its uncommitted data");
        }

        self.health.failed(now);
        if chunk.burst.is_some() {
            // Other daemons may be able to reach a replica that this client cannot.
            self.fan_out_from = now + FAN_OUT_BACKOFF;
        }

        self.unacked -= chunk.unacked.len();
        self.sync_wanted.remove(&id);
        // Appends not sent yet would only be refused.
        self.actions
            .retain(|action| !matches!(action, Action::Append { request, .. } if request.chunk == id.get()));
        if request_seal {
            let pool = self.pools.get_mut(&chunk.policy);
            let is_blamed = pool.is_none_or(|pool| pool.blames_daemon(chunk.access.class, error, now));
            self.seal(id, true, if is_blamed { suspects } else { &[] });
        }

        let suspect = |access: &ChunkAccess| {
            access.replicas.iter().any(|replica| suspects.contains(&NodeId(replica.node)))
        };
        if let Some(pool) = self.pools.get_mut(&chunk.policy) {
            pool.failures += 1;
            pool.back_off(now, error.clone());
        }

        // Chunks that use the same daemon would only fail later.
        let mut unused = Vec::new();
        let mut affected = Vec::new();
        for pool in self.pools.values_mut() {
            pool.close(id);
            // A new data key fences all chunks at once, and the removal of a stream all its stripes. Trying
            // many chunks in turn, with back-off, would exceed the time-out.
            let is_gone = matches!(error.code, ErrorCode::ErrorStaleEpoch | ErrorCode::ErrorNoChunk);
            let all_fenced = is_gone && pool.failures > 1 && pool.spares.len() + pool.open.len() > OPEN_MIN;
            let is_affected = |access: &ChunkAccess| all_fenced || suspect(access);
            let (bad, good) = pool.spares.drain(..).partition(|spare| is_affected(&spare.access));
            pool.spares = good;
            unused.push(bad);

            let chunks = &self.chunks;
            affected.extend(
                pool.open.iter().filter(|id| chunks.get(id).is_some_and(|chunk| is_affected(&chunk.access))),
            );
        }

        for spare in unused.into_iter().flatten() {
            self.seal(ChunkId(spare.access.chunk), false, &[]);
        }
        for id in affected {
            self.retire(id);
        }

        let owners: BTreeSet<InodeNo> = chunk.records.into_values().collect();
        for ino in owners {
            self.requeue(ino, id, now);
        }
    }

    /// Abandons stalled chunks. A daemon that sends replies or keep-alives is busy, and reports stalls
    /// itself. It gets a longer, but still bounded, time-out. So does any daemon while other chunks make slow
    /// progress: TCP can starve one flow on a full link for seconds.
    pub(super) fn check_chunks(&mut self, now: Duration) {
        let mut late = Vec::new();
        for (id, chunk) in self.chunks.iter().filter(|(_, chunk)| chunk.is_waiting()) {
            let pool = self.pools.get(&chunk.policy);
            let failures = pool.map_or(0, |pool| pool.failures);
            let patience = chunk.patience(self.settings.append_progress, failures);
            let owing = chunk.owing();
            let heard_at = owing.iter().map(|replica| self.heard_at.get(&replica.address).copied());
            let heard_at = heard_at.min().flatten().unwrap_or_default();
            let silence = now.saturating_sub(chunk.progress_at.max(heard_at));
            let is_starved = || pool.is_some_and(|pool| pool.is_congested(&self.chunks, now));
            if (silence > patience && !is_starved())
                || now.saturating_sub(chunk.progress_at) > patience * BUSY_FACTOR
            {
                late.push((*id, owing.into_iter().map(|replica| NodeId(replica.node)).collect::<Vec<_>>()));
            }
        }

        late.sort_unstable();
        let error = FsError::new(ErrorCode::ErrorTimedOut, "an append makes no progress");
        for (id, suspects) in late {
            // The first replica reports slow replicas down the chain. If it is silent, it is the suspect.
            self.abandon_chunk(id, &suspects, &error, true, now);
        }
    }
}

fn placement(access: &ChunkAccess) -> v1::Placement {
    v1::Placement { nodes: access.replicas.iter().map(|replica| replica.node).collect() }
}

fn is_usable(access: &ChunkAccess) -> bool {
    access.capacity > 0
        && !access.replicas.is_empty()
        && access.key.as_ref().is_none_or(v1::DataKey::has_secret)
}

/// A request to append a record, or only to sync.
fn append(chunk: &OpenChunk, id: u64, record: Option<(InodeNo, &Record)>, sync: bool) -> Action {
    let mut request = v1::AppendRequest {
        id,
        version: PROTOCOL_VERSION,
        chunk: chunk.access.chunk,
        epoch: chunk.access.epoch,
        offset: chunk.end,
        sync,
        forward: chunk.access.replicas.iter().skip(1).map(|replica| replica.address.clone()).collect(),
        node: chunk.access.replicas.first().map_or(0, |replica| replica.node),
        forward_nodes: chunk.access.replicas.iter().skip(1).map(|replica| replica.node).collect(),
        token: chunk.access.token.clone(),
        capacity: chunk.access.capacity,
        class: chunk.access.class,
        is_strict: chunk.policy.is_strict,
        ..v1::AppendRequest::default()
    };

    if let Some((ino, record)) = record {
        request.offset = record.chunk_offset;
        request.ino = ino.get();
        request.file_offset = record.offset;
        request.payload = record.bytes.clone();
    }

    let address = chunk.access.replicas.first().map(|replica| replica.address.clone()).unwrap_or_default();
    let encryption =
        chunk.access.key.clone().map(|key| Encryption { key, pieces: vec![request.payload.len()] });
    Action::Append { address, request, encryption }
}
