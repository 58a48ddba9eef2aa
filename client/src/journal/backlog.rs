//! What a journal leaves to do: the result of its records, read in order. No I/O.

use super::record::{Body, Change, Data, EntryId, Name, Record, Sent, later};
use dfs_proto::v1::{EarlierSession, Timestamp, mutation};
use std::collections::{BTreeMap, HashMap};

#[derive(Debug, PartialEq)]
pub(crate) enum Entry {
    Change(Box<Change>, Option<Attempt>),
    Data(Box<Data>),
}

/// How an operation was last sent. It gets a new sequence number only if the old one was not applied.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Attempt {
    pub seq: u64,
    pub sessions: Vec<EarlierSession>,
}

#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// The entries that are not known to be done.
    pub entries: BTreeMap<EntryId, Entry>,
    /// By inode: the latest ctime that the journal's own data may have given it.
    pub own_ctimes: HashMap<u64, Timestamp>,
    /// The new numbers of inodes, by their old ones.
    pub renumbered: HashMap<u64, u64>,
    /// The name that each inode was given last.
    pub names: HashMap<u64, Name>,
    /// The highest sequence number that was sent.
    pub last_seq: u64,
    /// The latest data entry of each file.
    files: HashMap<u64, EntryId>,
}

impl Backlog {
    pub fn add(&mut self, record: Record) {
        let id = EntryId(record.entry);
        match record.body {
            Some(Body::Change(change)) => self.add_change(id, change),
            Some(Body::Data(data)) => self.add_data(id, data),
            Some(Body::Sent(sent)) => self.add_attempt(id, &sent),
            Some(Body::Commit(commit)) => {
                if let Some(ctime) = commit.ctime {
                    self.add_own_ctime(commit.ino, ctime);
                }

                let entry = self.files.get(&commit.ino).and_then(|id| self.entries.get_mut(id));
                if let Some(Entry::Data(data)) = entry {
                    data.commit_ends.extend(commit.end);
                }
            }
            Some(Body::Done(_)) => drop(self.entries.remove(&id)),
            Some(Body::Renumbered(numbers)) => drop(self.renumbered.insert(numbers.old, numbers.new)),
            None => {}
        }
    }

    pub fn add_own_ctime(&mut self, ino: u64, ctime: Timestamp) {
        let latest = self.own_ctimes.entry(ino).or_insert(ctime);
        *latest = later(*latest, ctime);
    }

    /// The number that an inode of the journal has in the cluster.
    pub fn number_of(&self, ino: u64) -> u64 {
        self.renumbered.get(&ino).copied().unwrap_or(ino)
    }

    fn add_change(&mut self, id: EntryId, change: Box<Change>) {
        let name = match &change.mutation.op {
            Some(mutation::Op::Create(op)) => Some(Name { parent: op.parent, name: op.name.clone() }),
            Some(mutation::Op::Rename(op)) => Some(Name { parent: op.new_parent, name: op.new_name.clone() }),
            _ => None,
        };
        if let Some(name) = name {
            self.names.insert(change.behind.ino, name);
        }

        self.entries.insert(id, Entry::Change(change, None));
    }

    fn add_data(&mut self, id: EntryId, mut data: Box<Data>) {
        match self.entries.remove(&id) {
            Some(Entry::Data(previous)) => {
                data.commit_ends.extend(previous.commit_ends);
                if data.has_same_pieces {
                    data.pieces = previous.pieces;
                }
            }
            // The segment with the pieces is gone, so the entry was done.
            _ if data.has_same_pieces => return,
            _ => {}
        }

        let ino = data.base.ino;
        if !data.is_merged {
            self.add_own_ctime(ino, data.ctime());
        }
        if let Some(name) = &data.name {
            self.names.insert(ino, name.clone());
        }

        self.files.insert(ino, id);
        self.files.insert(self.number_of(ino), id);
        self.entries.insert(id, Entry::Data(data));
    }

    fn add_attempt(&mut self, id: EntryId, sent: &Sent) {
        self.last_seq = self.last_seq.max(sent.seq);
        let Some(Entry::Change(_, last)) = self.entries.get_mut(&id) else { return };
        last.take_if(|attempt| attempt.seq != sent.seq);

        let attempt = last.get_or_insert(Attempt { seq: sent.seq, sessions: Vec::new() });
        if !attempt.sessions.contains(&sent.session) {
            attempt.sessions.push(sent.session);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::record::Commit;
    use dfs_proto::v1::{Attr, Empty};

    const FILE: u64 = 7;

    fn at(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanos: 0 }
    }

    fn data(text: &'static str, time: i64) -> Body {
        let base = Attr { ino: FILE, ..Attr::default() };
        let pieces = if text.is_empty() { Vec::new() } else { vec![(0, text.into()).into()] };
        let has_same_pieces = text.is_empty();
        Body::Data(Box::new(Data { base, pieces, has_same_pieces, mtime: at(time), ..Data::default() }))
    }

    fn change() -> Body {
        Body::Change(Box::default())
    }

    fn backlog(records: impl IntoIterator<Item = (u64, Body)>) -> Backlog {
        let mut backlog = Backlog::default();
        for (entry, body) in records {
            backlog.add(Record::of(EntryId(entry), body));
        }
        backlog
    }

    #[test]
    fn later_data_of_a_file_keeps_the_place_of_the_first() {
        let commit = Body::Commit(Commit { ino: FILE, end: Some(3), ctime: Some(at(9)) });
        let records =
            [(1, data("one", 1)), (2, change()), (0, commit), (1, data("one two", 2)), (1, data("", 3))];
        let backlog = backlog(records);

        let Some((_, Entry::Data(first))) = backlog.entries.first_key_value() else {
            panic!("data comes first")
        };
        assert_eq!((first.to_pieces(), first.mtime), (vec![(0, "one two".into())], at(3)));
        assert_eq!((&first.commit_ends[..], backlog.own_ctimes[&FILE]), (&[3][..], at(9)));
    }

    #[test]
    fn what_is_done_or_has_lost_its_segment_is_not_replayed() {
        let done = Body::Done(Empty {});
        let backlog = backlog([(1, data("", 1)), (2, change()), (3, change()), (2, done)]);
        assert_eq!(Vec::from_iter(backlog.entries.into_keys()), [EntryId(3)]);
    }

    #[test]
    fn only_the_last_sequence_number_counts_with_all_its_sessions() {
        let session = |session| EarlierSession { session, nonce: 1 };
        let sent = |id, seq| (1, Body::Sent(Sent { session: session(id), seq }));
        let backlog = backlog([(1, change()), sent(3, 10), sent(4, 12), sent(4, 12), sent(5, 12)]);

        let attempt = Attempt { seq: 12, sessions: vec![session(4), session(5)] };
        assert_eq!(backlog.entries[&EntryId(1)], Entry::Change(Box::default(), Some(attempt)));
    }
}
