//! Delegated opens: read-only opens that the master does not know of, because a lease keeps the inode alive.
//! The client registers them when it returns the lease, and before a request that requires an open file or
//! may take away the right to open it. No I/O.
//!
//! So the leader never frees an open inode, and a later `chmod` does not make it refuse the open. Only the
//! close of a plain read-only open can cancel a delegated one. Otherwise the leader could be left with only a
//! write-only open for the reader.

use dfs_proto::operation::Effect;
use dfs_proto::posix::acl;
use dfs_proto::v1::{Cred, OpenFile, hold, mutation, query, request};
use std::collections::BTreeMap;

/// By inode: the opener's credential and the number of opens.
#[derive(Debug, Default)]
pub(in crate::session) struct DelegatedOpens(BTreeMap<u64, (Cred, u32)>);

/// The inodes whose delegated opens the master must know of before it gets a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::session) enum Opens {
    None,
    Of(u64),
    /// The request identifies what it removes by name, not by inode number.
    All,
}

impl Opens {
    pub fn needed_for(op: &request::Op) -> Self {
        if let request::Op::Mutation(change) = op
            && let Some(ino) = change.op.as_ref().and_then(changes_rights_of)
        {
            return Self::Of(ino);
        }

        match op {
            request::Op::Mutation(change) => match change.op.as_ref().map(mutation::Op::describe) {
                Some(description) if description.has_effect(Effect::Remove) => Self::All,
                Some(description) => description.reads.map_or(Self::None, |ino| Self::Of(ino.get())),
                None => Self::None,
            },
            request::Op::Query(query) => match &query.op {
                Some(query::Op::GetSlices(slices)) => Self::Of(slices.ino),
                Some(query::Op::GetChunks(chunks)) => Self::Of(chunks.ino),
                Some(
                    query::Op::Lookup(_)
                    | query::Op::GetAttr(_)
                    | query::Op::ReadDir(_)
                    | query::Op::ReadLink(_)
                    | query::Op::GetXattr(_)
                    | query::Op::ListXattr(_)
                    | query::Op::StatFs(_)
                    | query::Op::Tree(_)
                    | query::Op::Access(_)
                    | query::Op::ResolvePath(_),
                )
                | None => Self::None,
            },
            request::Op::Hold(hold) => match &hold.op {
                Some(hold::Op::Lock(lock)) => Self::Of(lock.ino),
                Some(hold::Op::GetLock(lock)) => Self::Of(lock.ino),
                Some(
                    hold::Op::Open(_)
                    | hold::Op::Close(_)
                    | hold::Op::SealChunk(_)
                    | hold::Op::TakeCredit(_)
                    | hold::Op::TakeRate(_)
                    | hold::Op::ReportOpen(_)
                    | hold::Op::ReleaseLocks(_)
                    | hold::Op::CancelLock(_)
                    | hold::Op::TakeLease(_),
                )
                | None => Self::None,
            },
        }
    }
}

/// The inode whose permissions a mutation changes. The master checks a registration like any other open, so
/// it must come first.
pub(in crate::session) fn changes_rights_of(change: &mutation::Op) -> Option<u64> {
    match change {
        mutation::Op::SetAttr(set) if set.mode.is_some() || set.uid.is_some() || set.gid.is_some() => {
            Some(set.ino)
        }
        mutation::Op::SetXattr(set) if set.name == acl::ACCESS => Some(set.ino),
        mutation::Op::RemoveXattr(remove) if remove.name == acl::ACCESS => Some(remove.ino),
        _ => None,
    }
}

/// Whether the leader lets a user open a file whatever its mode and ACL are. `owner`: the file's, unless it is
/// about to change.
pub(in crate::session) fn opens_in_any_mode(user: &Cred, owner: Option<u32>) -> bool {
    user.is_root() || owner == Some(user.uid)
}

impl DelegatedOpens {
    pub fn open(&mut self, ino: u64, cred: &Cred) {
        self.0.entry(ino).or_insert_with(|| (cred.clone(), 0)).1 += 1;
    }

    /// Closes one delegated open. False: there is none.
    pub fn close(&mut self, ino: u64) -> bool {
        let Some((_, count)) = self.0.get_mut(&ino) else { return false };
        *count -= 1;
        if *count == 0 {
            self.0.remove(&ino);
        }
        true
    }

    /// The user in whose name a file's opens are registered, if it has any.
    pub fn opener(&self, ino: u64) -> Option<&Cred> {
        self.0.get(&ino).map(|(cred, _)| cred)
    }

    /// Takes the opens that are about to be registered with the master.
    pub fn take(&mut self, opens: Opens) -> Vec<OpenFile> {
        let taken = match opens {
            Opens::None => return Vec::new(),
            Opens::Of(ino) => self.0.remove_entry(&ino).into_iter().collect(),
            Opens::All => std::mem::take(&mut self.0),
        };
        let to_open_file = |(ino, (cred, count))| OpenFile { ino, count, reader: Some(cred), writer: None };
        taken.into_iter().map(to_open_file).collect()
    }
}
