//! The calls and certificates that this master has refused, until they reach the audit log. Any peer can
//! cause them, so equal ones are merged and the number of others is bounded.

use dfs_env::Env;
use dfs_proto::v1::{Actor, AuditRecord};
use dfs_telemetry::Counter;
use dfs_transport::rpc::IdentifiedPeer;
use dfs_transport::tls::MutualTls;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::Notify;

/// The `error` of their records.
pub const UNAUTHENTICATED: &str = "unauthenticated";
pub const REVOKED: &str = "revoked";
/// The same, from where the identity had a session when it was revoked.
pub const REVOKED_CLIENT: &str = "revoked_client";
pub const WRONG_ROLE: &str = "wrong_role";

/// Beyond this many waiting records, further ones are only counted.
const WAITING_MAX: usize = 32;

/// An actor without a uid. `peer`: its address and port.
pub fn actor(identity: &str, peer: &str) -> Actor {
    let address = peer
        .parse()
        .map_or_else(|_| peer.to_owned(), |peer: SocketAddr| peer.ip().to_canonical().to_string());
    Actor { identity: identity.to_owned(), address, uid: None }
}

/// The actor of a call.
pub fn actor_of(peer: &IdentifiedPeer) -> Actor {
    actor(peer.subject(false).ok().flatten().map_or("", |subject| &subject.name), &peer.address)
}

#[derive(Default)]
pub struct Refusals {
    /// A leaf lock.
    waiting: Mutex<Vec<AuditRecord>>,
    added: Notify,
    pub count: Counter,
}

impl Refusals {
    /// An empty queue that also receives the certificates that the handshake refuses.
    pub fn observing(env: &Env) -> Arc<Self> {
        let refusals = Arc::new(Self::default());
        if let Some(tls) = MutualTls::of(env) {
            let refusals = Arc::clone(&refusals);
            tls.observe_refusals(Box::new(move |peer, cause| {
                refusals.add(actor("", peer), UNAUTHENTICATED, cause);
            }));
        }
        refusals
    }

    pub fn add(&self, actor: Actor, error: &str, cause: &str) {
        self.count.add(1);
        self.queue(AuditRecord {
            actor: Some(actor),
            op: "authenticate".to_owned(),
            error: error.to_owned(),
            detail: cause.to_owned(),
            ..AuditRecord::default()
        });
    }

    /// Queues any record that a follower may have to pass on.
    pub fn queue(&self, mut record: AuditRecord) {
        let mut waiting = self.waiting.lock();
        let find = |new: &AuditRecord| {
            waiting.iter().position(|old| {
                (&old.actor, &old.error, &old.detail) == (&new.actor, &new.error, &new.detail)
            })
        };

        if waiting.len() >= WAITING_MAX && find(&record).is_none() {
            record.actor = None;
            record.detail = "too many to list".to_owned();
        }
        match find(&record) {
            Some(at) => waiting[at].repeats += 1,
            None => waiting.push(record),
        }
        self.added.notify_one();
    }

    /// Waits for records, and takes them.
    pub async fn take(&self) -> Vec<AuditRecord> {
        self.added.notified().await;
        std::mem::take(&mut self.waiting.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_flood_is_counted_in_few_records() {
        let refusals = Refusals::default();
        (0..1000)
            .for_each(|n| refusals.add(actor("", &format!("10.0.0.{}:{n}", n % 100)), UNAUTHENTICATED, "no"));
        let records = refusals.take().await;
        assert_eq!((records.len(), records[0].repeats), (WAITING_MAX + 1, 9));
        assert_eq!(records.iter().map(|record| record.repeats + 1).sum::<u64>(), 1000);
    }
}
