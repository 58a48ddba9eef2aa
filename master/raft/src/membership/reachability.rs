//! Reachability: a leader that nobody can connect to resigns.
//!
//! Heartbeats are short, and use the leader's own connections. So they pass a firewall in front of its port, and a
//! path that loses only long packets, while no client does. The leader therefore asks each voter to call it back on
//! a new connection, with a long message in each direction.
//!
//! It resigns only if the voters that fail are a majority, which can then elect a leader without it. A voter that
//! does not respond counts as content, and clients and chunk daemons play no part.

use crate::codec::{Body, ProbeRow};
use crate::membership::rollback;
use crate::node::Node;
use crate::replica::ReplicaState;
use crate::transport::auth::Auth;
use crate::transport::network::{ConnectionKind, Network, SILENCE, is_refusal};
use crate::voter::candidacy::Bar;
use futures::StreamExt;
use futures::future::{join, join_all, ready};
use futures::stream::FuturesUnordered;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The pause between two rounds that succeed, and after one that fails.
const INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long a call back may take. A loaded leader needs far less, or its heartbeats would be late too.
const CALL_BACK_TIMEOUT: Duration = Duration::from_secs(2);
const _: () = assert!(CALL_BACK_TIMEOUT.as_secs() < SILENCE.as_secs(), "the leader must wait for the result");
/// How many rounds in a row must fail.
const FAILED_ROUNDS: u32 = 5;
/// Longer than a jumbo frame.
const PADDING: usize = 10_000;
/// How long it then stands in no election. With the longest log it would win the next one.
const ABSTENTION: Duration = Duration::from_secs(30);

/// Whether this master cannot reach the member that has asked for a call back, although it reaches another voter.
/// No leader can escape a fault that all masters share, such as a failed name server.
pub async fn call_back_fails(auth: &Auth, shared: &Arc<ReplicaState>, caller: u64) -> bool {
    let (_, members) = shared.applied();
    let members = members.membership();

    // A firewall may let established connections pass. These end with the function.
    let network = Network::new(auth.clone(), shared, INTERVAL);
    let network = &network;
    let fails = |id: u64| async move {
        let Some(member) = members.get_node(&id) else { return false };
        let probe = ProbeRow { padding: vec![0; PADDING].into(), ..ProbeRow::default() };
        let result = network.peer(id, &member.addr).call(Body::Probe(probe), CALL_BACK_TIMEOUT).await;
        result.is_err_and(|error| !is_refusal(&error))
    };

    let others: Vec<u64> = members.voter_ids().filter(|id| ![caller, auth.id].contains(id)).collect();
    let others: FuturesUnordered<_> = others.into_iter().map(fails).collect();
    let reaches_another = others.any(|has_failed| ready(!has_failed));
    let (has_failed, reaches_another) = join(fails(caller), reaches_another).await;
    has_failed && reaches_another
}

impl Node {
    /// Run this for as long as this master leads.
    pub async fn resign_if_unreachable(self: &Arc<Self>) -> Infallible {
        let mut failed_rounds = 0;
        loop {
            sleep(if failed_rounds == 0 { INTERVAL } else { RETRY_INTERVAL }).await;
            failed_rounds = if self.is_unreachable().await { failed_rounds + 1 } else { 0 };

            if failed_rounds == FAILED_ROUNDS {
                failed_rounds = 0;
                // The caller is cancelled when the term ends.
                tokio::spawn(Arc::clone(self).resign());
            }
        }
    }

    async fn is_unreachable(&self) -> bool {
        let members = self.status().members;
        let voters = || members.iter().filter(|member| member.voter);
        let calls = voters().filter(|voter| voter.id != self.id).map(|voter| async {
            let probe = Body::Probe(ProbeRow { wants_call_back: true, ..ProbeRow::default() });
            let peer = self.network.peer(voter.id, &voter.address);
            let reply = peer.call_on(ConnectionKind::CallBack, probe, SILENCE).await;
            matches!(reply, Ok(Body::Probed(row)) if row.cannot_reach && !row.joining && !row.short)
        });

        let failed = join_all(calls).await.into_iter().filter(|has_failed| *has_failed).count();
        failed > voters().count() / 2
    }

    async fn resign(self: Arc<Self>) {
        tracing::error!(
            address = self.address,
            "the other masters cannot connect to this leader, so it resigns: check its firewall and its MTU"
        );
        let elections = Arc::clone(&self.shared.elections);
        elections.bar(Bar::Unreachable);

        // No follower can catch up if long packets are lost on their way out.
        if let Err(reason) = self.hand_over(false).await {
            tracing::warn!(%reason, "cannot transfer leadership; stepping down");
            if let Err(error) = rollback::step_down(&self.raft, self.id).await {
                tracing::warn!(%error, "cannot step down");
            }
        }

        drop(self);
        sleep(ABSTENTION).await;
        elections.lift(Bar::Unreachable);
    }
}
