//! The read barrier (ReadIndex): one round of heartbeats confirms leadership for all waiting reads.

use super::replica::ReplicaState;
use super::types::Raft;
use super::{Leadership, NotLeader};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout_at};

/// Readers that may wait for one round.
pub const READERS_MAX: usize = 65_536;
/// How long a leader tries to reach a majority before it fails the waiting reads.
const CONFIRM_TIME: Duration = Duration::from_secs(3);
const RETRY: Duration = Duration::from_millis(20);

pub type Reader = oneshot::Sender<Result<(), NotLeader>>;

/// Serves readers until all senders are dropped. Each successful round renews the leader lease.
pub async fn run(
    raft: Raft,
    shared: Arc<ReplicaState>,
    leadership: watch::Receiver<Leadership>,
    readers: mpsc::Receiver<Reader>,
) {
    in_rounds(readers, || async {
        let term = leadership.borrow().term;
        let began = shared.env.clock.boot();
        if shared.leader_lease.is_valid(term, began) {
            return Ok(());
        }
        confirm(raft.clone(), leadership.clone()).await.inspect(|()| shared.leader_lease.renew(term, began))
    })
    .await;
}

/// A read that arrives during a round waits for the next one: a round confirms only reads that arrived before
/// it began.
async fn in_rounds<R>(mut readers: mpsc::Receiver<Reader>, mut round: impl FnMut() -> R)
where
    R: Future<Output = Result<(), NotLeader>>,
{
    let mut waiting = Vec::new();
    while readers.recv_many(&mut waiting, READERS_MAX).await > 0 {
        let result = round().await;
        for reader in waiting.drain(..) {
            drop(reader.send(result.clone()));
        }
    }
}

async fn confirm(raft: Raft, leadership: watch::Receiver<Leadership>) -> Result<(), NotLeader> {
    let deadline = Instant::now() + CONFIRM_TIME;
    loop {
        // A late heartbeat on a busy machine is no reason to fail the reads.
        if let Ok(Ok(_)) = timeout_at(deadline, raft.ensure_linearizable()).await {
            return Ok(());
        }
        let now = leadership.borrow().clone();
        if !now.leading || Instant::now() >= deadline {
            return Err(NotLeader { leader: now.leader.filter(|_| !now.leading), unknown: false });
        }
        sleep(RETRY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::timeout;

    #[tokio::test]
    async fn all_who_wait_share_a_round_that_began_after_they_came() {
        let (asks, readers) = mpsc::channel::<Reader>(READERS_MAX);
        let ask = || {
            let (reader, confirmed) = oneshot::channel();
            asks.try_send(reader).expect("the queue has capacity");
            confirmed
        };

        // A round ends when the test says so.
        let (begins, mut begun) = mpsc::unbounded_channel();
        let round = move || {
            let (end, ended) = oneshot::channel::<Result<(), NotLeader>>();
            begins.send(end).expect("the test looks on");
            async move { ended.await.expect("the test ends it") }
        };
        tokio::spawn(in_rounds(readers, round));

        let first: Vec<_> = (0..1000).map(|_| ask()).collect();
        let end = begun.recv().await.expect("a round");
        let mut late = ask();
        end.send(Ok(())).expect("it is waited for");

        let next = timeout(CONFIRM_TIME, begun.recv()).await.expect("who came late has another one");
        for mut confirmed in first {
            assert_eq!(confirmed.try_recv(), Ok(Ok(())));
        }
        assert!(late.try_recv().is_err(), "the first round does not cover this reader");

        next.expect("a round").send(Ok(())).expect("it is waited for");
        assert_eq!(late.await, Ok(Ok(())));
    }
}
