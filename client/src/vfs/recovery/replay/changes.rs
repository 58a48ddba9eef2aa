//! Replays a journal's metadata operations, each with its original time and preconditions. The masters refuse
//! one whose name refers to another inode by now, or that would change or remove an inode with a later ctime.

use super::Replay;
use crate::journal::backlog::Entry;
use crate::journal::record::{Body, Change, EntryId, Record, Renumbered, later};
use crate::vfs::{entry, own_cred, unexpected};
use dfs_proto::limits::EARLIER_SESSIONS_MAX;
use dfs_proto::v1::{
    self, Attr, Behind, Cred, EarlierSession, ErrorCode, Request, answer, mutation, query, request,
};
use dfs_proto::{FsError, FsResult, InodeNo};
use futures::future::join_all;
use std::collections::{BTreeMap, HashMap};

/// More requests than a session makes. A replay begins this far beyond the sequence numbers that it knows, so
/// that none of its requests is mistaken for one of an old session.
const SEQ_GAP: u64 = 1 << 48;

/// What the masters know of a sequence number in old sessions.
enum Known {
    Result(FsResult<()>),
    NotApplied,
    Forgotten,
}

fn request(cred: Cred, op: mutation::Op, behind: Behind, earlier: Vec<EarlierSession>) -> Request {
    let op = Some(request::Op::Mutation(v1::Mutation { op: Some(op) }));
    Request { cred: Some(cred), op, behind: Some(behind), earlier, ..Request::default() }
}

/// The inode whose later change stands against an operation.
fn guarded_inode(op: &mutation::Op, behind: &Behind) -> Option<u64> {
    match op {
        mutation::Op::SetAttr(v1::SetAttr { ino, .. })
        | mutation::Op::Fallocate(v1::Fallocate { ino, .. })
        | mutation::Op::SetXattr(v1::SetXattr { ino, .. })
        | mutation::Op::RemoveXattr(v1::RemoveXattr { ino, .. }) => Some(*ino),
        _ => op.describe().unlinked_inode(behind).map(InodeNo::get),
    }
}

impl Replay {
    /// Sends a mutation that does nothing. If an old session has a result for `seq`, that is the answer.
    fn probe(&self, seq: u64, sessions: &[EarlierSession]) -> impl Future<Output = Known> + use<'_> {
        let earlier = sessions.iter().rev().take(EARLIER_SESSIONS_MAX).copied().collect();
        let nothing =
            request(own_cred(), mutation::Op::Touch(v1::Touch::default()), Behind::default(), earlier);
        let answer = self.client.inner.session.submit_replayed(Request { seq, ..nothing }, None);
        async move {
            match answer.await {
                Ok(answer::Body::Empty(_)) => Known::NotApplied,
                Err(error) if error.code == ErrorCode::ErrorIo => Known::Forgotten,
                result => Known::Result(result.map(drop)),
            }
        }
    }

    /// The results that the masters have for operations that were sent. It must make the session's first
    /// requests, because it needs the old sequence numbers.
    pub(super) async fn results_of(
        &mut self,
        entries: &BTreeMap<EntryId, Entry>,
    ) -> FsResult<HashMap<EntryId, FsResult<()>>> {
        let mut attempts = BTreeMap::new();
        let mut sessions = Vec::new();
        for (id, entry) in entries {
            if let Entry::Change(change, attempt) = entry {
                sessions.push(change.session);
                attempts.extend(attempt.as_ref().map(|attempt| (attempt.seq, (*id, &attempt.sessions))));
            }
        }
        sessions.extend(attempts.values().flat_map(|(_, sessions)| *sessions));
        sessions.sort_unstable_by_key(|session| session.session);
        sessions.dedup();

        let known = join_all(attempts.iter().map(|(seq, (_, sessions))| self.probe(*seq, sessions))).await;
        let unused = self.backlog.last_seq.saturating_add(SEQ_GAP);
        for session in sessions {
            if let Known::NotApplied = self.probe(unused, &[session]).await {
                self.remembered.push(session);
            }
        }
        // Also without operations, for the sake of the next replay.
        self.probe(unused, &[]).await;
        if let Some(error) = self.client.inner.session.fatal_error() {
            return Err(error);
        }

        let mut results = HashMap::new();
        for ((id, sessions), known) in attempts.into_values().zip(known) {
            let is_remembered = sessions.iter().all(|session| self.remembered.contains(session));
            match known {
                // A lack of space may be over.
                Known::Result(Err(error)) if self.check_refusal(error.clone()).is_err() => {}
                Known::Result(result) => drop(results.insert(id, result)),
                // The masters drop single results only when the client has them.
                Known::Forgotten if is_remembered => drop(results.insert(id, Ok(()))),
                Known::Forgotten | Known::NotApplied => {}
            }
        }

        Ok(results)
    }

    /// Applies an operation unless the masters have a result for it, and deals with a refusal.
    pub(super) async fn restore_change(
        &mut self,
        id: EntryId,
        change: &Change,
        known: Option<FsResult<()>>,
    ) -> FsResult<()> {
        let Some(op) = &change.mutation.op else {
            return Err(FsError::new(ErrorCode::ErrorNotSupported, "an operation needs a later release"));
        };
        let result = match known {
            Some(result) => result,
            None => self.apply(id, change, op).await,
        };

        if let Err(error) = result {
            let cause = self.check_refusal(error)?;
            if let mutation::Op::Tree(keep) = op {
                self.client.inner.version_not_kept(self.ino(keep.ino), &cause);
            } else if !self.is_in_effect(change, op).await? {
                self.conflicts += 1;
                if matches!(op, mutation::Op::Create(_)) {
                    self.refused_creators
                        .insert(change.behind.ino, self.client.inner.taken_for(&change.cred));
                }
                self.report_refusal(change, op, cause).await?;
            }
        }

        self.journal.finish(id);
        Ok(())
    }

    async fn apply(&mut self, id: EntryId, change: &Change, op: &mutation::Op) -> FsResult<()> {
        let touched = op.describe().changed_inodes(&change.behind);
        let loses_name = op.describe().unlinked_inode(&change.behind);
        let lacks_data = |ino: &InodeNo| self.incomplete.contains(&ino.get()) && Some(*ino) != loses_name;
        if touched.iter().any(lacks_data) {
            return Err(FsError::new(ErrorCode::ErrorConflict, "the file did not get its data"));
        }

        // The data of a file that was removed is not replayed, and an empty version would displace a good one.
        if let mutation::Op::Tree(keep) = op
            && self.attr_of(self.ino(keep.ino)).await?.size == 0
        {
            return Ok(());
        }

        let is_remembered = self.remembered.contains(&change.session);
        if !is_remembered && matches!(op, mutation::Op::Create(_)) {
            if self.is_in_effect(change, op).await? {
                return Ok(());
            }
            self.renumber(change.behind.ino).await?;
        }

        let made = self.time_for(change, op, is_remembered).await?;
        let behind = Behind {
            made: Some(made),
            ino: self.ino(change.behind.ino).get(),
            replaced: self.ino(change.behind.replaced).get(),
            needs: 0,
        };
        let earlier = if is_remembered { vec![change.session] } else { Vec::new() };
        let op = self.adapted(op);
        let open = match op.describe().needs_open_for_write {
            Some(ino) => Some(self.open_to_write(ino, &change.cred, made).await?),
            None => None,
        };

        let request = request(change.cred.clone(), op, behind, earlier);
        let request = Request { previous_rights: change.previous_rights, ..request };
        let result = self.client.inner.session.submit_replayed(request, Some(id)).await;
        for ino in touched {
            self.backlog.add_own_ctime(ino.get(), made);
            self.client.inner.cache.forget_attr(self.ino(ino.get()));
            self.client.inner.data.forget_layout(self.ino(ino.get()));
        }

        if let Some(file) = open {
            self.client.release(file).await?;
        }
        result.map(drop)
    }

    /// An operation's time. It moves up to its inode's ctime if that stems from the journal's own data, which
    /// may be committed before an operation that was acknowledged earlier.
    async fn time_for(
        &self,
        change: &Change,
        op: &mutation::Op,
        is_remembered: bool,
    ) -> FsResult<v1::Timestamp> {
        let made = change.behind.made.unwrap_or_default();
        let Some(ino) = guarded_inode(op, &change.behind) else { return Ok(made) };
        let own = later(made, self.backlog.own_ctimes.get(&ino).copied().unwrap_or_default());
        if own == made && is_remembered {
            return Ok(made);
        }

        let ctime = self.attr_of(self.ino(ino)).await?.ctime.unwrap_or_default();
        if ctime.key() <= own.key() {
            return Ok(later(made, ctime));
        }

        // The masters check only an operation that names an old session, or that lacks its leases.
        if is_remembered {
            return Ok(made);
        }
        Err(FsError::new(ErrorCode::ErrorConflict, "another client has changed the file"))
    }

    /// The operation with the inode numbers of the cluster, and without an open.
    fn adapted(&self, op: &mutation::Op) -> mutation::Op {
        let mut op = op.clone();
        let numbers = match &mut op {
            mutation::Op::Create(create) => {
                create.open = false;
                vec![&mut create.parent]
            }
            mutation::Op::Unlink(unlink) => vec![&mut unlink.parent],
            mutation::Op::Rename(rename) => vec![&mut rename.parent, &mut rename.new_parent],
            mutation::Op::Link(link) => vec![&mut link.ino, &mut link.new_parent],
            mutation::Op::SetAttr(v1::SetAttr { ino, .. })
            | mutation::Op::Fallocate(v1::Fallocate { ino, .. })
            | mutation::Op::SetXattr(v1::SetXattr { ino, .. })
            | mutation::Op::RemoveXattr(v1::RemoveXattr { ino, .. })
            | mutation::Op::Tree(v1::TreeChange { ino, .. }) => vec![ino],
            _ => Vec::new(),
        };

        for number in numbers {
            *number = self.backlog.number_of(*number);
        }
        op
    }

    async fn renumber(&mut self, old: u64) -> FsResult<()> {
        if self.numbers.is_empty() {
            let reserve = mutation::Op::ReserveInos(v1::ReserveInos { buckets: 1 });
            self.numbers = match self.client.inner.session.change(&own_cred(), reserve).await.result? {
                answer::Body::Inos(range) => range.from..range.to,
                other => return Err(unexpected(&other)),
            };
        }

        let new = self.numbers.next().ok_or(ErrorCode::ErrorNoSpace)?;
        self.backlog.renumbered.insert(old, new);
        self.journal.note(Record::general(Body::Renumbered(Renumbered { old, new })));
        Ok(())
    }

    /// Whether the cluster shows the result of an operation whose answer the masters may no longer have.
    async fn is_in_effect(&self, change: &Change, op: &mutation::Op) -> FsResult<bool> {
        let ino = self.ino(change.behind.ino);
        let holder = async |parent: u64, name: &bytes::Bytes| {
            let lookup = v1::Lookup { parent: self.ino(parent).get(), name: name.clone() };
            self.found(self.query(&change.cred, query::Op::Lookup(lookup)).await)
        };

        Ok(match op {
            mutation::Op::Create(_) => self.found(self.attr_of(ino).await)?.is_some(),
            mutation::Op::Unlink(unlink) => holder(unlink.parent, &unlink.name).await? != Some(ino),
            mutation::Op::Rename(rename) => holder(rename.new_parent, &rename.new_name).await? == Some(ino),
            mutation::Op::Link(link) => {
                holder(link.new_parent, &link.new_name).await? == Some(self.ino(link.ino))
            }
            _ => false,
        })
    }

    fn found(&self, attr: FsResult<Attr>) -> FsResult<Option<InodeNo>> {
        match attr {
            Ok(attr) => Ok(Some(InodeNo(attr.ino))),
            Err(error) => self.check_refusal(error).map(|_| None),
        }
    }

    /// It bypasses the cache, as the replayed operations do.
    async fn query(&self, cred: &Cred, query: query::Op) -> FsResult<Attr> {
        self.client.inner.session.ask(cred, query).await.result.and_then(entry)
    }

    pub(super) async fn attr_of(&self, ino: InodeNo) -> FsResult<Attr> {
        self.query(&own_cred(), query::Op::GetAttr(v1::GetAttr { ino: ino.get(), generation: 0 })).await
    }

    /// Sets attributes of a file without advancing its ctime, unless it has changed since it had `seen`.
    pub(super) async fn set_quietly(&self, cred: &Cred, seen: &Attr, set: v1::SetAttr) -> FsResult<()> {
        let op = mutation::Op::SetAttr(v1::SetAttr { ino: seen.ino, ..set });
        let behind = Behind { made: seen.ctime, ..Behind::default() };
        let answer =
            self.client.inner.session.submit_replayed(request(cred.clone(), op, behind, Vec::new()), None);
        answer.await.map(|_| self.client.inner.cache.forget_attr(InodeNo(seen.ino)))
    }
}
