//! The session's part in the journal: records asynchronous operations and what is sent, and sends those of a
//! journal under replay.

use crate::journal::Journal;
use crate::journal::record::{Body, Change, Commit, EntryId, Record, Sent};
use crate::session::Session;
use crate::session::classify::change_in;
use crate::session::requests::PendingRequest;
use crate::session::state::SessionState;
use dfs_proto::v1::{self, Cred, EarlierSession, Request, WaitCause, answer, mutation};
use dfs_proto::{FsResult, InodeNo};
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::Instant;

impl SessionState {
    fn own_session(&self) -> EarlierSession {
        EarlierSession { session: self.identity.session, nonce: self.identity.nonce }
    }

    /// Records an operation that is about to be acknowledged. None: this client keeps no journal.
    pub(super) fn journal_change(
        &self,
        cred: &Cred,
        change: &mutation::Op,
        behind: v1::Behind,
        previous_rights: Option<v1::Rights>,
    ) -> Result<Option<EntryId>, WaitCause> {
        let Some(journal) = &self.async_meta.journal else { return Ok(None) };
        let mutation = v1::Mutation { op: Some(change.clone()) };
        let change =
            Change { cred: cred.clone(), mutation, behind, previous_rights, session: self.own_session() };
        journal.add_change(change).map(Some).or(Err(WaitCause::Mount))
    }

    /// An acknowledged operation was answered, or never will be. A replay finishes its entries itself.
    pub fn finish_entry(&self, pending: &PendingRequest) {
        if let (Some(journal), Some(entry), Some(_)) =
            (&self.async_meta.journal, pending.entry, pending.place)
        {
            journal.finish(entry);
        }
    }

    /// Brings the journal up to date, before the masters get a frame with these requests.
    pub fn journal_frame(&self, requests: &[Request]) {
        let Some(journal) = &self.async_meta.journal else { return };
        for request in requests {
            if let Some(entry) = self.requests.pending.get(&request.seq).and_then(|pending| pending.entry) {
                let sent = Sent { session: self.own_session(), seq: request.seq };
                journal.note(Record::of(entry, Body::Sent(sent)));
            } else if let Some(mutation::Op::Commit(commit)) = change_in(request) {
                note_commit(journal, commit, request.behind.is_some());
            }
        }

        journal.write_notes();
    }
}

fn note_commit(journal: &Journal, commit: &v1::Commit, is_among_operations: bool) {
    if is_among_operations || journal.entry_of(InodeNo(commit.ino)).is_some() {
        let end = commit.slices.iter().map(|slice| slice.file_offset + slice.length).max();
        let ctime = if is_among_operations { commit.ctime } else { None };
        journal.note(Record::general(Body::Commit(Commit { ino: commit.ino, end, ctime })));
    }
}

impl Session {
    pub(crate) fn use_journal(&self, journal: Arc<Journal>) {
        self.shared.state().async_meta.journal = Some(journal);
    }

    /// Submits a request of a replay at once, under `request.seq` if that is still unused. Otherwise it gets
    /// the next sequence number. `entry`: the entry that it applies.
    pub(crate) fn submit_replayed(
        &self,
        request: Request,
        entry: Option<EntryId>,
    ) -> impl Future<Output = FsResult<answer::Body>> + use<'_> {
        let (reply, answer) = oneshot::channel();
        {
            let mut state = self.shared.state();
            if state.lifecycle.broken.is_none() {
                state.requests.next_seq = state.requests.next_seq.max(request.seq);
                let pending = PendingRequest::new(request, Instant::now());
                state.requests.number(PendingRequest { reply: Some(reply), entry, ..pending });
            }
        }
        self.shared.wake();

        async move { answer.await.map_err(|_| self.shared.gone())?.result }
    }
}
