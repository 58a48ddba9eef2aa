//! Relocation: lets a master change its address, and keeps a running copy of a master out of its place.
//!
//! Two processes with one id could vote twice in a term, or both lead in it. So each message names its
//! process by a random number, and a master calls back before it acts on the first request of a process:
//!
//! ```text
//!   at the member's address answers   the sender is
//!   that process                      the member
//!   another process with that id      a copy: it is told so, and takes no part until it is restarted
//!   nobody                            refused, until a leader has put its address into the membership
//! ```
//!
//! A follower does not accept a new address by itself. It may merely be cut off from the original, and would
//! form a second majority with the copy. If a majority has moved there is no leader, and the operator gives
//! the addresses as `peers`.
//!
//! Because of the calls back, each master must be able to connect to every other. A clone of a running
//! machine's memory has the original's process number, and is not told from it.

use crate::codec::{Body, Envelope, ProbeRow, SenderRow};
use crate::replica::ReplicaState;
use crate::transport::address_book::{IS_COPY, Move};
use crate::transport::auth::{Auth, reply_body};
use crate::transport::log_position;
use crate::transport::network::Network;
use crate::types::Raft;
use crate::voter::candidacy::Bar;
use dfs_env::Env;
use dfs_proto::v1::raft_client::RaftClient;
use dfs_transport::rpc::{self, Tuning};
use futures::future::{join_all, join3};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const CALL_BACK_TIME: Duration = Duration::from_secs(3);
/// The receiver of an announcement may call back twice.
const ANNOUNCE_TIME: Duration = CALL_BACK_TIME.saturating_mul(3);
const ANNOUNCE_EVERY: Duration = Duration::from_secs(1);
/// After so many announcements a master logs why its address is not accepted.
const WARN_AFTER: u64 = 15;
/// How long a master that has moved gives the others to start at the addresses in its `peers`.
const PEERS_START_TIME: Duration = Duration::from_secs(5);
/// The recipient of a probe that any master answers, without calling back.
const ANYBODY: u64 = 0;

/// Why a sender is not taken for the member whose id it has.
#[derive(Debug, thiserror::Error)]
pub enum Unrecognised {
    #[error("{IS_COPY}")]
    Copy,
    #[error("master {id} is expected at {address}, where it does not answer")]
    Elsewhere { id: u64, address: String },
}

/// Probes on a new connection: an existing one may lead to a process that is gone.
async fn probe(env: &Env, auth: &Auth, to: u64, address: &str, bound: Duration) -> Option<Envelope> {
    let call = async {
        let channel = rpc::connect_master(env, address, Tuning::default()).await.ok()?;
        let request = auth.seal(to, 0, Body::Probe(ProbeRow::default()));
        auth.open(RaftClient::new(channel).vote(request).await.ok()?.into_inner()).ok()
    };
    timeout(bound, Box::pin(call)).await.ok()?
}

/// The process that answers as master `id` at an address; the default if its release does not tell.
async fn process_at(env: &Env, auth: &Auth, id: u64, address: &str) -> Option<SenderRow> {
    let reply = probe(env, auth, ANYBODY, address, CALL_BACK_TIME).await?;
    (reply.from == id).then(|| reply.sender.unwrap_or_default())
}

/// The number of that process.
async fn identify(env: &Env, auth: &Auth, id: u64, address: &str) -> Option<u64> {
    process_at(env, auth, id, address).await.map(|process| process.instance)
}

/// Checks that a request comes from the member whose id it has.
pub async fn check_sender(env: &Env, auth: &Auth, request: &Envelope) -> Result<(), Unrecognised> {
    let book = &auth.addresses;
    let id = request.from;
    let is_query = matches!(&request.body, Some(Body::Vote(row)) if log_position::is_query(row));
    let Some(sender) = request.sender.as_ref().filter(|_| request.to != ANYBODY && !is_query) else {
        return Ok(());
    };
    if sender.is_copy {
        let at = &sender.address;
        book.report_conflict(id, format!("a copy of master {id} is running and advertises {at}: stop it"));
        return Err(Unrecognised::Copy);
    }

    let Some(listed) = book.unrecognised(id, sender) else { return Ok(()) };
    let address = book.address(id, &listed);
    let found = identify(env, auth, id, &address).await;
    if found == Some(sender.instance) {
        book.recognise(id, sender.clone());
        return Ok(());
    }

    // The membership and the settings may disagree, and either may be the outdated one.
    let is_configured = book.configured().get(&id) == Some(&sender.address);
    let may_replace_silent = || found.is_none() && (is_configured || book.claim(id, sender));
    let may_redirect = sender.address != address && (sender.address == listed || may_replace_silent());
    if may_redirect && identify(env, auth, id, &sender.address).await == Some(sender.instance) {
        tracing::info!(master = id, from = address, to = sender.address, "a master has a new address");
        book.redirect(id, sender.clone());
        return Ok(());
    }
    Err(if found.is_some() { Unrecognised::Copy } else { Unrecognised::Elsewhere { id, address } })
}

/// A member that is silent at its listed address and answers at another, for the leader to record.
pub async fn confirmed_move(env: &Env, auth: &Auth) -> Option<(u64, String)> {
    let Move { id, listed, process } = auth.addresses.next_move()?;
    let is_alone = auth.addresses.listed().len() == 1;
    let has_left = is_alone || identify(env, auth, id, &listed).await.is_none();
    if has_left
        && (id == auth.id || identify(env, auth, id, &process.address).await == Some(process.instance))
    {
        return Some((id, process.address));
    }

    auth.addresses.postpone_move(id);
    None
}

/// The task that keeps the address book current, and makes this process known to the other masters.
pub struct Announcer {
    pub raft: Raft,
    pub auth: Auth,
    pub network: Network,
    pub shared: Arc<ReplicaState>,
}

impl Announcer {
    pub async fn run(self) {
        join3(self.follow_membership(), self.announce_while_needed(), self.bypass_stale_peers()).await;
    }

    async fn follow_membership(&self) {
        let mut metrics = self.raft.server_metrics();
        loop {
            let membership = Arc::clone(&metrics.borrow_and_update().membership_config);
            // Raft reports an empty one until it has started.
            if membership.log_id().is_some() {
                self.auth.addresses.follow(&membership);
            }
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    /// Falls back to the membership for masters that have moved since this one's `peers` were written.
    async fn bypass_stale_peers(&self) {
        let env = &self.shared.env;
        let book = &self.auth.addresses;
        if book.own().listed_by.is_none() {
            sleep(PEERS_START_TIME).await;
        }

        loop {
            for (id, listed) in book.overridden_in_vain() {
                if let Some(process) = process_at(env, &self.auth, id, &book.address(id, &listed)).await {
                    book.recognise(id, process);
                } else if let Some(process) = process_at(env, &self.auth, id, &listed).await
                    && process.address == listed
                {
                    book.redirect(id, process);
                }
            }
            sleep(ANNOUNCE_EVERY).await;
        }
    }

    /// The first announcement spares the others a call back during an election. A copy goes on, so that the
    /// status shows it.
    async fn announce_while_needed(&self) {
        let mut rounds = 0;
        // Another name of this master's address.
        let mut alias = None;
        let mut is_accepted = false;
        loop {
            let own = self.auth.addresses.own();
            let mut others = self.auth.addresses.listed();
            let listed = others.remove(&self.auth.id).filter(|_| !others.is_empty());
            let is_unlisted = listed.as_ref().is_some_and(|listed| *listed != own.address) && listed != alias;

            // One round after the acceptance, by when a leader has made contact.
            if is_unlisted && !is_accepted {
                self.shared.elections.bar(Bar::Moving);
            } else {
                self.shared.elections.lift(Bar::Moving);
            }

            if let Some(listed) = listed {
                if rounds == 0 || is_unlisted || own.is_copy {
                    let announcements = others.iter().map(|(id, address)| self.announce(*id, address));
                    is_accepted |= join_all(announcements).await.contains(&true);
                    rounds += 1;
                }

                if own.is_copy {
                    // The original may be the leader, which makes the status.
                    probe(&self.shared.env, &self.auth, self.auth.id, &listed, CALL_BACK_TIME).await;
                } else if is_unlisted {
                    if identify(&self.shared.env, &self.auth, self.auth.id, &listed).await
                        == Some(own.instance)
                    {
                        alias = Some(listed);
                    } else if rounds == WARN_AFTER {
                        tracing::warn!(
                            from = listed,
                            to = own.address,
                            "no leader has recorded this master's new address: if half of the masters or \
                             more have moved, list all of them as `peers` in each master's settings"
                        );
                    }
                }
            }
            sleep(ANNOUNCE_EVERY).await;
        }
    }

    /// Returns whether that master takes this process for the member.
    async fn announce(&self, id: u64, listed: &str) -> bool {
        let address = self.auth.addresses.address(id, listed);
        let reply = probe(&self.shared.env, &self.auth, id, &address, ANNOUNCE_TIME).await;
        let Some(reply) = reply else { return false };
        reply_body(reply).inspect_err(|refusal| self.network.note_refusal(id, refusal)).is_ok()
    }
}
