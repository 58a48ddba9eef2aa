//! Keeps a mount's journal: decides when a file's buffered data needs an entry, and when that is done.
//! The session records the asynchronous metadata operations.

use crate::data::write::outage::Wait;
use crate::data::write::snapshot::Snapshot;
use crate::journal::directory::Store;
use crate::journal::error::JournalError;
use crate::journal::record::{KeySource, Name, Owner};
use crate::journal::{FileEntry, Journal, JournalConfig, JournalId, SIZE_LIMIT, Secrets, Settings};
use crate::private_dir::PrivateDirError;
use crate::vfs::async_meta::Order;
use crate::vfs::{Client, ClientState};
use dfs_proto::InodeNo;
use dfs_transport::tls::MutualTls;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How long finished entries may take space, and how long a journal that has failed is left alone.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The journal does not have a change, so the call must wait for the cluster.
#[derive(Debug)]
pub(in crate::vfs) struct NotJournaled;

pub(super) struct Journaling {
    pub journal: Arc<Journal>,
    pub settings: Settings,
    /// Where journals may lie. They are opened early, because the mount may come to cover their paths.
    pub stores: Vec<Arc<Store>>,
}

impl Client {
    /// From now on, a close or a change of names returns before the cluster has it only if the journal does.
    /// Call it once, after [`Client::set_root`] and before any change.
    pub fn start_journal(&self, config: JournalConfig) {
        let inner = &self.inner;
        let settings = inner.journal_settings(config);
        let journal = Arc::new(Journal::create(settings.clone()));
        inner.session.use_journal(Arc::clone(&journal));
        inner.data.use_journal(Arc::clone(&journal));

        let stores = open_stores(&settings.config);
        inner.recovery.journaling.get_or_init(|| Journaling { journal, settings, stores });

        tokio::spawn(sweep(Arc::downgrade(inner)));
        self.learn_root_space();
    }

    /// None: this client has no usable journal.
    #[must_use]
    pub fn journal_id(&self) -> Option<JournalId> {
        self.inner.journal()?.id()
    }

    /// Whether a replay of the journal would restore every acknowledged change of an inode that the cluster
    /// lacks.
    #[must_use]
    pub fn is_journaled(&self, ino: InodeNo) -> bool {
        let Some(journal) = self.inner.journal() else { return false };
        let journaled = journal.entry_of(ino).map(|entry| entry.stamp);
        let buffered = self.inner.data.stamp(ino);
        (buffered.is_none() || buffered == journaled) && !self.has_failed_changes(ino)
    }

    /// Removes the journal, or leaves it to the next mount if it has unfinished entries. It blocks.
    pub fn close_journal(&self) {
        self.inner.settle_entries();
        let Some((dir, entries)) = self.inner.journal().and_then(|journal| journal.close()) else { return };

        let path = dir.path();
        let path = path.display();
        if entries > 0 {
            tracing::warn!(%path, entries, "the journal keeps changes for the next mount on this machine");
        }

        // The machine may be going down.
        let closed = if entries > 0 { dir.sync() } else { dir.remove() };
        if let Err(error) = closed {
            tracing::warn!(%path, %error, "cannot close the journal");
        }
    }
}

impl ClientState {
    pub(in crate::vfs) fn journal(&self) -> Option<&Arc<Journal>> {
        self.recovery.journaling.get().map(|journaling| &journaling.journal)
    }

    fn journal_settings(&self, config: JournalConfig) -> Settings {
        let env = self.recovery.env.clone();
        let credential = MutualTls::of(&env).map(MutualTls::credential);
        let owner = Owner {
            cluster_id: self.session.cluster_id(),
            history: self.session.history(),
            identity: credential.as_ref().map_or(0, |credential| credential.subject.id),
        };

        // Neither changes when data keys are rotated or certificates renewed. The first is not on this
        // machine's disk, but the masters withhold it from clients without root's rights.
        let of_cluster = self.session.hash_key().map(|key| (KeySource::Cluster, key.to_vec()));
        let of_credential = credential.map(|own| (KeySource::Credential, own.key.to_pem().into_bytes()));
        let secrets = Secrets(of_cluster.into_iter().chain(of_credential).collect());

        Settings { env, config, owner, root: self.recovery.paths.root(), secrets, size_limit: SIZE_LIMIT }
    }

    /// The journal, ready for an entry.
    fn journal_for_entry(&self) -> Option<&Arc<Journal>> {
        let journal = self.journal()?;
        if self.session.encrypts() {
            journal.encrypt();
        }
        Some(journal)
    }

    /// Records everything that is buffered for a file. `Order` keeps the entries in program order.
    pub(in crate::vfs) fn journal_data(&self, _: &Order<'_>, ino: InodeNo) -> Result<(), NotJournaled> {
        let Some(journal) = self.journal_for_entry() else { return Ok(()) };
        let journaled = journal.entry_of(ino).map(|entry| entry.stamp);
        let (mut data, stamp) = match self.data.snapshot_for_journal(ino, journaled) {
            Snapshot::Needless => return Ok(()),
            Snapshot::TooLarge => return Err(NotJournaled),
            Snapshot::Taken(data, stamp) => (data, stamp),
        };

        data.base = self.cache.last_attr(ino).ok_or(NotJournaled)?;
        if data.base.nlink == 0 {
            return Ok(());
        }
        // The cached attributes may include another client's change that the data conflicts with.
        if self.session.leases().lost_at(ino).is_some() {
            return Err(NotJournaled);
        }

        let first_name = self.files.state(ino).and_then(|file| file.first_name());
        let name = self.cache.recent_name(ino, first_name);
        data.recipient = self.data_owner(ino, name.as_ref().map(|(dir, _)| *dir));
        data.writer = self.session.writer_of(ino).unwrap_or_else(|| data.recipient.clone());
        data.name = name.map(|(parent, name)| Name { parent: parent.get(), name });

        journal.add_data(*data, stamp).or(Err(NotJournaled))
    }

    /// Records attributes that were just buffered with a file's data, unless a close is still to come that
    /// will.
    pub(in crate::vfs) fn journal_attrs(&self, ino: InodeNo) -> Result<(), NotJournaled> {
        let Some(journal) = self.journal() else { return Ok(()) };
        let journaled = journal.entry_of(ino).map(|entry| entry.stamp.write);
        let has_later_writes = journaled != self.data.stamp(ino).map(|stamp| stamp.write);
        if has_later_writes && self.files.state(ino).is_some_and(|file| file.has_writer()) {
            return Ok(());
        }

        self.journal_data(&self.async_meta.order(), ino)
    }

    /// Prepares the journal for an asynchronous operation on an inode, which may follow the inode's data.
    pub(in crate::vfs) fn journal_before_change(
        &self,
        order: &Order<'_>,
        ino: InodeNo,
        follows_data: bool,
    ) -> Result<(), NotJournaled> {
        if follows_data {
            return self.journal_data(order, ino);
        }

        // Later data must not take the place of an entry before this operation.
        if self.journal_for_entry().is_some_and(|journal| journal.entry_of(ino).is_some()) {
            self.data.settle_entry(ino);
        }
        Ok(())
    }

    /// Whether a file has an entry that is not done.
    pub(in crate::vfs) fn has_journaled_data(&self, ino: InodeNo) -> bool {
        self.journal().is_some_and(|journal| journal.entry_of(ino).is_some())
            && self.data.stamp(ino).is_some()
    }

    /// This client has removed a file's last name, so a replay must not take its absence for a conflict.
    pub(in crate::vfs) fn forget_journaled_data(&self, ino: InodeNo) {
        if let Some(journal) = self.journal()
            && let Some(entry) = journal.detach(ino)
        {
            journal.finish(entry);
        }
    }

    /// After an fsync: the journal's data of the file may now be older than the cluster's.
    pub(in crate::vfs) fn journal_sync(&self, ino: InodeNo) {
        if let Some(journal) = self.journal() {
            self.data.settle_entry(ino);
            journal.write_notes();
        }
    }

    /// Finishes the entries whose data is durable or dropped. Returns the others.
    pub(in crate::vfs) fn settle_entries(&self) -> HashMap<InodeNo, FileEntry> {
        let Some(journal) = self.journal() else { return HashMap::new() };
        for ino in journal.file_entries().into_keys() {
            self.data.settle_entry(ino);
        }

        journal.sweep();
        journal.file_entries()
    }
}

fn open_stores(config: &JournalConfig) -> Vec<Arc<Store>> {
    let mut stores = Vec::new();
    for parent in config.parents.iter().chain(&config.former_parents) {
        match Store::open(parent, config.mount_point.as_deref()) {
            Ok(store) => stores.extend(store),
            Err(error @ JournalError::Directory(_, PrivateDirError::NotPrivate(_))) => {
                tracing::warn!(%error, "journals in this directory are not replayed");
            }
            Err(error) => tracing::debug!(%error, "no journal can lie in this directory"),
        }
    }
    stores
}

async fn sweep(client: Weak<ClientState>) {
    let mut earlier = HashMap::new();
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let Some(client) = client.upgrade() else { return };
        let Some(journal) = client.journal() else { return };

        // A file that is written without a pause is never durable as a whole. So wait for its entry's part.
        let entries = client.settle_entries();
        for (ino, entry) in &entries {
            let is_overtaken = client.data.stamp(*ino) != Some(entry.stamp);
            if is_overtaken
                && earlier.get(ino) == Some(entry)
                && client.data.drain(*ino, Wait::Forever).await.is_ok()
            {
                journal.finish_file(*ino, *entry);
            }
        }
        earlier = entries;
    }
}
