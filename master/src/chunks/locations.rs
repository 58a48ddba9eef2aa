//! Chunk locations: adds to a response what the replicated state lacks: daemon addresses, access tokens, data
//! keys and free space.

use super::manager::ChunkManager;
use super::placement::Health;
use super::{replicas, stripe};
use bytes::Bytes;
use dfs_env::LogRateLimit;
use dfs_proto::access::placed_token;
use dfs_proto::access::scoped_token::{Grant, WHOLE};
use dfs_proto::limits::TOKEN_TTL_MS;
use dfs_proto::storage::locator;
use dfs_proto::token::Rights;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, ChunkAccess, FsStats};
use dfs_proto::{ChunkId, SessionId};
use std::collections::BTreeMap;
use std::ops::Range;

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

/// The session that tokens are issued to.
#[derive(Clone, Copy)]
pub struct Holder {
    pub session: SessionId,
    /// 0: it has no credential.
    pub identity: u64,
    /// It may read only the bytes of its open files, and not their neighbours in a chunk.
    pub is_restricted: bool,
}

/// The bytes of each chunk that these slices occupy, with adjacent ranges merged.
fn ranges_of(slices: &[v1::Slice]) -> BTreeMap<u64, Vec<Range<u64>>> {
    let mut all: Vec<_> = slices.iter().map(|slice| (slice.chunk, slice.stored_range())).collect();
    all.sort_unstable_by_key(|(_, range)| range.start);
    let mut merged: BTreeMap<u64, Vec<Range<u64>>> = BTreeMap::new();
    for (chunk, range) in all {
        let ranges = merged.entry(chunk).or_default();
        match ranges.last_mut() {
            Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
            _ => ranges.push(range),
        }
    }
    merged
}

impl ChunkManager {
    /// The nonce of a new chunk, by which disk caches tell it from an earlier one with its id.
    pub fn new_nonce(&self) -> u64 {
        self.leader.master.env.random().max(1)
    }

    /// Adds the fields that the state machine leaves empty.
    pub fn complete(&self, holder: Holder, answer: &mut v1::Answer, appends: Appends) {
        match &mut answer.body {
            Some(Body::Chunks(chunks)) => self.complete_all(holder, &mut chunks.chunks, &[], appends),
            Some(Body::Layout(layout)) => {
                self.complete_all(holder, &mut layout.chunks, &layout.slices, Appends::None);
            }
            Some(Body::Opened(opened)) => {
                for layout in opened.layout.iter_mut().chain(&mut opened.beside) {
                    self.complete_all(holder, &mut layout.chunks, &layout.slices, Appends::None);
                }
            }
            Some(Body::StatFs(stats)) => self.complete_stats(stats),
            _ => {}
        }
    }

    /// Adds addresses and tokens. `slices`: what a restricted holder may read.
    pub fn complete_all(
        &self,
        holder: Holder,
        chunks: &mut [ChunkAccess],
        slices: &[v1::Slice],
        appends: Appends,
    ) {
        let master = &self.leader.master;
        let expiry_ms = master.clock.token_time_ms().saturating_add(TOKEN_TTL_MS);
        let append = appends == Appends::All;
        let token_key = master.token_key();
        let rights = if append { Rights::READ.and(Rights::APPEND) } else { Rights::READ };

        // A chunk that the session appends to has only its own data.
        let ranges = (holder.is_restricted && !append).then(|| ranges_of(slices));
        for access in chunks {
            let chunk = ChunkId(access.chunk);
            let sign = |key, range| {
                Bytes::from(Grant { rights, chunk, expiry_ms, identity: holder.identity, range }.sign(key))
            };
            match (&token_key, &ranges) {
                (Some(key), Some(ranges)) => {
                    let token = |range: &Range<u64>| v1::RangeToken {
                        start: range.start,
                        end: range.end,
                        token: sign(key, range.clone()),
                    };
                    access.ranges = ranges.get(&access.chunk).into_iter().flatten().map(token).collect();
                }
                (Some(key), None) => access.token = sign(key, WHOLE),
                (None, None) => {
                    access.token = master.key.issue(holder.session, chunk, rights, expiry_ms).into();
                }
                // A token of version 1 cannot be restricted.
                (None, Some(_)) => {}
            }

            if append {
                Self::bind_token(access);
            }
            if let Some(key) = &mut access.key {
                self.complete_key(key, append);
            }
            if access.form.is_some() {
                self.complete_form(access);
                continue;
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

    /// Lists a new chunk's daemons in its token.
    fn bind_token(access: &mut ChunkAccess) {
        let nodes: Vec<u64> = access.replicas.iter().map(|replica| replica.node).collect();
        access.token = placed_token::wrap(std::mem::take(&mut access.token), &nodes);
    }

    /// Lists the daemons that serve a chunk with a form, and adds its locator to the tokens.
    fn complete_form(&self, access: &mut ChunkAccess) {
        // If it has just been dropped, the client's read fails, and the client fetches the layout again.
        let (nodes, signed) = replicas::read(self, ChunkId(access.chunk))
            .map(|chunk| stripe::route(self, &chunk))
            .unwrap_or_default();
        access.replicas = nodes
            .into_iter()
            .map(|node| v1::Replica { node: node.get(), ..v1::Replica::default() })
            .collect();

        for replica in &mut access.replicas {
            self.nodes.locate(replica);
        }
        for token in access
            .ranges
            .iter_mut()
            .map(|range| &mut range.token)
            .chain([&mut access.token])
            .filter(|token| !token.is_empty())
        {
            *token = locator::wrap(std::mem::take(token), &signed);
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
        // What only automatic backups hold counts as free.
        let mut space = self.nodes.space();
        let reclaimable = self.space.reclaimable().bytes.min(space.chunks);
        space.chunks -= reclaimable;

        let replicas = u64::from(self.leader.replicas.max(1));
        let total = super::space::rooms::capacity_bytes(self);
        let free = super::space::available_bytes(self, stats.trash_bytes);
        stats.total_bytes = total.max(stats.live_bytes).max(LEAST_TOTAL);
        stats.free_bytes = free.min(stats.total_bytes);
        stats.used_bytes = stats.total_bytes - stats.free_bytes;

        // Coded and tiered data does not take `replicas` times its size.
        let summary = self.scanner.summary();
        let others = summary.forms.iter().filter(|usage| !usage.form.unwrap_or_default().has_replicas());
        let (logical, local) = others.fold((0_u64, 0), |(logical, local), usage| {
            (logical + usage.logical_bytes, local + usage.local_bytes)
        });
        stats.saved_bytes = logical.saturating_sub(local / replicas).min(stats.live_bytes);
        stats.given_up_bytes = (space.chunks / replicas).saturating_sub(stats.live_bytes - stats.saved_bytes);
    }
}
