//! Walks over all chunks, slowly and for ever: counts what `dfs status` shows, and finds chunks that should be sealed or
//! repaired and are not, whatever the reason they were missed.

use super::nodes::Nodes;
use super::term::Term;
use crate::placement::{Candidate, Health};
use crate::repair::Holder;
use crate::state;
use dfs_proto::v1::{ChunkState, chunk_state::Phase};
use dfs_proto::{ChunkId, NodeId, SessionId};
use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

/// Chunks looked at in one go, the pause after it, and the pause after the last chunk.
const PAGE: usize = 512;
const PAUSE: Duration = Duration::from_millis(20);
const REST: Duration = Duration::from_secs(5);

/// What the last whole walk found.
#[derive(Clone, Copy, Default, Debug)]
pub struct Census {
    /// Chunks with bytes that are needed, and that have fewer replicas on daemons that are not dead than they should.
    pub under_replicated: u64,
    /// Those with no replica on a daemon that was there lately, dead or not yet.
    pub unavailable: u64,
    /// Sealed chunks with such bytes that have more replicas than they should.
    pub surplus: u64,
    /// Chunks that are fenced and not sealed yet.
    pub fenced: u64,
    /// Sealed chunks with live bytes that repair has no source for.
    pub lost: u64,
    /// Bytes of all replicas of the chunks that only backups hold.
    pub held_bytes: u64,
}

/// Walks until the term ends.
pub async fn run(term: Arc<Term>) {
    for walk in 0_u64.. {
        let (mut census, mut empty) = (Census::default(), BTreeSet::new());
        let mut after = ChunkId(0);
        loop {
            let page = match state::chunks(&*term.kv(), after, PAGE) {
                Ok(page) => page,
                Err(error) => {
                    super::store_failed("reading the chunks", &error);
                    break;
                }
            };
            let candidates = term.nodes.candidates();
            for chunk in &page {
                let needed = super::space::is_needed(&term, chunk);
                count(&mut census, &term.nodes, chunk, needed);
                // An earlier leader may have had a lower quorum. Later walks would also seal the chunks of files that have one.
                let outdated = walk == 0 && chunk.phase() == Phase::Open && is_below_quorum(&term, chunk);
                if outdated || should_seal(&term, chunk, &candidates) {
                    term.jobs.seal(ChunkId(chunk.chunk), false);
                }
                term.compactions.note(chunk, term.now());
                if chunk.phase() == Phase::Sealed && needed {
                    let has_source = super::repairing::consider_state(&term, chunk, &candidates);
                    if chunk.live > 0 {
                        census.lost += u64::from(!has_source);
                    } else if super::space::is_held(&term, ChunkId(chunk.chunk)) {
                        census.held_bytes += chunk.committed * chunk.nodes.len() as u64;
                    }
                }
                if chunk.phase() == Phase::Sealed && chunk.committed == 0 {
                    empty.insert(ChunkId(chunk.chunk));
                }
            }
            let Some(last) = page.last().filter(|_| page.len() == PAGE) else { break };
            after = ChunkId(last.chunk);
            tokio::time::sleep(PAUSE).await;
        }
        *term.census.lock().unwrap_or_else(PoisonError::into_inner) = census;
        *term.empty.lock().unwrap_or_else(PoisonError::into_inner) = empty;
        term.repairs.tidy(term.now());
        tokio::select! {
            () = tokio::time::sleep(REST) => {}
            () = term.walk.notified() => {}
        }
    }
}

fn count(census: &mut Census, nodes: &Nodes, chunk: &ChunkState, needed: bool) {
    if chunk.phase() == Phase::Fenced {
        census.fenced += 1;
    }
    if !needed {
        return;
    }
    let alive =
        chunk.nodes.iter().filter(|node| super::sealing::is_alive(nodes.health(NodeId(**node)))).count();
    let wanted = usize::try_from(chunk.wanted_replicas).unwrap_or(usize::MAX);
    if alive < wanted {
        census.under_replicated += 1;
    }
    census.surplus += u64::from(chunk.phase() == Phase::Sealed && chunk.nodes.len() > wanted);
    census.unavailable += u64::from(chunk.nodes.iter().all(|node| nodes.is_gone(NodeId(*node))));
}

fn is_below_quorum(term: &Term, chunk: &ChunkState) -> bool {
    chunk.nodes.len() < super::write_quorum::required(term, 0, chunk.wanted_replicas)
}

/// A chunk that is open though nobody can append to it any more, or though it needs another replica: only sealed chunks are repaired.
/// A fenced one that is parked waits for its daemons.
fn should_seal(term: &Term, chunk: &ChunkState, candidates: &[Candidate]) -> bool {
    chunk.phase() == Phase::Open
        && (chunk.committed >= chunk.capacity
            || !term.memory().sessions.contains_key(&SessionId(chunk.session))
            || needs_another(chunk, &term.nodes.holders(chunk), candidates))
}

/// Whether a daemon that has a replica is dead or is to be emptied, or there are fewer replicas than there could be: it was allocated
/// while too few daemons were up or had room.
fn needs_another(chunk: &ChunkState, holders: &[Holder], candidates: &[Candidate]) -> bool {
    let leaves = |holder: &Holder| holder.health == Health::Dead || holder.draining;
    let could = |candidate: &Candidate| {
        let holds = chunk.nodes.contains(&candidate.node.get());
        candidate.is_open() && !holds && candidate.free.get() >= chunk.capacity
    };
    let too_few = chunk.nodes.len() < usize::try_from(chunk.wanted_replicas).unwrap_or(usize::MAX);
    // A spare chunk from a time when fewer daemons were registered must not take writes below today's quorum.
    let below_quorum = chunk.nodes.len() < crate::quorum::default_for(chunk.wanted_replicas) as usize;
    let could_grow = too_few && candidates.iter().any(could);
    // A backup may refer to committed bytes that no file uses any more.
    let has_bytes = chunk.live > 0 || chunk.committed > 0;
    (has_bytes && holders.iter().any(leaves)) || (could_grow && (has_bytes || below_quorum))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::Domain;
    use dfs_proto::ByteLen;
    use dfs_proto::v1::NodeRow;

    #[test]
    fn a_chunk_is_unavailable_before_its_daemons_are_dead() {
        let clock = dfs_env::Env::real().clock;
        let silent = clock.boot().saturating_sub(Duration::from_secs(11));
        let row = NodeRow { node: 1, ..NodeRow::default() };
        let nodes = Nodes::new(clock, vec![row], silent, Duration::from_secs(3600));
        let chunk = ChunkState { nodes: vec![1], live: 7, wanted_replicas: 1, ..Default::default() };
        let mut census = Census::default();
        count(&mut census, &nodes, &chunk, true);
        assert_eq!((census.under_replicated, census.unavailable), (0, 1));
    }

    #[test]
    fn an_open_chunk_is_sealed_once_it_could_have_another_replica() {
        let candidate = |node, free| Candidate {
            node: NodeId(node),
            domain: Domain { host: format!("host{node}"), rack: String::new() },
            free: ByteLen(free),
            total: ByteLen(1 << 30),
            health: Health::Up,
            draining: false,
        };
        let chunk = |nodes: &[u64], live| ChunkState {
            nodes: nodes.to_vec(),
            live,
            capacity: 100,
            wanted_replicas: 3,
            ..Default::default()
        };
        let daemons = [candidate(1, 0), candidate(2, 500), candidate(3, 99), candidate(4, 100)];
        assert!(needs_another(&chunk(&[1, 2], 7), &[], &daemons));
        assert!(!needs_another(&chunk(&[1, 2], 0), &[], &daemons), "nobody has a byte there");
        assert!(needs_another(&chunk(&[1], 0), &[], &daemons), "it is below the write quorum");
        assert!(!needs_another(&chunk(&[2, 4], 7), &[], &daemons), "the others have no room");
        assert!(!needs_another(&chunk(&[1, 2, 3], 7), &[], &daemons), "as many as are wanted");
    }
}
