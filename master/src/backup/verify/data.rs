//! Looks for a backup's file data: one replica of each chunk, enough fragments, or all of its objects.

use crate::backup::automatic::store::{AT_ONCE, Store};
use crate::backup::inventory::{Inventory, Needed};
use crate::backup::restore_check;
use crate::chunks::manager::ChunkManager;
use crate::chunks::tiers;
use crate::leader::context::MasterContext;
use crate::state;
use dfs_bucket::chunk_objects::ChunkObjects;
use dfs_proto::v1::backup_store_request::Op;
use dfs_proto::v1::{ChunkLengths, ChunkState, ErrorCode, TiersRow, VerifyBackupReply};
use dfs_proto::{ChunkId, FsError, FsResult};
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};

/// Chunks in one request.
const PAGE: usize = 512;
/// The most chunks, and the most daemons, that are named.
const PROBLEMS_MAX: usize = 100;

#[derive(Default)]
pub struct Findings {
    /// With the chunks and the problems filled in.
    pub reply: VerifyBackupReply,
    pub missing: BTreeSet<u64>,
}

/// Counts a chunk.
fn record(Findings { reply, missing }: &mut Findings, chunk: u64, problem: Option<String>) {
    missing.extend(problem.is_some().then_some(chunk));
    reply.chunks += 1;
    reply.missing_chunks += u64::from(problem.is_some());
    if reply.problems.len() < PROBLEMS_MAX {
        reply.problems.extend(problem.map(|problem| format!("chunk {}: {problem}", ChunkId(chunk))));
    }
}

pub async fn check(manager: &ChunkManager, inventory: &Inventory) -> FsResult<Findings> {
    let (found, errors) = search_daemons(manager, &inventory.chunks).await;
    let mut findings = judge_local(inventory, &found);
    if findings.reply.missing_chunks > 0 {
        findings.reply.problems.extend(errors.into_values().take(PROBLEMS_MAX));
    }

    let row = state::forms::tiers::read(&*manager.kv())?;
    for page in inventory.tiered.chunks(AT_ONCE) {
        let results = join_all(page.iter().map(|chunk| check_objects(manager, &row, chunk))).await;
        for (chunk, result) in page.iter().zip(results) {
            let problem = result.err().map(|error| format!("an object cannot be read: {}", error.message));
            record(&mut findings, chunk.chunk, problem);
        }
    }
    Ok(findings)
}

fn judge_local(inventory: &Inventory, found: &BTreeSet<u64>) -> Findings {
    let mut findings = Findings::default();
    let mut fragments = BTreeSet::new();
    for (&chunk, form) in &inventory.coded {
        let ids: Vec<u64> = form.fragments(ChunkId(chunk)).map(ChunkId::get).collect();
        let present = ids.iter().filter(|id| found.contains(id)).count();
        let needed = form.data as usize;
        let problem =
            (present < needed).then(|| format!("{present} of {needed} needed fragments were found"));
        record(&mut findings, chunk, problem);
        fragments.extend(ids);
    }

    for Needed { chunk, .. } in inventory.chunks.iter().filter(|one| !fragments.contains(&one.chunk)) {
        record(&mut findings, *chunk, (!found.contains(chunk)).then(|| "no replica was found".to_owned()));
    }
    findings
}

/// Asks the daemons that the backup lists for a chunk, and then the others, because a replica may have moved.
/// Returns the chunks that were found, and the error of each daemon that could not be asked.
async fn search_daemons(manager: &ChunkManager, chunks: &[Needed]) -> (BTreeSet<u64>, BTreeMap<u64, String>) {
    let mut daemons = manager.daemons();
    let mut found = BTreeSet::new();
    let mut errors = BTreeMap::new();

    for is_listed in [true, false] {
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
        daemons.retain(|daemon| !errors.contains_key(&daemon.node));
    }
    (found, errors)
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
                let read = restore_check::find_on(&master.env, &master.key, address, &wanted).await;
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
            let reply = judge_local(&inventory, &ids[..found].iter().copied().collect()).reply;
            assert_eq!((reply.chunks, reply.missing_chunks), (2, missing), "{found}");
        }
    }
}
