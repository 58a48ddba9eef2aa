//! Peer authentication: every Raft message carries a MAC under the cluster key, which shows that a master of
//! this cluster sent it.
//!
//! The version of a message is the feature level that its sender knows to be committed. A master that is too
//! old for that level refuses the message, and its own messages are refused, so it neither votes nor
//! acknowledges entries.

use super::address_book::AddressBook;
use super::history::KnownHistory;
use crate::codec::{Body, Envelope};
use crate::storage::files::invalid;
use crate::storage::identity::{self, KnownLevel};
use bytes::Bytes;
use dfs_env::Disk;
use dfs_proto::token::ClusterKey;
use dfs_proto::{FeatureLevel, v1};
use parking_lot::Mutex;
use prost::Message;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tonic::Status;

const MESSAGE: &str = "raft message";
const PART: &str = "raft snapshot part";

/// The sender's range of feature levels. It follows the [`Envelope`] in the same bytes, so the MAC covers it
/// and a master that supports level 1 only skips it as unknown fields. Such a master sends none, which reads
/// as 1 to 1.
#[derive(Clone, Copy, PartialEq, Message)]
struct Levels {
    #[prost(uint32, tag = "100")]
    committed: u32,
    #[prost(uint32, tag = "101")]
    newest: u32,
}

/// This master's identity among the others.
#[derive(Clone)]
pub struct Auth {
    pub id: u64,
    pub cluster: String,
    pub key: ClusterKey,
    pub group: Arc<Group>,
    pub addresses: Arc<AddressBook>,
}

/// Identifies the history of this master's Raft group: the original one, or that of a restore or a recovery.
/// Messages from another history must be refused, because their votes and entries would mix two different
/// logs.
#[derive(Default)]
pub struct Group {
    number: AtomicU64,
    /// Set while the master has no history and may adopt that of the group that adds it: the directory that
    /// records the choice.
    empty: Mutex<Option<(Arc<dyn Disk>, PathBuf)>>,
    level: Arc<KnownLevel>,
    history: Arc<KnownHistory>,
    /// The address of the last master that was refused as one of another group. A leaf lock.
    rival: Mutex<Option<String>>,
}

impl Group {
    /// The group of a data directory. `empty`: that directory, if its master has no history yet.
    pub fn new(number: u64, empty: Option<(Arc<dyn Disk>, PathBuf)>) -> Self {
        Self {
            number: AtomicU64::new(number),
            empty: Mutex::new(empty),
            level: Arc::default(),
            history: Arc::default(),
            rival: Mutex::default(),
        }
    }

    /// The same group, with the feature level that the state machine raises too.
    pub fn with_level(self, level: Arc<KnownLevel>) -> Self {
        Self { level, ..self }
    }

    /// The same group, with the cluster history that the state machine sets too.
    pub fn with_history(self, history: Arc<KnownHistory>) -> Self {
        Self { history, ..self }
    }

    pub fn take_rival(&self) -> Option<String> {
        self.rival.lock().take()
    }

    pub fn number(&self) -> u64 {
        self.number.load(Ordering::Acquire)
    }

    /// Marks this master as having a history, so that it no longer adopts another.
    pub fn begins(&self) {
        *self.empty.lock() = None;
    }

    /// Checks a sender's group. Refuses a different one, unless this master is empty and adopts it.
    fn check(&self, theirs: u64) -> Result<(), Status> {
        if self.number() == theirs {
            return Ok(());
        }

        let mut empty = self.empty.lock();
        let ours = self.number();
        if ours == theirs {
            return Ok(());
        }
        if theirs < ours {
            let text = "a master that predates the last restore or recovery: its data directory must be \
                 emptied, or, if its group still serves, that of the restored master";
            return Err(Status::failed_precondition(text));
        }
        let Some((disk, dir)) = empty.as_ref() else {
            let text = "this master predates the last restore or recovery: its data directory must be \
                 emptied, or, if its group still serves, that of the restored master";
            return Err(Status::failed_precondition(text));
        };

        // This happens once per data directory, before it stores anything of that history.
        identity::set_group(&**disk, dir, theirs).map_err(|error| Status::internal(error.to_string()))?;
        self.number.store(theirs, Ordering::Release);
        *empty = None;
        Ok(())
    }
}

impl Auth {
    /// Builds a signed message.
    pub fn seal(&self, to: u64, call: u64, body: Body) -> v1::RaftMessage {
        let envelope = Envelope {
            from: self.id,
            to,
            call,
            group: self.group.number(),
            history: self.group.history.get(),
            sender: Some(self.addresses.own()),
            body: Some(body),
        };
        let levels = Levels { committed: self.group.level.get().get(), newest: FeatureLevel::NEWEST.get() };
        let mut body = Vec::with_capacity(envelope.encoded_len() + levels.encoded_len());
        envelope.encode(&mut body).and_then(|()| levels.encode(&mut body)).expect("a vector grows as needed");

        let body = Bytes::from(body);
        let proof = self.key.mac(MESSAGE, &body).to_vec().into();
        v1::RaftMessage {
            id: call,
            version: levels.committed,
            cluster_id: self.cluster.clone(),
            body,
            entries: Vec::new(),
            proof,
        }
    }

    /// Checks a message's version, cluster, signature and recipient.
    ///
    /// # Errors
    /// The refusal to answer with.
    pub fn open(&self, message: v1::RaftMessage) -> Result<Envelope, Status> {
        self.check_peer(message.version, &message.cluster_id)?;
        if !self.key.verify(MESSAGE, &message.body, &message.proof) {
            return Err(Status::unauthenticated(
                "the message's signature is invalid: check that all masters have the same cluster key",
            ));
        }

        let unreadable = |error| Status::invalid_argument(format!("a message that cannot be read: {error}"));
        let levels = Levels::decode(message.body.clone()).map_err(unreadable)?;
        let envelope = Envelope::decode(message.body).map_err(unreadable)?;
        // The leader probes a new master to learn its id.
        let anybody = envelope.to == 0 && matches!(envelope.body, Some(Body::Probe(_)));
        if envelope.to != self.id && !anybody {
            return Err(Status::failed_precondition(format!(
                "this is master {}, not master {}: check the peers' addresses",
                self.id, envelope.to
            )));
        }

        let committed = check_version(levels.committed.max(1))?;
        let newest = FeatureLevel::of(levels.newest);
        let ours = self.group.level.get();
        if newest < ours {
            return Err(Status::failed_precondition(format!(
                "master {} supports feature level {newest}, the cluster is at level {ours}: \
                 upgrade its dfs-master",
                envelope.from
            )));
        }

        let checked =
            self.group.history.check(self.id, &envelope).and_then(|()| self.group.check(envelope.group));
        if let Err(refusal) = checked {
            // Any request counts: a restarted leader sends no append before its query is answered.
            *self.group.rival.lock() = envelope.sender.map(|sender| sender.address).filter(|_| !anybody);
            return Err(refusal);
        }
        if envelope.is_from_leader() {
            self.group.begins();
            self.group.level.raise(committed);
        }
        Ok(envelope)
    }

    fn check_peer(&self, version: u32, cluster: &str) -> Result<(), Status> {
        check_version(version)?;
        if cluster != self.cluster {
            return Err(Status::permission_denied(format!(
                "cluster {cluster}, this is cluster {}",
                self.cluster
            )));
        }
        Ok(())
    }

    /// A part of a checkpoint's bytes; `head` is the sealed first message in the first part, empty in the
    /// others.
    pub fn seal_part(
        &self,
        call: u64,
        offset: u64,
        data: Bytes,
        head: Bytes,
        last: bool,
    ) -> v1::SnapshotPart {
        let proof = self.key.mac(PART, &part_bytes(call, offset, &data, last)).to_vec().into();
        let version = self.group.level.get().get();
        let cluster_id = self.cluster.clone();
        v1::SnapshotPart { version, cluster_id, meta: head, data, last, proof }
    }

    /// Checks the part at `offset` of the checkpoint transfer `call`.
    ///
    /// # Errors
    /// The refusal to answer with.
    pub fn open_part(&self, call: u64, offset: u64, part: &v1::SnapshotPart) -> Result<(), Status> {
        self.check_peer(part.version, &part.cluster_id)?;
        if !self.key.verify(PART, &part_bytes(call, offset, &part.data, part.last), &part.proof) {
            return Err(Status::unauthenticated("the checkpoint part's signature is invalid"));
        }
        Ok(())
    }
}

fn check_version(version: u32) -> Result<FeatureLevel, Status> {
    FeatureLevel::supported(version).ok_or_else(|| {
        let newest = FeatureLevel::NEWEST;
        Status::failed_precondition(format!("protocol version {version}, this master speaks 1 to {newest}"))
    })
}

fn part_bytes(call: u64, offset: u64, data: &[u8], last: bool) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(17 + data.len());
    bytes.extend(call.to_le_bytes());
    bytes.extend(offset.to_le_bytes());
    bytes.push(u8::from(last));
    bytes.extend(data);
    bytes
}

/// The body of a reply.
///
/// # Errors
/// When the other master could not do what was asked, or sent none.
pub fn reply_body(envelope: Envelope) -> io::Result<Body> {
    match envelope.body {
        Some(Body::Failed(reason)) => Err(io::Error::other(reason)),
        Some(body) => Ok(body),
        None => Err(invalid("a reply of an unknown kind")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;
    use crate::codec::ProbeRow;
    use dfs_env::disk::RealDisk;

    fn auth(id: u64, key: &[u8]) -> Auth {
        let key = ClusterKey::new(key).unwrap();
        Auth { id, cluster: key.cluster_id(), key, group: Arc::default(), addresses: Arc::default() }
    }

    #[test]
    fn masters_of_different_histories_reject_each_other() {
        let dir = tempfile::tempdir().unwrap();
        drop(identity::claim(&RealDisk, dir.path(), "c", 2, false).unwrap());
        let of = |id, group| Auth { group: Arc::new(group), ..auth(id, b"0123456789abcdef") };
        let probe = |from: &Auth, to: u64| from.seal(to, 7, Body::Probe(ProbeRow::default()));
        let restored = of(1, Group::new(5, None));
        let old = of(2, Group::new(0, None));
        for (from, to, at) in [(&restored, 2, &old), (&old, 1, &restored)] {
            let refused = at.open(probe(from, to)).unwrap_err();
            assert!(refused.message().contains("must be emptied"), "{refused}");
        }

        let new = of(2, Group::new(0, Some((Arc::new(RealDisk), dir.path().to_owned()))));
        new.open(probe(&restored, 2)).unwrap();
        restored.open(probe(&new, 1)).unwrap();
        assert!(new.open(probe(&of(3, Group::default()), 2)).is_err(), "it has a history now");

        let identity = std::fs::read_to_string(dir.path().join("IDENTITY")).unwrap();
        assert!(identity.contains("group = 5"), "{identity}");
        // A master that has received an append from its own group has a history, even without a restart.
        let taken_in = of(3, Group::new(0, Some((Arc::new(RealDisk), dir.path().to_owned()))));
        taken_in.open(probe(&old, 3)).unwrap();
        taken_in.open(old.seal(3, 8, Body::Append(codec::AppendRow::default()))).unwrap();
        assert!(taken_in.open(probe(&restored, 3)).is_err());
    }

    #[test]
    fn only_a_master_of_the_cluster_is_accepted() {
        let one = auth(1, b"0123456789abcdef");
        let two = auth(2, b"0123456789abcdef");
        let message = one.seal(2, 7, Body::Probe(ProbeRow::default()));
        let envelope = two.open(message.clone()).unwrap();
        assert_eq!((envelope.from, envelope.call), (1, 7));
        assert!(one.open(message.clone()).unwrap_err().message().contains("this is master 1"));
        let stranger = auth(2, b"fedcba9876543210");
        assert_eq!(stranger.open(message.clone()).unwrap_err().code(), tonic::Code::PermissionDenied);
        let forged = v1::RaftMessage { cluster_id: stranger.cluster.clone(), ..message.clone() };
        assert_eq!(stranger.open(forged).unwrap_err().code(), tonic::Code::Unauthenticated);
        let newer = v1::RaftMessage { version: FeatureLevel::NEWEST.get() + 1, ..message };
        assert!(two.open(newer).unwrap_err().message().contains("protocol version"));
    }

    #[test]
    fn a_master_without_levels_is_accepted_only_until_the_level_is_raised() {
        let one = auth(1, b"0123456789abcdef");
        let two = auth(2, b"0123456789abcdef");
        let probe = || Body::Probe(ProbeRow::default());
        let envelope = Envelope { from: 3, to: 1, call: 7, body: Some(probe()), ..Envelope::default() };
        let body = Bytes::from(envelope.encode_to_vec());
        let proof = one.key.mac(MESSAGE, &body).to_vec().into();
        let old = v1::RaftMessage { version: 1, body, proof, ..two.seal(1, 7, probe()) };
        assert_eq!(one.seal(3, 7, probe()).version, 1);
        one.open(old.clone()).unwrap();

        one.group.level.raise(FeatureLevel::V2);
        assert_eq!(one.seal(3, 7, probe()).version, 2);
        assert!(one.open(old).unwrap_err().message().contains("master 3 supports feature level 1"));
        // A lagging master is accepted, and learns the level from its leader's entries, not from a probe.
        one.open(two.seal(1, 7, probe())).unwrap();
        two.open(one.seal(2, 7, probe())).unwrap();
        assert_eq!(two.group.level.get(), FeatureLevel::V1);
        two.open(one.seal(2, 8, Body::Append(codec::AppendRow::default()))).unwrap();
        assert_eq!(two.group.level.get(), FeatureLevel::V2);
    }

    #[test]
    fn snapshot_parts_cannot_be_moved_or_cut_off() {
        let one = auth(1, b"0123456789abcdef");
        let part = one.seal_part(7, 10, Bytes::from_static(b"abc"), Bytes::new(), false);
        assert!(one.open_part(7, 10, &part).is_ok());
        assert!(one.open_part(7, 11, &part).is_err());
        assert!(one.open_part(8, 10, &part).is_err());
        assert!(one.open_part(7, 10, &v1::SnapshotPart { last: true, ..part }).is_err());
    }
}
