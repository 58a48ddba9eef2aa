//! Succession: a daemon follows a restored master only if the masters that it has followed no longer serve.
//!
//! The step cannot be undone, because the daemon then rejects every earlier term. The restore has asked those
//! masters too, but may not have reached them, or its backup may not name them.

use crate::control_stream::ControlStream;
use crate::data_dir::cluster_history;
use dfs_proto::error::ErrorCode;
use dfs_proto::history::is_restored_since;
use dfs_proto::{FsError, FsResult, v1};
use futures::future::join_all;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

const ANSWER_TIME: Duration = Duration::from_secs(3);
/// How long the other masters are given to start, and, if one runs, to elect a leader.
const START_TIME: Duration = Duration::from_secs(2);
const ELECTION_TIME: Duration = Duration::from_secs(6);
const ASK_AGAIN: Duration = Duration::from_millis(250);

impl ControlStream {
    /// Checks the welcome of the master at `address`, before anything of it is recorded.
    ///
    /// # Errors
    /// It was restored, and the earlier masters have served since.
    pub async fn check_succession(&self, address: &str, history: &str, term: u64) -> FsResult<()> {
        let followed = self.terms.highest();
        if followed == 0 || history != self.history.identity() || !is_restored_since(followed, term) {
            return Ok(());
        }

        let was_declined = self.history.declined().is_some_and(|declined| !is_restored_since(declined, term));
        if !was_declined {
            if !self.earlier_masters_serve(address, followed).await {
                return Ok(());
            }
            // Otherwise it would get this daemon at their next outage.
            self.history.decline(term).await;
        }

        let text = format!(
            "the master was restored or recovered while this daemon's masters still served: stop it; if they \
             are lost now, restore again, or remove the line `declined` from each {} and restart the daemon",
            cluster_history::FILE
        );
        Err(FsError::new(ErrorCode::ErrorWrongCluster, text))
    }

    async fn earlier_masters_serve(&self, restored: &str, followed: u64) -> bool {
        let mut others = self.master_addresses();
        let began = Instant::now();
        let is_earlier_leader = |frame: &v1::OrderFrame| {
            frame
                .welcome
                .as_ref()
                .is_some_and(|welcome| welcome.term >= followed && !is_restored_since(followed, welcome.term))
        };

        loop {
            others.retain(|address| !address.is_empty() && address != restored);
            others.sort();
            others.dedup();
            let waited = began.elapsed();
            let answers = join_all(others.iter().map(|address| self.greet(address))).await;
            if answers.iter().flatten().any(is_earlier_leader) {
                return true;
            }

            // An empty master names no members.
            let may_elect = |frame: &v1::OrderFrame| frame.refusal.is_some() && !frame.masters.is_empty();
            let patience = if answers.iter().flatten().any(may_elect) { ELECTION_TIME } else { START_TIME };
            if others.is_empty() || waited >= patience {
                return false;
            }

            others.extend(answers.into_iter().flatten().map(|frame| frame.leader));
            sleep(ASK_AGAIN).await;
        }
    }

    /// A master's answer to this daemon's hello.
    async fn greet(&self, address: &str) -> Option<v1::OrderFrame> {
        let (frames, outgoing) = mpsc::channel(1);
        let (_, first) = timeout(ANSWER_TIME, self.open(address, &frames, outgoing)).await.ok()?.ok()?;
        Some(first)
    }
}
