//! The `Keys` request: enables encryption at rest, rotates keys, and reports the data under each key.

use crate::encryption::Fingerprint;
use crate::leader::{keyring, redirect_to_leader};
use crate::state;
use crate::subsystems::Subsystems;
use dfs_proto::ChunkId;
use dfs_proto::v1::keys_request::Action;
use dfs_proto::v1::{KeyUsage, KeyringRow, KeysReply};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

/// Chunks read at once.
const PAGE: usize = 1024;
/// How long a change waits for the open chunks of earlier keys to be sealed, and how often it looks.
const SEAL_TIMEOUT: Duration = Duration::from_secs(5);
const SEAL_POLL: Duration = Duration::from_millis(20);

/// Executes an authorised request; see admin.proto.
pub async fn run(term: &Subsystems, action: i32) -> Result<KeysReply, Status> {
    let action = Action::try_from(action).map_err(|_| {
        Status::invalid_argument("this master does not support the command: upgrade dfs-master")
    })?;
    let master = &term.leader.master;
    master.confirm().await.map_err(|_| redirect_to_leader())?;

    let changed = action != Action::List && change(term, action).await?;
    if action != Action::List {
        term.access.spread_revocations("the new keys are in use, but a restore could undo that").await?;
    }

    let row = read_keyring(term)?;
    let current = state::keyring::current(&row);
    let mut usage = usage(term).await?;
    for key in &row.keys {
        usage.entry(key.id).or_default().created = key.created;
    }

    Ok(KeysReply {
        current,
        keys: usage.into_iter().map(|(id, usage)| KeyUsage { id, ..usage }).collect(),
        wrapping_key: if current == 0 { String::new() } else { Fingerprint(row.wrapping_key).to_string() },
        wrapping_key_source: master.keys.config.source.to_string(),
        changed,
    })
}

fn read_keyring(term: &Subsystems) -> io::Result<KeyringRow> {
    state::keyring::read(&*term.leader.kv()).map(Option::unwrap_or_default)
}

/// Commits a new keyring. False: there is nothing to change.
async fn change(term: &Subsystems, action: Action) -> Result<bool, Status> {
    let master = &term.leader.master;
    // A change must follow those that a restore has undone, or it would count as the older.
    term.access.correct_keyring().await?;

    // No master may be added between the check of the masters and the change.
    let _changing = term.leader.upgrades.changing.lock().await;
    let mut row = read_keyring(term)?;
    let current = state::keyring::current(&row);
    match (action, current) {
        (Action::Enable, 0) => {}
        (Action::Enable, _) => return Ok(false),
        (_, 0) => {
            return Err(Status::failed_precondition("the cluster is not encrypted: run `dfs keys enable`"));
        }
        _ => {}
    }

    let wrapping = keyring::newest_wrapping_key(master).await?;
    if wrapping.fingerprint().0 != row.wrapping_key {
        keyring::check_masters(master, wrapping.fingerprint()).await?;
    } else if action == Action::Rewrap {
        return Ok(false);
    }

    if row.keys.len() > 1 {
        let used = usage(term).await?;
        row.keys.retain(|key| key.id == current || used.contains_key(&key.id));
    }

    let added = if action == Action::Rewrap { None } else { Some(current + 1) };
    let op = keyring::successor(master, row, &wrapping, added)?;
    master.system(op).await?;
    tracing::info!(?action, wrapping_key = %wrapping.fingerprint(), "the encryption keys were changed");

    term.tier_upkeep.note_new_keys();
    seal_outdated(term).await?;
    term.chunks.scanner.request_scan();
    Ok(true)
}

/// Seals the open chunks of earlier keys, so that the daemons refuse further data under those keys. The chunk
/// scanner continues after a time-out or a failover.
async fn seal_outdated(term: &Subsystems) -> io::Result<()> {
    let kv = term.leader.kv();
    let deadline = Instant::now() + SEAL_TIMEOUT;
    let current = term.chunks.current_key();
    loop {
        let mut waits = false;
        for (_, id) in state::unsealed_chunks(&*kv)? {
            let outdated = state::chunk_state(&*kv, id)?.is_some_and(|chunk| chunk.data_key < current);
            if outdated && !term.chunks.tasks.is_parked(id) {
                term.chunks.tasks.seal(id, false);
                waits = true;
            }
        }

        if !waits || Instant::now() >= deadline {
            return Ok(());
        }
        tokio::time::sleep(SEAL_POLL).await;
    }
}

/// The chunks and bytes of each key that has any chunk.
async fn usage(term: &Subsystems) -> io::Result<BTreeMap<u32, KeyUsage>> {
    let kv = term.leader.kv();
    let mut after = ChunkId(0);
    let mut usage = BTreeMap::<u32, KeyUsage>::new();
    loop {
        let page = state::chunks(&*kv, after, PAGE)?;
        for chunk in page.iter().filter(|chunk| !chunk.is_fragment()) {
            let key = usage.entry(chunk.data_key).or_default();
            key.chunks += u64::from(chunk.committed > 0);
            key.live_bytes += chunk.live;
            key.stored_bytes += chunk.committed;
        }
        let Some(last) = page.last() else { return Ok(usage) };
        after = ChunkId(last.chunk);
        tokio::task::yield_now().await;
    }
}
