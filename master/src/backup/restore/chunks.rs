//! Restore verification: checks that the chunk daemons still have the chunks that the backup refers to.
//!
//! No master runs at that time, so this asks the daemons directly. It reads the last committed byte of each
//! chunk: first from the daemons that the backup lists for it, then from the others, since a replica may have
//! moved.

use crate::backup::inventory::{Inventory, Needed, Pages};
use crate::backup::source::Source;
use dfs_env::Env;
use dfs_proto::limits::MESSAGE_MAX;
use dfs_proto::token::{ClusterKey, Rights};
use dfs_proto::v1::chunk_client::ChunkClient;
use dfs_proto::v1::{ErrorCode, NodeRow, ReadRequest};
use dfs_proto::{ChunkId, PROTOCOL_VERSION, SessionId};
use dfs_transport::rpc::{Tuning, connect};
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;

/// After asking for this long, the check begins no further page, because the cluster is down meanwhile. A page
/// may take as long.
const CHECK_TIME: Duration = Duration::from_secs(60);
/// How long a daemon may be silent.
const SILENCE: Duration = Duration::from_secs(5);
/// Reads in flight to one daemon.
const WINDOW: usize = 64;
const TOKEN_LIFETIME_MS: u64 = 600_000;

struct Check<'a> {
    env: &'a Env,
    key: &'a ClusterKey,
    found: Mutex<BTreeSet<u64>>,
}

/// The result so far. A coded chunk counts once.
#[derive(Default)]
struct Tally {
    chunks: usize,
    not_found: usize,
    tiered: usize,
    unchecked: usize,
    silent_daemons: usize,
    spent: Duration,
}

/// The result of the check.
pub struct Verdict {
    /// Some chunks were not found, whether or not their daemons have answered.
    pub is_incomplete: bool,
    pub text: String,
}

/// Checks a backup's chunks.
pub async fn run(
    env: &Env,
    key: &ClusterKey,
    source: Source,
    mut daemons: Vec<NodeRow>,
) -> io::Result<Verdict> {
    let mut tally = Tally::default();
    let mut pages = Pages::open(env, source).await?;
    while let Some((page, rest)) = pages.read(env).await? {
        tally.add(env, key, &page, &mut daemons).await;
        pages = rest;
    }

    Ok(Verdict { is_incomplete: tally.not_found > 0, text: tally.describe() })
}

impl Tally {
    async fn add(&mut self, env: &Env, key: &ClusterKey, page: &Inventory, daemons: &mut Vec<NodeRow>) {
        let fragments: usize = page.coded.values().map(|form| form.width()).sum();
        let chunks = (page.chunks.len() + page.coded.len()).saturating_sub(fragments);
        self.tiered += page.tiered.len();
        if self.spent >= CHECK_TIME {
            self.unchecked += chunks;
            return;
        }

        let began = Instant::now();
        let asked = daemons.len();
        let mut found = search(env, key, &page.chunks, daemons).await;
        self.spent += began.elapsed();
        self.silent_daemons += asked - daemons.len();

        for (chunk, form) in &page.coded {
            let fragments = form.fragments(ChunkId(*chunk)).filter(|id| found.remove(&id.get())).count();
            found.extend((fragments >= form.data as usize).then_some(*chunk));
        }
        self.chunks += chunks;
        self.not_found += chunks.saturating_sub(found.len());
    }

    fn describe(&self) -> String {
        let Self { chunks, not_found, unchecked, .. } = *self;
        let checked = summary(chunks, not_found, self.silent_daemons);
        let rest = format!("{unchecked} more were not checked for lack of time: run `dfs fsck`");
        let local = match (unchecked, not_found) {
            (0, _) => checked,
            (_, 0) => format!("the first {chunks} chunks with file data are on the chunk daemons; {rest}"),
            _ => format!("{checked}; {rest}"),
        };

        match (self.tiered, chunks) {
            (0, _) => local,
            (tiered, 0) => {
                format!("all {tiered} chunks with file data are tiered; `dfs fsck` checks their objects")
            }
            (tiered, _) => format!("{tiered} chunks are tiered; of the others, {local}"),
        }
    }
}

/// The chunks that a daemon has. It removes the daemons that do not answer.
async fn search(env: &Env, key: &ClusterKey, chunks: &[Needed], daemons: &mut Vec<NodeRow>) -> BTreeSet<u64> {
    let deadline = Instant::now() + CHECK_TIME;
    let check = Check { env, key, found: Mutex::default() };
    for listed in [true, false] {
        let unfound: Vec<&Needed> =
            chunks.iter().filter(|needed| !check.found.lock().contains(&needed.chunk)).collect();
        let answered = join_all(daemons.iter().map(|daemon| {
            let wanted = unfound.iter().copied().filter(|chunk| chunk.nodes.contains(&daemon.node) == listed);
            timeout_at(deadline, check.ask(&daemon.address, wanted.collect()))
        }));
        let mut answered = answered.await.into_iter();
        daemons.retain(|_| answered.next() == Some(Ok(Some(()))));
    }
    check.found.into_inner()
}

/// Those of the chunks that one daemon can read. None: it did not respond for all of them.
pub async fn find_on(env: &Env, key: &ClusterKey, address: &str, chunks: &[&Needed]) -> Option<Vec<u64>> {
    let check = Check { env, key, found: Mutex::default() };
    check.ask(address, chunks.to_vec()).await?;
    Some(check.found.into_inner().into_iter().collect())
}

impl Check<'_> {
    /// Asks one daemon for the chunks that are not found yet. None: it did not respond for all of them.
    async fn ask(&self, address: &str, mut chunks: Vec<&Needed>) -> Option<()> {
        if chunks.is_empty() {
            return Some(());
        }

        let channel = timeout(SILENCE, connect(self.env, address, Tuning::default())).await.ok()?.ok()?;
        let mut client = ChunkClient::new(channel).max_decoding_message_size(MESSAGE_MAX);
        let (requests, outgoing) = mpsc::channel(WINDOW);
        let mut replies =
            timeout(SILENCE, client.read(ReceiverStream::new(outgoing))).await.ok()?.ok()?.into_inner();
        let mut in_flight = 0;

        loop {
            while in_flight < WINDOW
                && let Some(needed) = chunks.pop()
            {
                let is_found_elsewhere = self.found.lock().contains(&needed.chunk);
                if !is_found_elsewhere {
                    requests.send(self.last_byte(needed)).await.ok()?;
                    in_flight += 1;
                }
            }
            if in_flight == 0 {
                return Some(());
            }

            let reply = timeout(SILENCE, replies.message()).await.ok()?.ok()??;
            in_flight -= 1;
            match reply.failure.map(|failure| failure.code()) {
                None if !reply.data.is_empty() => drop(self.found.lock().insert(reply.id)),
                // The daemon refuses this program; that says nothing about the chunk.
                Some(ErrorCode::ErrorBadToken | ErrorCode::ErrorVersion) => return None,
                _ => {}
            }
        }
    }

    fn last_byte(&self, needed: &Needed) -> ReadRequest {
        let expiry_ms = self.env.clock.system_ms() + TOKEN_LIFETIME_MS;
        ReadRequest {
            id: needed.chunk,
            version: PROTOCOL_VERSION,
            chunk: needed.chunk,
            offset: needed.length.saturating_sub(1),
            length: 1,
            token: self.key.issue(SessionId(0), ChunkId(needed.chunk), Rights::READ, expiry_ms).into(),
            files: false,
            ..Default::default()
        }
    }
}

fn summary(chunks: usize, not_found: usize, silent: usize) -> String {
    match (not_found, silent) {
        (0, _) => format!("all {chunks} chunks with file data are on the chunk daemons"),
        (_, 0) => format!(
            "DATA IS MISSING: {not_found} of {chunks} chunks with file data are on none of the chunk \
             daemons that the backup knows; `dfs fsck` names the files"
        ),
        _ => format!(
            "DATA MAY BE MISSING: {not_found} of {chunks} chunks with file data were not found, \
             and {silent} chunk daemons did not answer in time; run `dfs fsck` when they are up"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_daemon_that_does_not_answer_is_not_taken_for_missing_data() {
        let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let daemon = NodeRow { node: 1, address: closed.to_string(), ..NodeRow::default() };
        let inventory = Inventory {
            chunks: vec![Needed { chunk: 7, length: 9, nodes: vec![1] }],
            ..Inventory::default()
        };
        let key = ClusterKey::new(&[7; 32]).unwrap();
        let mut tally = Tally::default();
        tally.add(&Env::real(), &key, &inventory, &mut vec![daemon]).await;
        tally.spent = CHECK_TIME;
        tally.add(&Env::real(), &key, &inventory, &mut Vec::new()).await;

        let line = tally.describe();
        assert!(line.contains("1 more were not checked"), "{line}");
        assert!(line.starts_with("DATA MAY BE MISSING: 1 of 1 chunks"), "{line}");
    }
}
