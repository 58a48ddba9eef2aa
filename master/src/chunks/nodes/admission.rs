//! Admission of chunk daemons: a daemon serves one cluster history only (I11), and must support the cluster's
//! feature level.
//!
//! Every check runs before the daemon is registered, so a refusal leaves no trace in the state.
//!
//! | the daemon | admitted |
//! |---|---|
//! | has recorded a history | if it is this one |
//! | has none, and is registered | yes: it adopts this history |
//! | has none, is not registered, and holds chunks from another master | only by a restored cluster |
//! | is new, at the address of a registered one | unless that one holds the last replica of a chunk |
//!
//! The backup of a restored cluster may predate the registration of a daemon.
//!
//! A new daemon takes no appends until a leader has admitted it. Its empty directory may be the mount point
//! of a missing disk, and clients may still be writing to its predecessor at that address. Mounting the disk
//! would hide what they wrote.

use crate::chunks::manager::ChunkManager;
use crate::chunks::stripe::Stripe;
use crate::leader::store_failed;
use crate::state::{self, Kv, restored};
use dfs_proto::v1::{ErrorCode, NodeHello, NodeStatus};
use dfs_proto::{ChunkId, FeatureLevel, FsError, FsResult, NodeId, history};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

/// How many chunks of a daemon that is being replaced are checked for another replica: the daemon waits for
/// its welcome meanwhile.
const CHUNKS_CHECKED: usize = 4096;
/// How many refused daemons the status shows, and for how long after their last attempt. A daemon tries about
/// once a second.
const REFUSALS_MAX: usize = 64;
const REFUSAL_SHOWN: Duration = Duration::from_secs(10);

/// Checks an authenticated hello.
pub fn check(manager: &ChunkManager, hello: &NodeHello, registered: bool) -> FsResult<()> {
    if !hello.history.is_empty() && hello.history != manager.leader.history {
        let text = history::mismatch("chunk daemon", &hello.history, &manager.leader.history);
        let text = format!("{text}; to reuse the daemon in this cluster instead, {}", erase(hello.node));
        return Err(FsError::new(ErrorCode::ErrorWrongCluster, text));
    }

    let cluster = manager.leader.master.cluster()?;
    let supported = FeatureLevel::of(hello.max_level);
    let level = FeatureLevel::of(cluster.format);
    if supported < level {
        let hint = if registered {
            ""
        } else {
            "; it is not registered here, so check the master's data directory too"
        };
        let text = format!(
            "the chunk daemon supports feature level {supported}, the cluster is at level {level}: upgrade \
             its dfs-chunkd{hint}"
        );
        return Err(FsError::new(ErrorCode::ErrorVersion, text));
    }

    if !hello.history.is_empty() && history::is_restored_since(manager.leader.number, hello.term) {
        let text = "the chunk daemon has followed a restored or recovered master: if that one is the right \
                    one, stop these masters; otherwise erase the daemon once `dfs fsck` passes without it, \
                    or, if its chunks are needed, stop all masters and run `dfs-master recover` on \
                    one of these";
        return Err(FsError::new(ErrorCode::ErrorWrongCluster, text));
    }

    if registered || !hello.history.is_empty() {
        return Ok(());
    }

    let restored = restored::was_restored(&cluster);
    if hello.has_served {
        return if restored { Ok(()) } else { Err(unknown_chunks(hello.node)) };
    }

    check_replacement(manager, hello)
}

fn erase(node: u64) -> String {
    format!("stop it and delete its chunks with `dfs-chunkd --erase {node:016x}`")
}

fn unknown_chunks(node: u64) -> FsError {
    let text = format!(
        "the chunk daemon holds chunks, but is not registered with this master: the master may have \
         started on an empty or wrong data directory; start it on the right one, or restore a backup; if \
         the daemon was removed or is to be reused, {}",
        erase(node)
    );
    FsError::new(ErrorCode::ErrorWrongCluster, text)
}

/// A new daemon at the address of a registered one has a new disk, or a disk that is not mounted. In the
/// second case what it stores is hidden when the disk is mounted. It is let in by itself only if the cluster
/// does not depend on the old disk.
fn check_replacement(manager: &ChunkManager, hello: &NodeHello) -> FsResult<()> {
    let kv = manager.kv();
    let failed = |error| store_failed("reading a chunk daemon's replicas", &error);
    for old in state::nodes(&*kv).map_err(failed)? {
        if old.address != hello.address || old.draining {
            continue;
        }

        if let Some(chunk) = last_replica(&*kv, manager, NodeId(old.node)).map_err(failed)? {
            let text = format!(
                "the chunk daemon has an empty data directory, and daemon {old:016x} at the same address \
                 has the only available replica of chunk {chunk}: mount its disk and restart it, or run \
                 `dfs node drain --force {old:016x}` if that disk is lost",
                old = old.node
            );
            return Err(FsError::new(ErrorCode::ErrorNoChunk, text));
        }
    }

    Ok(())
}

/// A chunk with file data that the attached daemons cannot serve without `node`.
fn last_replica(kv: &dyn Kv, manager: &ChunkManager, node: NodeId) -> io::Result<Option<ChunkId>> {
    let elsewhere = |holder: &u64| *holder != node.get() && manager.nodes.is_attached(NodeId(*holder));
    let is_needed = |part| match Stripe::of(manager, &part) {
        Some(stripe) => {
            stripe.chunk.live > 0
                && stripe.chunk.form().tier == 0
                && !stripe.is_readable_from(|holder| elsewhere(&holder.node.get()))
        }
        None => part.live > 0 && !part.nodes.iter().any(elsewhere),
    };

    for id in state::chunks_on(kv, node, ChunkId(0), CHUNKS_CHECKED)? {
        if state::chunk_state(kv, id)?.is_some_and(is_needed) {
            return Ok(Some(id));
        }
    }
    Ok(None)
}

/// Warnings about daemons that have taken the address of another.
pub fn shared_addresses(nodes: &[NodeStatus]) -> Vec<String> {
    let attached = nodes.iter().filter(|node| node.max_level > 0);
    let by_address: BTreeMap<&str, u64> = attached.map(|node| (node.address.as_str(), node.node)).collect();
    let warning = |old: &NodeStatus| {
        let new = by_address.get(old.address.as_str()).filter(|_| old.max_level == 0)?;
        Some(format!(
            "chunk daemon {new:016x} has taken the place of {old:016x} at {} with another data directory: \
             if a disk is not mounted there, mount it and restart the daemon; otherwise run `dfs node \
             remove {old:016x}` after the repair",
            old.address,
            old = old.node
        ))
    };
    nodes.iter().filter_map(warning).collect()
}

/// Recently refused daemons, for `dfs status`: by address, the time since boot and the warning. A leaf lock.
#[derive(Default)]
pub struct Refusals(Mutex<BTreeMap<String, (Duration, String)>>);

impl Refusals {
    fn recent(&self, now: Duration) -> MutexGuard<'_, BTreeMap<String, (Duration, String)>> {
        let mut refusals = self.0.lock();
        refusals.retain(|_, (at, _)| now < *at + REFUSAL_SHOWN);
        refusals
    }

    pub fn add(&self, hello: &NodeHello, error: &FsError, now: Duration) {
        let mut refusals = self.recent(now);
        if refusals.len() < REFUSALS_MAX || refusals.contains_key(&hello.address) {
            let line = format!(
                "chunk daemon {:016x} at {} is refused: {}",
                hello.node, hello.address, error.message
            );
            refusals.insert(hello.address.clone(), (now, line));
        }
    }

    /// A daemon at this address was admitted.
    pub fn clear(&self, address: &str, now: Duration) {
        self.recent(now).remove(address);
    }

    pub fn warnings(&self, now: Duration) -> Vec<String> {
        self.recent(now).values().map(|(_, line)| line.clone()).collect()
    }
}
