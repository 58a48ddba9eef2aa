//! Replays the journals that ended mounts of this identity have left on this machine.
//!
//! `search.rs` finds them. Each gets a session of its own, and these steps:
//!
//! 1. Ask the masters which of the operations that were sent they have applied (`changes.rs`). They answer
//!    once the old session has ended, so the answer is final.
//! 2. Apply the other entries in order: operations by `changes.rs`, data by `files.rs`. What another client's
//!    work stands against is saved as a conflict (`conflicts.rs`).
//! 3. Remove the journal.
//!
//! The replay notes its own requests in the journal as the mount did, so it can be killed at any point.

mod changes;
mod conflicts;
mod files;
mod plan;
mod search;

use crate::ClientConfig;
use crate::journal::backlog::{Backlog, Entry};
use crate::journal::directory::JournalDir;
use crate::journal::error::JournalError;
use crate::journal::orphan::Orphan;
use crate::journal::record::EntryId;
use crate::journal::{Journal, Settings};
use crate::session::Session;
use crate::vfs::Client;
use dfs_proto::v1::{Cred, EarlierSession, ErrorCode, mutation};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

/// How many files are written together. They share their syncs and log entries.
const FILES_AT_ONCE: usize = 64;

impl Client {
    /// Returns whether everything was restored. `stays`: if so, its empty directory is kept.
    async fn replay_journal(
        &self,
        dir: JournalDir,
        settings: &Settings,
        stays: bool,
    ) -> Result<bool, JournalError> {
        let path = dir.path().display().to_string();
        let Orphan { journal, backlog, root, is_damaged, is_torn } = Orphan::read(dir, settings.clone())?;
        let journal = Arc::new(journal);
        if is_damaged {
            tracing::error!(path, "a journal is damaged: closed files and changes of names may be lost");
        } else if is_torn {
            tracing::warn!(path, "a journal ends within a record, which is ignored");
        }

        let mut conflicts = 0;
        let entries = backlog.entries.len();
        if entries > 0 {
            tracing::info!(path, entries, "replaying a journal, once the session of its mount has ended");
            let client = self.connect_for_replay(&journal, root).await?;
            let mut replay = Replay::new(client, Arc::clone(&journal), backlog);
            let replayed = replay.run().await;

            journal.seal();
            replay.client.leave().await;
            replayed?;
            conflicts = replay.conflicts;
            tracing::info!(path, entries, conflicts, "replayed a journal");
        }

        let is_complete = !is_damaged && conflicts == 0;
        match journal.close() {
            Some((_, left)) if left > 0 => return Err(JournalError::Unsaved),
            Some((dir, _)) if !(stays && is_complete) => dir.remove()?,
            _ => {}
        }
        Ok(is_complete)
    }

    /// A client that decides nothing itself, and whose sequence numbers are still unused.
    async fn connect_for_replay(&self, journal: &Arc<Journal>, root: InodeNo) -> FsResult<Self> {
        let inner = &self.inner;
        let config = ClientConfig {
            cluster_id: self.cluster_id(),
            operation_timeout: None,
            noatime: true,
            sync_names: true,
            ..inner.config.clone()
        };
        let env = &inner.recovery.env;
        let (session, events) = inner.retry(|| Session::connect(env.clone(), &config)).await?;

        let client = Self::with_session(env.clone(), config, session, events);
        if client.inner.session.history() != inner.session.history() {
            client.leave().await;
            return Err(FsError::new(ErrorCode::ErrorIo, "the cluster has been restored from a backup"));
        }

        if client.inner.session.encrypts() {
            journal.encrypt();
        }
        client.inner.session.use_journal(Arc::clone(journal));
        client.set_root(root);
        Ok(client)
    }
}

/// The replay of one journal. Its inode numbers are the journal's, unless they are of the type `InodeNo`.
struct Replay {
    client: Client,
    journal: Arc<Journal>,
    backlog: Backlog,
    /// The old sessions whose results and reserved inode numbers the masters still keep.
    remembered: Vec<EarlierSession>,
    /// Reserved for inodes that cannot get their old numbers.
    numbers: Range<u64>,
    /// Files that did not get their data, and so must get no new name or attribute either.
    incomplete: HashSet<u64>,
    /// Who made the files whose create was refused.
    refused_creators: HashMap<u64, Cred>,
    /// How many entries could not be applied.
    conflicts: usize,
}

impl Replay {
    fn new(client: Client, journal: Arc<Journal>, backlog: Backlog) -> Self {
        Self {
            client,
            journal,
            backlog,
            remembered: Vec::new(),
            numbers: 0..0,
            incomplete: HashSet::new(),
            refused_creators: HashMap::new(),
            conflicts: 0,
        }
    }

    async fn run(&mut self) -> FsResult<()> {
        let entries: BTreeMap<EntryId, Entry> = std::mem::take(&mut self.backlog.entries);
        let mut results = self.results_of(&entries).await?;

        let mut files = Vec::new();
        for (id, entry) in entries {
            match entry {
                Entry::Data(data) => {
                    // A file has a second entry if its first was done but not noted as such.
                    let is_second =
                        files.iter().any(|(_, other): &files::File| other.base.ino == data.base.ino);
                    if is_second || files.len() == FILES_AT_ONCE {
                        self.restore_files(std::mem::take(&mut files)).await?;
                    }
                    files.push((id, data));
                }
                Entry::Change(change, _) => {
                    // Any other operation may rely on the data before it.
                    if !matches!(change.mutation.op, Some(mutation::Op::Create(_))) {
                        self.restore_files(std::mem::take(&mut files)).await?;
                    }
                    self.restore_change(id, &change, results.remove(&id)).await?;
                }
            }
        }

        self.restore_files(files).await
    }

    fn ino(&self, in_journal: u64) -> InodeNo {
        InodeNo(self.backlog.number_of(in_journal))
    }

    /// Passes on an error that says nothing about an entry, which a later replay must then try again.
    fn check_refusal(&self, error: FsError) -> FsResult<FsError> {
        let is_temporary = matches!(error.code, ErrorCode::ErrorNoSpace | ErrorCode::ErrorQuota);
        if is_temporary || self.client.inner.session.fatal_error().is_some() { Err(error) } else { Ok(error) }
    }
}
