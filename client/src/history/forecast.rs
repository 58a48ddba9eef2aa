//! What history will keep of the files that an action removes or replaces. The command, the console and the
//! library all decide by this.

use super::History;
use crate::Client;
use bytes::Bytes;
use dfs_proto::units::format_bytes;
use dfs_proto::v1::history_room::Fit;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{self, Attr, Cred, ErrorCode, HistoryRoom, Kind, answer};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::collections::BTreeMap;
use std::fmt;

/// The code of the error with which a restore or a quota refuses to destroy data, unless it is forced.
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
    /// The user may not see this allowance.
    Hidden,
}

impl fmt::Display for Excess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (needed, room) = match *self {
            Self::Bytes(needed, room) => (format_bytes(needed), format_bytes(room)),
            Self::Names(needed, room) => (format!("{needed} names"), room.to_string()),
            Self::Hidden => return f.write_str("the history allowance has too little room"),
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
struct Demand {
    /// These two: an entry that it would pay for. Without a name, `ino` is a file that would get a version.
    ino: InodeNo,
    name: Bytes,
    bytes: u64,
    names: u64,
}

impl Demand {
    fn new(ino: InodeNo, name: &[u8]) -> Self {
        Self { ino, name: Bytes::copy_from_slice(name), bytes: 0, names: 0 }
    }

    fn loss(&self, room: &HistoryRoom) -> Option<Loss> {
        let free = room.free.unwrap_or_default();
        let excess = match (free.bytes, free.rows) {
            (Some(bytes), _) if self.bytes > bytes => Excess::Bytes(self.bytes, bytes),
            (_, Some(rows)) => Excess::Names(self.names, rows),
            _ => Excess::Hidden,
        };

        match room.fit() {
            Fit::Fits => None,
            Fit::Displaces => Some(Loss::OlderHistory(excess)),
            Fit::Exceeds => Some(Loss::BeyondAllowance(excess)),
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
    demands: BTreeMap<u64, Demand>,
    /// How many names each file with several has among them.
    linked: BTreeMap<u64, u64>,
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
            linked: BTreeMap::new(),
            without_trash: 0,
            shortest_s: None,
            is_unknown: false,
        }
    }

    /// None: the masters are too old for the topic.
    pub(super) async fn ask(self, topic: Topic, query: v1::TreeQuery) -> FsResult<Option<v1::TreeReport>> {
        match self.client.query_tree_page(self.cred, &v1::TreeQuery { topic: topic.into(), ..query }).await {
            Ok(answer::Body::Tree(report)) => Ok(Some(report)),
            Ok(_) => Err(FsError::new(ErrorCode::ErrorIo, "the master did not send a report")),
            Err(error) if error.code == ErrorCode::ErrorNotSupported => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn room_for(self, demand: &Demand) -> FsResult<Option<HistoryRoom>> {
        let query = v1::TreeQuery {
            ino: demand.ino.get(),
            name: demand.name.clone(),
            needed_bytes: demand.bytes,
            needed_rows: demand.names,
            ..v1::TreeQuery::default()
        };
        Ok(self.ask(Topic::HistoryRoom, query).await?.and_then(|report| report.room))
    }

    /// Whether a file's content could not stay as a version. That older versions give way is their nature.
    pub(super) async fn loss_as_version(self, file: &Attr) -> FsResult<Option<Loss>> {
        let demand = Demand { bytes: stored_bytes(file), names: 1, ..Demand::new(InodeNo(file.ino), &[]) };
        match self.room_for(&demand).await? {
            Some(room) if room.fit() == Fit::Exceeds => Ok(demand.loss(&room)),
            _ => Ok(None),
        }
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

        let is_last_name = self.count_name(attr);
        if room.trash_s == 0 {
            self.without_trash += 1;
            return Ok(false);
        }

        self.shortest_s = Some(room.trash_s.min(self.shortest_s.unwrap_or(u64::MAX)));
        if let Some(account) = room.account {
            let demand = self.demands.entry(account).or_insert_with(|| Demand::new(dir, name));
            demand.names += 1;
            if is_last_name {
                demand.bytes = demand.bytes.saturating_add(stored_bytes(attr));
            }
        }
        Ok(true)
    }

    /// Whether an inode has no further name. Until then its bytes are no history.
    fn count_name(&mut self, attr: &Attr) -> bool {
        if attr.kind() != Kind::File || attr.nlink <= 1 {
            return true;
        }

        let names = self.linked.entry(attr.ino).or_default();
        *names += 1;
        *names == u64::from(attr.nlink)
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
        let room = history.room_for(&Demand::new(dir, name)).await?;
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

    /// What the action would destroy. Empty: it can be undone. Call it before the action.
    ///
    /// # Errors
    /// The session's.
    pub async fn losses(&self) -> FsResult<Vec<Loss>> {
        let mut losses = Vec::new();
        if self.without_trash > 0 {
            losses.push(Loss::TrashOff(self.without_trash));
        }

        let history = History { client: &self.client, cred: &self.cred };
        let mut is_unknown = self.is_unknown;
        for demand in self.demands.values() {
            match history.room_for(demand).await {
                Ok(Some(room)) => losses.extend(demand.loss(&room)),
                Err(error) if error.code != ErrorCode::ErrorNotFound => return Err(error),
                _ => is_unknown = true,
            }
        }

        if is_unknown {
            losses.push(Loss::Unknown);
        }
        Ok(losses)
    }
}
