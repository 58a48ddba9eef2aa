//! What history will keep of the files that an action removes or replaces. The command, the console and the
//! library all decide by this.

use super::History;
use crate::Client;
use bytes::Bytes;
use dfs_proto::units::format_bytes;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{self, AllowanceUsage, Attr, Cred, ErrorCode, HistoryRoom, Kind, answer};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The code of the error with which a restore refuses to destroy data, unless it is forced.
pub const NEEDS_FORCE: ErrorCode = ErrorCode::ErrorConflict;

/// What an action would destroy for good.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Loss {
    /// This many names are where the trash is off.
    TrashOff(u64),
    /// The files would not fit their history allowance, even if all else gave way.
    BeyondAllowance(Excess),
    /// They fit only in place of older history. If an alert protects that, they go themselves.
    OlderHistory(Excess),
    /// The masters do not say.
    Unknown,
}

/// What is needed of an allowance, and what it has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Excess {
    /// In bytes.
    Bytes(u64, u64),
    /// In names.
    Names(u64, u64),
}

impl fmt::Display for Excess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (needed, room) = match *self {
            Self::Bytes(needed, room) => (format_bytes(needed), format_bytes(room)),
            Self::Names(needed, room) => (format!("{needed} names"), room.to_string()),
        };
        write!(f, "the history allowance has room for {room} of {needed}")
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TrashOff(names) => {
                write!(f, "the trash is off for {names} of the files, so they would be deleted for good")
            }
            Self::BeyondAllowance(excess) => write!(f, "{excess}, so files would be deleted for good"),
            Self::OlderHistory(excess) => write!(
                f,
                "{excess}, so older trash and versions would be deleted for good, or these files if an alert \
                 protects those"
            ),
            Self::Unknown => f.write_str("the masters cannot say whether the trash would keep the files"),
        }
    }
}

impl Loss {
    /// The error of a restore that is not forced.
    pub(super) fn refusal(&self) -> FsError {
        FsError::new(NEEDS_FORCE, format!("it removes or replaces newer data, and {self}"))
    }
}

/// What one allowance is asked to keep.
#[derive(Default)]
struct Demand {
    allowance: AllowanceUsage,
    bytes: u64,
    names: u64,
}

impl Demand {
    /// `bytes` and `rows` of the allowance are taken.
    fn excess(&self, bytes: u64, rows: u64) -> Option<Excess> {
        let limits = self.allowance.limits?;
        let free_bytes = limits.bytes.map_or(u64::MAX, |limit| limit.saturating_sub(bytes));
        let free_rows = limits.rows.map_or(u64::MAX, |limit| limit.saturating_sub(rows));

        if self.bytes > free_bytes {
            Some(Excess::Bytes(self.bytes, free_bytes))
        } else if self.names > free_rows {
            Some(Excess::Names(self.names, free_rows))
        } else {
            None
        }
    }

    fn loss(&self) -> Option<Loss> {
        let AllowanceUsage { bytes, rows, pinned_bytes, pinned_rows, .. } = self.allowance;
        match self.excess(pinned_bytes, pinned_rows) {
            Some(excess) => Some(Loss::BeyondAllowance(excess)),
            None => self.excess(bytes, rows).map(Loss::OlderHistory),
        }
    }
}

fn stored_bytes(attr: &Attr) -> u64 {
    if attr.kind() == Kind::File { attr.size.min(attr.blocks.saturating_mul(512)) } else { 0 }
}

/// Adds up the names that an action is about to remove or replace.
#[must_use]
pub struct Forecast {
    client: Client,
    cred: Cred,
    /// The directory of the last name, and the answers for its files by owner and group.
    dir: InodeNo,
    rooms: BTreeMap<(u32, u32), HistoryRoom>,
    /// By account.
    demands: BTreeMap<(u64, u64), Demand>,
    /// The files with several names, whose bytes count once.
    linked: BTreeSet<u64>,
    without_trash: u64,
    shortest_s: Option<u64>,
    is_unknown: bool,
}

impl History<'_> {
    /// Begins a forecast.
    pub fn forecast(self) -> Forecast {
        Forecast {
            client: self.client.clone(),
            cred: self.cred.clone(),
            dir: InodeNo::ROOT,
            rooms: BTreeMap::new(),
            demands: BTreeMap::new(),
            linked: BTreeSet::new(),
            without_trash: 0,
            shortest_s: None,
            is_unknown: false,
        }
    }

    /// None: the masters are too old for the topic.
    pub(super) async fn ask(
        self,
        ino: InodeNo,
        topic: Topic,
        name: &[u8],
    ) -> FsResult<Option<v1::TreeReport>> {
        let name = Bytes::copy_from_slice(name);
        let query = v1::TreeQuery { ino: ino.get(), topic: topic.into(), name, ..v1::TreeQuery::default() };
        match self.client.query_tree_page(self.cred, &query).await {
            Ok(answer::Body::Tree(report)) => Ok(Some(report)),
            Ok(_) => Err(FsError::new(ErrorCode::ErrorIo, "the master did not send a report")),
            Err(error) if error.code == ErrorCode::ErrorNotSupported => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether a file's content could not stay as a version. That older versions give way is their nature.
    pub(super) async fn loss_as_version(self, file: &Attr) -> FsResult<Option<Loss>> {
        let report = self.ask(InodeNo(file.ino), Topic::HistoryRoom, &[]).await?;
        let Some(allowance) = report.and_then(|report| report.room?.allowance) else { return Ok(None) };

        let demand = Demand { allowance, bytes: stored_bytes(file), names: 1 };
        Ok(demand.excess(allowance.pinned_bytes, allowance.pinned_rows).map(Loss::BeyondAllowance))
    }
}

impl Forecast {
    /// Counts the entry `name` of a directory, without what is below it. Returns whether it enters the trash.
    ///
    /// # Errors
    /// The session's. A name that is gone, or that the user cannot remove, counts as nothing.
    pub async fn add(&mut self, dir: InodeNo, name: &[u8], attr: &Attr) -> FsResult<bool> {
        let room = match self.room(dir, name, attr).await {
            Ok(Some(room)) => room,
            Ok(None) => {
                self.is_unknown = true;
                return Ok(true);
            }
            Err(error) if matches!(error.code, ErrorCode::ErrorAccess | ErrorCode::ErrorNotFound) => {
                return Ok(true);
            }
            Err(error) => return Err(error),
        };
        if room.trash_s == 0 {
            self.without_trash += 1;
            return Ok(false);
        }

        self.shortest_s = Some(room.trash_s.min(self.shortest_s.unwrap_or(u64::MAX)));
        if let Some((account, allowance)) = room.account.zip(room.allowance) {
            let demand = self.demands.entry((account.dir, account.subject)).or_default();
            demand.allowance = allowance;
            demand.names += 1;
            if attr.kind() == Kind::File && (attr.nlink == 1 || self.linked.insert(attr.ino)) {
                demand.bytes = demand.bytes.saturating_add(stored_bytes(attr));
            }
        }
        Ok(true)
    }

    async fn room(&mut self, dir: InodeNo, name: &[u8], attr: &Attr) -> FsResult<Option<HistoryRoom>> {
        if std::mem::replace(&mut self.dir, dir) != dir {
            self.rooms.clear();
        }

        // A directory may have a retention of its own.
        let is_typical = attr.kind() != Kind::Dir;
        let owner = (attr.uid, attr.gid);
        if is_typical && let Some(known) = self.rooms.get(&owner) {
            return Ok(Some(*known));
        }

        let history = History { client: &self.client, cred: &self.cred };
        let room = history.ask(dir, Topic::HistoryRoom, name).await?.and_then(|report| report.room);
        if is_typical && let Some(room) = room {
            self.rooms.insert(owner, room);
        }
        Ok(room)
    }

    /// The shortest retention among the names that enter the trash, in seconds.
    #[must_use]
    pub const fn retention_s(&self) -> Option<u64> {
        self.shortest_s
    }

    /// What the action would destroy. Empty: it can be undone.
    #[must_use]
    pub fn losses(&self) -> Vec<Loss> {
        let mut losses = Vec::new();
        if self.without_trash > 0 {
            losses.push(Loss::TrashOff(self.without_trash));
        }
        losses.extend(self.demands.values().filter_map(Demand::loss));
        if self.is_unknown {
            losses.push(Loss::Unknown);
        }
        losses
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::HistoryLimits;

    #[test]
    fn files_displace_older_history_before_they_are_lost_themselves() {
        let limits = Some(HistoryLimits { bytes: Some(10), rows: Some(5) });
        let allowance = AllowanceUsage { limits, bytes: 6, rows: 1, pinned_bytes: 2, pinned_rows: 0 };
        let loss = |bytes, names| Demand { allowance, bytes, names }.loss();

        assert_eq!(loss(4, 4), None);
        assert_eq!(loss(8, 1), Some(Loss::OlderHistory(Excess::Bytes(8, 4))));
        assert_eq!(loss(9, 1), Some(Loss::BeyondAllowance(Excess::Bytes(9, 8))));
        assert_eq!(loss(0, 6), Some(Loss::BeyondAllowance(Excess::Names(6, 5))));
    }
}
