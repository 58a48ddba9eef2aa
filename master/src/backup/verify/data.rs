//! Looks for a backup's file data: one replica of each chunk, enough fragments, or all of its objects.

use crate::backup::automatic::store::{AT_ONCE, Store};
use crate::backup::inventory::{Inventory, Needed, Pages};
use crate::backup::restore;
use crate::backup::source::Source;
use crate::backup::state::Backups;
use crate::chunks::manager::ChunkManager;
use crate::chunks::tiers;
use crate::leader::context::MasterContext;
use crate::state;
use dfs_bucket::chunk_objects::ChunkObjects;
use dfs_proto::v1::backup_store_request::Op;
use dfs_proto::v1::{ChunkLengths, ChunkState, ErrorCode, NodeStatus, TiersRow, VerifyBackupReply};
use dfs_proto::{ChunkId, FsError, FsResult, NodeId};
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

/// Chunks in one request.
const PAGE: usize = 512;
/// The most chunks, and the most daemons, that are named.
const PROBLEMS_MAX: usize = 100;
/// The most missing chunks, and the most unchecked ones, whose files are looked for.
const MISSING_MAX: usize = 1 << 16;

#[derive(Default)]
pub struct Findings {
    /// With the chunks and the problems filled in.
    pub reply: VerifyBackupReply,
    pub missing: BTreeSet<u64>,
    pub unchecked: BTreeSet<u64>,
}

/// The result of the search for a chunk, with the problem.
enum Search {
    Found,
    Missing(String),
    /// A daemon or a tier that may have it did not answer.
    Unchecked(String),
}

/// Counts a chunk.
fn record(Findings { reply, missing, unchecked }: &mut Findings, chunk: u64, search: Search) {
    reply.chunks += 1;
    let problem = match search {
        Search::Found => return,
        Search::Missing(problem) => {
            if missing.len() < MISSING_MAX {
                missing.insert(chunk);
            }
            problem
        }
        Search::Unchecked(cause) => {
            if unchecked.len() < MISSING_MAX {
                unchecked.insert(chunk);
            }
            reply.unchecked_chunks += 1;
            format!("it could not be checked: {cause}")
        }
    };

    reply.missing_chunks += 1;
    if reply.problems.len() < PROBLEMS_MAX {
        reply.problems.push(format!("chunk {}: {problem}", ChunkId(chunk)));
    }
}

pub async fn check(backups: &Backups, source: Source) -> FsResult<Findings> {
    let manager = &*backups.chunks;
    let env = &backups.leader.master.env;
    let mut findings = Findings::default();
    let mut errors = BTreeMap::new();
    let mut lacks_local = false;

    let mut pages = Pages::open(env, source).await?;
    while let Some((page, rest)) = pages.read(env).await? {
        let VerifyBackupReply { chunks, missing_chunks, .. } = findings.reply;
        let found = search_daemons(manager, &page.chunks, &mut errors).await;
        let lacks_disks = expected_daemons(manager).iter().any(|daemon| daemon.failed_directories > 0);
        judge_local(&mut findings, &page, &found, errors.is_empty() && !lacks_disks);
        lacks_local |= findings.reply.missing_chunks > missing_chunks;
        check_tiered(manager, &mut findings, &page).await?;

        backups.figures.verified_chunks.fetch_add(findings.reply.chunks - chunks, Ordering::Relaxed);
        pages = rest;
    }

    if lacks_local {
        findings.reply.problems.extend(errors.into_values().take(PROBLEMS_MAX));
    }
    Ok(findings)
}

/// The daemons that are not given up.
fn expected_daemons(manager: &ChunkManager) -> Vec<NodeStatus> {
    let mut daemons = manager.daemons();
    daemons.retain(|daemon| !manager.nodes.is_given_up(NodeId(daemon.node)));
    daemons
}

async fn check_tiered(
    manager: &ChunkManager,
    findings: &mut Findings,
    inventory: &Inventory,
) -> FsResult<()> {
    let row = state::forms::tiers::read(&*manager.kv())?;
    for page in inventory.tiered.chunks(AT_ONCE) {
        let results = join_all(page.iter().map(|chunk| check_objects(manager, &row, chunk))).await;
        for (chunk, result) in page.iter().zip(results) {
            let search = match result {
                Ok(()) => Search::Found,
                Err(error) if dfs_bucket::is_damage(&error) => {
                    Search::Missing(format!("an object cannot be read: {}", error.message))
                }
                Err(error) => Search::Unchecked(error.message),
            };
            record(findings, chunk.chunk, search);
        }
    }
    Ok(())
}

/// `is_complete`: every daemon has searched all its disks. Any may have a replica that has moved.
fn judge_local(findings: &mut Findings, inventory: &Inventory, found: &BTreeSet<u64>, is_complete: bool) {
    let judge = |is_found: bool, problem: &str| {
        if is_found {
            Search::Found
        } else if is_complete {
            Search::Missing(problem.to_owned())
        } else {
            Search::Unchecked(format!("{problem} on the available chunk daemons and disks"))
        }
    };

    let mut fragments = BTreeSet::new();
    for (&chunk, form) in &inventory.coded {
        let ids: Vec<u64> = form.fragments(ChunkId(chunk)).map(ChunkId::get).collect();
        let present = ids.iter().filter(|id| found.contains(id)).count();
        let needed = form.data as usize;
        let problem = format!("{present} of {needed} needed fragments were found");
        record(findings, chunk, judge(present >= needed, &problem));
        fragments.extend(ids);
    }

    for Needed { chunk, .. } in inventory.chunks.iter().filter(|one| !fragments.contains(&one.chunk)) {
        record(findings, *chunk, judge(found.contains(chunk), "no replica was found"));
    }
}

/// Asks the daemons that the backup lists for a chunk, and then the others, because a replica may have moved.
/// Returns the chunks that were found. `errors`: of each daemon that has failed, and is not asked again.
async fn search_daemons(
    manager: &ChunkManager,
    chunks: &[Needed],
    errors: &mut BTreeMap<u64, String>,
) -> BTreeSet<u64> {
    let mut daemons = expected_daemons(manager);
    let mut found = BTreeSet::new();

    for is_listed in [true, false] {
        daemons.retain(|daemon| !errors.contains_key(&daemon.node));
        for group in daemons.chunks(AT_ONCE) {
            let left: Vec<&Needed> = chunks.iter().filter(|one| !found.contains(&one.chunk)).collect();
            let searches = group.iter().map(|daemon| {
                let wanted = left.iter().copied().filter(|one| one.nodes.contains(&daemon.node) == is_listed);
                ask(&manager.leader.master, daemon.node, &daemon.address, wanted.collect())
            });

            let results = join_all(searches).await;
            for (daemon, result) in group.iter().zip(results) {
                match result {
                    Ok(chunks) => found.extend(chunks),
                    Err(error) => drop(errors.insert(daemon.node, error.message)),
                }
            }
        }
    }
    found
}

async fn ask(master: &MasterContext, node: u64, address: &str, wanted: Vec<&Needed>) -> FsResult<Vec<u64>> {
    let mut found = Vec::new();
    if wanted.is_empty() {
        return Ok(found);
    }

    let store = Store::connect(&master.env, &master.key, address).await?.of_node(node);
    for page in wanted.chunks(PAGE) {
        let (chunks, lengths) = page.iter().map(|one| (one.chunk, one.length)).unzip();
        match store.execute(None, Op::FindChunks(ChunkLengths { chunks, lengths })).await {
            Err(error) if error.code == ErrorCode::ErrorNotSupported => {
                let read = restore::chunks::find_on(&master.env, &master.key, address, &wanted).await;
                let silent = || format!("chunk daemon {address}: it did not answer for all chunks");
                return read.ok_or_else(|| FsError::new(ErrorCode::ErrorUnavailable, silent()));
            }
            reply => found.extend(reply?.chunks),
        }
    }
    Ok(found)
}

/// Reads the last byte of each object.
async fn check_objects(manager: &ChunkManager, row: &TiersRow, chunk: &ChunkState) -> FsResult<()> {
    let Some(tier) = row.get(chunk.form().tier) else {
        return Err(FsError::new(ErrorCode::ErrorNotFound, "its tier was removed"));
    };
    if !manager.tiers.is_reachable(tier.id) {
        return Err(FsError::new(ErrorCode::ErrorUnavailable, format!("tier {} is unreachable", tier.name)));
    }

    let bucket = tiers::bucket(manager, tier)?;
    let history = manager.leader.history.clone();
    let objects = ChunkObjects { history, owner: chunk.owner, chunk: chunk.chunk, length: chunk.committed };
    for offset in objects.blocks() {
        if objects.ends_object(offset) {
            let end = objects.stored_range(offset).end;
            bucket.get_range(&objects.name(offset), end - 1..end).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::Form;

    #[test]
    fn a_coded_chunk_counts_once_and_needs_as_many_fragments_as_it_has_data() {
        let form = Form { data: 2, parity: 1, ..Form::default() };
        let ids: Vec<u64> = [1].into_iter().chain(form.fragments(ChunkId(10)).map(ChunkId::get)).collect();
        let inventory = Inventory {
            chunks: ids.iter().map(|&chunk| Needed { chunk, length: 1, nodes: Vec::new() }).collect(),
            coded: [(10, form)].into(),
            ..Inventory::default()
        };

        for (found, missing) in [(4, 0), (3, 0), (2, 1), (0, 2)] {
            let mut findings = Findings::default();
            judge_local(&mut findings, &inventory, &ids[..found].iter().copied().collect(), true);
            let reply = findings.reply;
            assert_eq!((reply.chunks, reply.missing_chunks), (2, missing), "{found}");
        }
    }
}
