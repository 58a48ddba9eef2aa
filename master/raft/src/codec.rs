//! The Raft codec: the encoding of entries, votes and the messages between masters.
//!
//! Everything is protobuf, and field numbers are never reused, so fields can be added. The leader encodes the
//! payload of a normal entry once; from there on it travels as bytes. `storage/raft_meta.rs` has the rows
//! that the state store and checkpoints share.

use super::types::{self, Entry, Payload};
use crate::storage::files::invalid;
use crate::storage::partial_checkpoint::TransferId;
use crate::storage::raft_meta::{
    AppliedRow, LogId, LogIdRow, MembershipRow, Vote, membership, membership_row,
};
use bytes::Bytes;
use openraft::EntryPayload;
use prost::Message;
use std::collections::BTreeMap;
use std::io;

#[derive(Clone, PartialEq, Message)]
pub struct VoteRow {
    #[prost(uint64, tag = "1")]
    pub term: u64,
    #[prost(uint64, tag = "2")]
    pub node: u64,
    #[prost(bool, tag = "3")]
    pub committed: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct EntryRow {
    #[prost(message, optional, tag = "1")]
    pub id: Option<LogIdRow>,
    #[prost(uint32, tag = "2")]
    pub kind: u32,
    #[prost(bytes = "bytes", tag = "3")]
    pub data: Bytes,
}

/// The contents of `RaftMessage.body`. The message's `proof` is the MAC of these bytes under the cluster key.
#[derive(Clone, PartialEq, Message)]
pub struct Envelope {
    #[prost(uint64, tag = "1")]
    pub from: u64,
    #[prost(uint64, tag = "2")]
    pub to: u64,
    /// Equal in a request and its reply.
    #[prost(uint64, tag = "3")]
    pub call: u64,
    #[prost(oneof = "Body", tags = "4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 310, 311, 312, 313")]
    pub body: Option<Body>,
    /// Which restore or recovery began the sender's group; 0: none.
    #[prost(uint64, tag = "20")]
    pub group: u64,
    /// The sender's cluster history; 0: it knows none.
    #[prost(fixed64, tag = "120")]
    pub history: u64,
    /// None from release 0.2.0 and earlier.
    #[prost(message, optional, tag = "121")]
    pub sender: Option<SenderRow>,
}

impl Envelope {
    /// Whether the sender acts as the receiver's leader.
    pub fn is_from_leader(&self) -> bool {
        matches!(self.body, Some(Body::Append(_) | Body::Snapshot(_)))
    }
}

/// The process that sends a message (`membership/relocation.rs`).
#[derive(Clone, PartialEq, Message)]
pub struct SenderRow {
    /// Random for each start.
    #[prost(fixed64, tag = "1")]
    pub instance: u64,
    /// The address that it advertises.
    #[prost(string, tag = "2")]
    pub address: String,
    /// The entry of its newest membership, if that lists it at this address.
    #[prost(message, optional, tag = "3")]
    pub listed_by: Option<LogIdRow>,
    /// It was told that another process has its place.
    #[prost(bool, tag = "4")]
    pub is_copy: bool,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Body {
    #[prost(message, tag = "4")]
    Append(AppendRow),
    #[prost(message, tag = "5")]
    Appended(AppendedRow),
    #[prost(message, tag = "6")]
    Vote(VoteRequestRow),
    #[prost(message, tag = "7")]
    Voted(VotedRow),
    #[prost(message, tag = "8")]
    Snapshot(SnapshotRow),
    #[prost(message, tag = "9")]
    Installed(InstalledRow),
    /// Is there a cluster already?
    #[prost(message, tag = "10")]
    Probe(ProbeRow),
    #[prost(message, tag = "11")]
    Probed(ProbedRow),
    #[prost(string, tag = "12")]
    Failed(String),
    /// Leadership transfer: the receiver should start an election now.
    #[prost(message, tag = "13")]
    TakeOver(TakeOverRow),
    #[prost(message, tag = "14")]
    TakingOver(TakingOverRow),
    /// Leadership transfer: the receiver should stop following the leader, and may vote for this candidate.
    #[prost(message, tag = "15")]
    Expect(ExpectRow),
    #[prost(message, tag = "16")]
    Expecting(ExpectingRow),
    /// How far has the receiver come with a checkpoint?
    #[prost(message, tag = "310")]
    AskInbox(AskInboxRow),
    #[prost(message, tag = "311")]
    Inbox(InboxRow),
    /// A leader continues a transfer that the receiver began, and needs a part of its file.
    #[prost(message, tag = "312")]
    ReadPart(PartRow),
    #[prost(bytes = "bytes", tag = "313")]
    Part(Bytes),
}

#[derive(Clone, PartialEq, Message)]
pub struct AppendRow {
    #[prost(message, optional, tag = "1")]
    pub vote: Option<VoteRow>,
    #[prost(message, optional, tag = "2")]
    pub previous: Option<LogIdRow>,
    #[prost(message, optional, tag = "3")]
    pub commit: Option<LogIdRow>,
    #[prost(message, repeated, tag = "4")]
    pub entries: Vec<EntryRow>,
    /// The sender's high-water mark of the receiver.
    #[prost(message, optional, tag = "5")]
    pub mark: Option<MarkRow>,
    #[prost(message, optional, tag = "310")]
    pub needs: Option<NeedsRow>,
}

/// The entries that the leader's followers still need (`retention.rs`).
#[derive(Clone, PartialEq, Message)]
pub struct NeedsRow {
    /// The last index that every follower has.
    #[prost(uint64, tag = "1")]
    pub slowest: u64,
    /// The same for each follower that is catching up from a checkpoint.
    #[prost(btree_map = "uint64, uint64", tag = "2")]
    pub receivers: BTreeMap<u64, u64>,
}

/// What a master is known to have acknowledged (`voter/high_water_marks.rs`). The first release neither sends
/// nor reads it.
#[derive(Clone, PartialEq, Message)]
pub struct MarkRow {
    #[prost(message, optional, tag = "1")]
    pub leader: Option<VoteRow>,
    #[prost(message, optional, tag = "2")]
    pub committed: Option<LogIdRow>,
}

/// The file `PEERS`, before its CRC-32C.
#[derive(Clone, PartialEq, Message)]
pub struct MarksRow {
    #[prost(btree_map = "uint64, message", tag = "1")]
    pub marks: BTreeMap<u64, MarkRow>,
}

/// Exactly one of: success, partial success up to `matched`, conflict, or a higher vote.
#[derive(Clone, PartialEq, Message)]
pub struct AppendedRow {
    #[prost(bool, tag = "1")]
    pub success: bool,
    #[prost(bool, tag = "2")]
    pub partial: bool,
    #[prost(message, optional, tag = "3")]
    pub matched: Option<LogIdRow>,
    #[prost(message, optional, tag = "4")]
    pub higher: Option<VoteRow>,
}

#[derive(Clone, PartialEq, Message)]
pub struct VoteRequestRow {
    #[prost(message, optional, tag = "1")]
    pub vote: Option<VoteRow>,
    #[prost(message, optional, tag = "2")]
    pub last: Option<LogIdRow>,
    /// The sender's high-water mark of the receiver.
    #[prost(message, optional, tag = "3")]
    pub mark: Option<MarkRow>,
}

#[derive(Clone, PartialEq, Message)]
pub struct VotedRow {
    #[prost(message, optional, tag = "1")]
    pub vote: Option<VoteRow>,
    #[prost(bool, tag = "2")]
    pub granted: bool,
    #[prost(message, optional, tag = "3")]
    pub last: Option<LogIdRow>,
    /// The candidate was removed from the group.
    #[prost(bool, tag = "4")]
    pub removed: bool,
    /// In the answer to a query (`transport/log_position.rs`): the sender is joining, and its mark of the
    /// receiver.
    #[prost(bool, tag = "5")]
    pub joining: bool,
    #[prost(message, optional, tag = "6")]
    pub mark: Option<MarkRow>,
}

#[derive(Clone, PartialEq, Message)]
pub struct SnapshotRow {
    #[prost(message, optional, tag = "1")]
    pub vote: Option<VoteRow>,
    /// Empty. Release 0.3.0 requires it.
    #[prost(message, optional, tag = "2")]
    pub meta: Option<AppliedRow>,
    /// Where the bytes begin.
    #[prost(message, optional, tag = "310")]
    pub start: Option<PartRow>,
}

/// A position in a checkpoint file.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct PartRow {
    #[prost(message, required, tag = "1")]
    pub file: TransferId,
    #[prost(uint64, tag = "2")]
    pub offset: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct AskInboxRow {}

/// A follower's progress with a checkpoint. At most one of the positions is set.
#[derive(Clone, PartialEq, Message)]
pub struct InboxRow {
    #[prost(uint64, optional, tag = "1")]
    pub applied: Option<u64>,
    #[prost(message, optional, tag = "2")]
    pub received: Option<PartRow>,
    #[prost(message, optional, tag = "3")]
    pub verifying: Option<PartRow>,
    #[prost(message, optional, tag = "4")]
    pub installing: Option<PartRow>,
    /// The last file that it received has failed verification.
    #[prost(bool, tag = "5")]
    pub was_damaged: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct InstalledRow {
    #[prost(message, optional, tag = "1")]
    pub vote: Option<VoteRow>,
}

#[derive(Clone, PartialEq, Message)]
pub struct ProbeRow {
    /// Asks for this master's address in the receiver's configuration; 0: none.
    #[prost(uint64, tag = "1")]
    pub about: u64,
    /// Asks the receiver to connect to this master (`membership/reachability.rs`).
    #[prost(bool, tag = "2")]
    pub wants_call_back: bool,
    /// The response repeats it.
    #[prost(bytes = "bytes", tag = "3")]
    pub padding: Bytes,
}

#[derive(Clone, PartialEq, Message)]
pub struct ProbedRow {
    #[prost(bool, tag = "1")]
    pub initialized: bool,
    /// The responder's id; 0 from masters that do not report it.
    #[prost(uint64, tag = "2")]
    pub id: u64,
    /// It has not caught up and does not vote yet.
    #[prost(bool, tag = "3")]
    pub joining: bool,
    /// The address of master `about` in the responder's configuration; empty: it uses the address in the
    /// membership.
    #[prost(string, tag = "4")]
    pub looks_at: String,
    /// Its disk has too little free space for mutations.
    #[prost(bool, tag = "5")]
    pub short: bool,
    /// The call back has failed.
    #[prost(bool, tag = "6")]
    pub cannot_reach: bool,
    #[prost(bytes = "bytes", tag = "7")]
    pub padding: Bytes,
    /// Its data directory has been removed. It is then `short` too.
    #[prost(bool, tag = "8")]
    pub is_directory_removed: bool,
}

/// The vote of the leader that hands over.
#[derive(Clone, PartialEq, Message)]
pub struct TakeOverRow {
    #[prost(message, optional, tag = "1")]
    pub vote: Option<VoteRow>,
}

#[derive(Clone, PartialEq, Message)]
pub struct TakingOverRow {}

/// The vote that the next leader is about to ask for.
#[derive(Clone, PartialEq, Message)]
pub struct ExpectRow {
    #[prost(message, optional, tag = "1")]
    pub vote: Option<VoteRow>,
}

#[derive(Clone, PartialEq, Message)]
pub struct ExpectingRow {}

/// Entry kinds, as encoded in the log and in messages.
const BLANK: u32 = 0;
const BATCH: u32 = 1;
const MEMBERSHIP: u32 = 2;

fn required<T>(field: Option<T>, name: &str) -> io::Result<T> {
    field.ok_or_else(|| invalid(format!("a Raft message without its {name}")))
}

impl From<&Vote> for VoteRow {
    fn from(vote: &Vote) -> Self {
        let leader = vote.leader_id();
        Self { term: leader.term, node: leader.node_id, committed: vote.is_committed() }
    }
}

impl From<&VoteRow> for Vote {
    fn from(row: &VoteRow) -> Self {
        if row.committed { Self::new_committed(row.term, row.node) } else { Self::new(row.term, row.node) }
    }
}

/// Decodes a required vote.
///
/// # Errors
/// When it is not.
pub fn vote(row: Option<&VoteRow>) -> io::Result<Vote> {
    required(row, "vote").map(Into::into)
}

/// An entry's payload as kind and bytes; a batch is not copied.
pub fn payload_parts(payload: &EntryPayload<types::TypeConfig>) -> (u32, Bytes) {
    match payload {
        EntryPayload::Blank => (BLANK, Bytes::new()),
        EntryPayload::Normal(batch) => (BATCH, batch.0.clone()),
        EntryPayload::Membership(members) => (MEMBERSHIP, membership_row(members).encode_to_vec().into()),
    }
}

/// An entry from its parts.
///
/// # Errors
/// When the kind is unknown (a newer master's) or a membership is damaged.
pub fn entry(log_id: LogId, kind: u32, data: Bytes) -> io::Result<Entry> {
    let payload = match kind {
        BLANK => EntryPayload::Blank,
        BATCH => EntryPayload::Normal(Payload(data)),
        MEMBERSHIP => EntryPayload::Membership(membership(&MembershipRow::decode(data).map_err(invalid)?)),
        other => return Err(invalid(format!("a log entry of the unknown kind {other}"))),
    };
    Ok(Entry { log_id, payload })
}

pub fn entry_row(entry: &Entry) -> EntryRow {
    let (kind, data) = payload_parts(&entry.payload);
    EntryRow { id: Some((&entry.log_id).into()), kind, data }
}

impl TryFrom<EntryRow> for Entry {
    type Error = io::Error;
    fn try_from(row: EntryRow) -> io::Result<Self> {
        let id = required(row.id.as_ref(), "log id")?.into();
        entry(id, row.kind, row.data)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::storage::raft_meta::{Membership, StoredMembership, VERSION, applied_row};
    use openraft::{BasicNode, CommittedLeaderId};
    use proptest::prelude::*;

    pub fn any_log_id() -> impl Strategy<Value = LogId> {
        (any::<u64>(), any::<u64>(), any::<u64>())
            .prop_map(|(term, node, index)| LogId::new(CommittedLeaderId::new(term, node), index))
    }

    fn any_membership() -> impl Strategy<Value = Membership> {
        prop::collection::vec(prop::collection::btree_map(0_u64..9, "[a-z]{0,9}", 1..5), 1..3).prop_map(
            |configs| {
                let nodes: BTreeMap<u64, BasicNode> =
                    configs.iter().flatten().map(|(id, address)| (*id, BasicNode::new(address))).collect();
                Membership::new(
                    configs.iter().map(|config| config.keys().copied().collect()).collect(),
                    nodes,
                )
            },
        )
    }

    pub fn any_entry() -> impl Strategy<Value = Entry> {
        let payload = prop_oneof![
            Just(EntryPayload::Blank),
            any::<Vec<u8>>().prop_map(|bytes| EntryPayload::Normal(Payload(bytes.into()))),
            any_membership().prop_map(EntryPayload::Membership),
        ];
        (any_log_id(), payload).prop_map(|(log_id, payload)| Entry { log_id, payload })
    }

    proptest! {
        #[test]
        fn entries_votes_and_the_applied_row_survive_the_way_through_bytes(
            entry in any_entry(), members in any_membership(), last in prop::option::of(any_log_id()),
            term: u64, node: u64, committed: bool,
        ) {
            let bytes = entry_row(&entry).encode_to_vec();
            let back = Entry::try_from(EntryRow::decode(bytes.as_slice()).unwrap()).unwrap();
            prop_assert_eq!(back, entry);
            let cast = if committed { Vote::new_committed(term, node) } else { Vote::new(term, node) };
            prop_assert_eq!(Vote::from(&VoteRow::from(&cast)), cast);
            let stored = StoredMembership::new(last, members);
            let row = AppliedRow::read(&applied_row(last.as_ref(), &stored).encode_to_vec()).unwrap();
            prop_assert_eq!((row.last(), row.membership()), (last, stored));
        }

        #[test]
        fn garbage_never_panics(bytes: Vec<u8>, kind: u32) {
            let _ = Envelope::decode(bytes.as_slice());
            let _ = AppliedRow::read(&bytes);
            let _ = entry(LogId::default(), kind, bytes.into());
        }
    }

    #[test]
    fn a_row_of_another_version_is_refused() {
        let row = AppliedRow { version: VERSION + 1, ..AppliedRow::default() };
        assert!(AppliedRow::read(&row.encode_to_vec()).unwrap_err().to_string().contains("version 2"));
        assert!(entry(LogId::default(), 3, Bytes::new()).is_err());
    }
}
