//! Keeps the revocation list equal on the leader and the chunk daemons, and the state in line with it.

use super::list::{self, List};
use super::store::{self, AT_ONCE};
use crate::access::{AccessControl, internal, links};
use crate::leader::job::{PeriodicJob, Progress, Total, record_error};
use crate::leader::keyring::{self, Generation};
use crate::leader::{LeaderResult, redirect_to_leader};
use crate::state;
use crate::state::access::sharing;
use bytes::Bytes;
use dfs_proto::access::REVOCATIONS_FILE;
use dfs_proto::v1::{ChangeSharing, IdentityRow, LinkId, NodeRow, ShareLinkRow, SignedRevocations};
use dfs_proto::{FeatureLevel, NodeId};
use futures::StreamExt;
use prost::Message;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tonic::Status;

/// How long a revocation waits for a daemon to store it. That outlasts a call to one that hangs, and ends
/// before a client gives up.
pub(in crate::access) const SPREAD_WAIT: Duration =
    store::CALL_TIMEOUT.saturating_add(Duration::from_secs(1));
const SPREAD_PAUSE: Duration = Duration::from_millis(250);
/// The pause before a daemon that has failed is asked again.
const RETRY: Duration = Duration::from_secs(10);
/// The most rows of each kind in one command.
const ROWS_MAX: usize = 256;

const CORRECTED: Total = Total("corrected_rows");

#[derive(Default)]
pub struct Keeper {
    /// Withdrawn links that are not in the list yet. No other lock is taken under it.
    withdrawn: parking_lot::Mutex<Vec<ShareLinkRow>>,
    /// The number of the last request to spread the list.
    requested: AtomicU64,
    /// The last request after which a daemon has stored the list. It rises while a pass waits for the others.
    served: AtomicU64,
    /// Held during a pass. It is taken before `AccessControl::changing`.
    exchange: tokio::sync::Mutex<Exchange>,
}

#[derive(Default)]
struct Exchange {
    list: List,
    signed: Bytes,
    /// The version of the access row that `signed` covers. None: the list has changed since.
    version: Option<u64>,
    /// The level at which the state had all of the list. None: a list was read since.
    corrected_at: Option<FeatureLevel>,
    /// Whether the state's keyring was compared with the list since a list was last read.
    is_keyring_corrected: bool,
    /// Withdrawn links whose rows stay until a daemon has the list.
    withdrawing: Vec<LinkId>,
    /// The list of each daemon that was read in this term. None: it must be written again.
    stored: BTreeMap<u64, Option<Bytes>>,
    /// In time since boot.
    retry_at: BTreeMap<u64, Duration>,
}

impl AccessControl {
    /// Applies the lists that a restore has collected. A term does this before it serves.
    pub(in crate::access) async fn inherit_revocations(&self) -> io::Result<()> {
        let disk = Arc::clone(&self.master.env.disk);
        let path = self.master.settings.data.join(REVOCATIONS_FILE);
        let file = match self.master.env.blocking(move || disk.read(&path)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            file => file,
        };

        // The daemons still have the lists, so a damaged file must not stop the cluster.
        let decoded = file.and_then(|file| SignedRevocations::decode(&file[..]).map_err(io::Error::other));
        let collected = decoded.unwrap_or_else(|error| {
            tracing::error!(%error, "cannot read the file {REVOCATIONS_FILE}");
            SignedRevocations::default()
        });

        let mut exchange = self.keeper.exchange.lock().await;
        self.learn(&mut exchange, &collected.lists).map_err(io::Error::other)?;
        self.correct_state(&mut exchange).await.map_err(io::Error::other)?;
        drop(exchange);

        // A cluster whose wrapping key is lost must still serve an unencrypted backup. The job reports it.
        let _is_repeated_by_the_job = self.correct_keyring().await;
        Ok(())
    }

    /// The next exchange adds the link to the list, and removes its row once a daemon has that.
    pub(in crate::access) fn note_withdrawal(&self, link: ShareLinkRow) {
        self.keeper.withdrawn.lock().push(link);
    }

    /// Gives the daemons the list before a revocation is acknowledged. It is written even if it is unchanged,
    /// so success shows that a daemon answers now.
    ///
    /// # Errors
    /// None has stored it in time. The message begins with `outcome`. The job goes on trying.
    pub async fn spread_revocations(&self, outcome: &str) -> Result<(), Status> {
        if self.master.authority.is_none() {
            return Ok(());
        }

        let request = self.keeper.requested.fetch_add(1, Ordering::SeqCst) + 1;
        let spread = async {
            while !self.exchange_lists().await? {
                tokio::time::sleep(SPREAD_PAUSE).await;
            }
            Ok(())
        };
        if let Ok(result) = tokio::time::timeout(SPREAD_WAIT, spread).await {
            return result;
        }

        if self.keeper.served.load(Ordering::SeqCst) >= request || !self.needs_daemon()? {
            return Ok(());
        }
        Err(Status::deadline_exceeded(format!(
            "{outcome}: no chunk daemon has stored the revocation list; start one, or see `dfs jobs`"
        )))
    }

    /// A daemon without a credential cannot tell who calls. One below level 8 may lack the service.
    fn needs_daemon(&self) -> Result<bool, Status> {
        let daemons = state::nodes(&*self.namespace.kv()).map_err(internal)?;
        Ok(!daemons.is_empty() && self.master.requires_authentication() && self.level()? >= FeatureLevel::V8)
    }

    /// Returns whether the list is safe: a daemon has it, or none can be expected to.
    async fn exchange_lists(&self) -> Result<bool, Status> {
        let exchange = &mut *self.keeper.exchange.lock().await;
        let now = self.namespace.leader.now();
        exchange.retry_at.retain(|_, at| now < *at);

        let mut daemons = state::nodes(&*self.namespace.kv()).map_err(internal)?;
        let needs_daemon = self.needs_daemon()?;
        daemons.retain(|daemon| {
            self.namespace.chunks.nodes.is_attached(NodeId(daemon.node))
                && !exchange.retry_at.contains_key(&daemon.node)
        });

        self.read_lists(exchange, &daemons).await?;
        self.correct_state(exchange).await?;

        // It is read first, so the list has all that came before this request.
        let request = self.keeper.requested.load(Ordering::SeqCst);
        if request > self.keeper.served.load(Ordering::SeqCst) {
            exchange.stored.values_mut().for_each(|stored| *stored = None);
        }
        self.update_list(exchange)?;
        self.replace_lists(exchange, daemons.clone(), request).await?;

        let current = Some(exchange.signed.clone());
        if needs_daemon && !daemons.iter().any(|daemon| exchange.stored.get(&daemon.node) == Some(&current)) {
            exchange.retry_at.clear();
            return Ok(false);
        }

        for links in exchange.withdrawing.chunks(ROWS_MAX) {
            self.propose(links::removal(links.to_vec())).await?;
        }
        exchange.withdrawing.clear();
        Ok(true)
    }

    fn learn(&self, exchange: &mut Exchange, lists: &[Bytes]) -> Result<(), Status> {
        let seeds = &self.authorities()?.row.seeds;
        for signed in lists {
            if *signed != exchange.signed
                && let Some(found) =
                    list::verify(signed, &self.master.key, &self.namespace.leader.history, seeds)
            {
                exchange.list.add_all(&found);
                exchange.version = None;
                exchange.corrected_at = None;
                exchange.is_keyring_corrected = false;
            }
        }
        Ok(())
    }

    fn postpone(&self, exchange: &mut Exchange, node: u64, error: io::Error) {
        record_error("exchanging the revocation list", error);
        exchange.retry_at.insert(node, self.namespace.leader.now() + RETRY);
    }

    async fn read_lists(&self, exchange: &mut Exchange, daemons: &[NodeRow]) -> Result<(), Status> {
        let unread: Vec<_> =
            daemons.iter().filter(|daemon| !exchange.stored.contains_key(&daemon.node)).cloned().collect();
        let read = |daemon: NodeRow| async move {
            (daemon.node, store::read(&self.master.env, &daemon.address).await)
        };
        let mut replies = futures::stream::iter(unread).map(read).buffer_unordered(AT_ONCE);

        while let Some((node, reply)) = replies.next().await {
            match reply {
                Ok(lists) => {
                    self.learn(exchange, &lists)?;
                    exchange.stored.insert(node, <[Bytes; 1]>::try_from(lists).ok().map(|[list]| list));
                }
                Err(error) => self.postpone(exchange, node, error),
            }
        }
        Ok(())
    }

    /// Adds the rows that lack something of the list to a command. Returns their number.
    fn find_corrections(
        &self,
        list: &List,
        level: FeatureLevel,
        identities: &mut Vec<IdentityRow>,
        change: &mut ChangeSharing,
    ) -> io::Result<usize> {
        let kv = &*self.namespace.kv();
        for known in list.identities.values() {
            let row = state::access::identity(kv, known.id)?;
            identities.extend(list::corrected_identity(row.as_ref(), known, level));
        }
        for known in list.keys.values() {
            if state::access::identity(kv, known.identity)?.is_some() {
                change.keys.extend(list::corrected_keys(
                    &sharing::keys_of(kv, known.identity)?,
                    known,
                    level,
                ));
            }
        }
        for id in list.withdrawn_links().filter_map(|link| link.id) {
            change.removed_links.extend(sharing::link(kv, id)?.map(|_| id));
        }

        identities.truncate(ROWS_MAX);
        change.keys.truncate(ROWS_MAX);
        change.removed_links.truncate(ROWS_MAX);
        Ok(identities.len() + change.keys.len() + change.removed_links.len())
    }

    async fn correct_state(&self, exchange: &mut Exchange) -> Result<(), Status> {
        let level = self.level()?;
        if exchange.corrected_at == Some(level) {
            return Ok(());
        }

        let find = |identities: &mut Vec<IdentityRow>, change: &mut ChangeSharing| {
            self.find_corrections(&exchange.list, level, identities, change).map_err(internal)
        };
        while find(&mut Vec::new(), &mut ChangeSharing::default())? > 0 {
            let rows = self.change_sharing(|_, identities, change| find(identities, change)).await?;
            tracing::warn!(rows, "applied revocations that the restored metadata lacked");
            CORRECTED.add(rows);
        }
        exchange.corrected_at = Some(level);
        Ok(())
    }

    /// It holds no lock during the change, which may wait for a key command and for the other masters.
    pub async fn correct_keyring(&self) -> LeaderResult {
        let newest = {
            let exchange = self.keeper.exchange.lock().await;
            if exchange.is_keyring_corrected {
                return Ok(());
            }
            exchange.list.keyring
        };

        if keyring::catch_up(&self.namespace.leader, newest).await? {
            self.namespace.chunks.scanner.request_scan();
        }

        let mut exchange = self.keeper.exchange.lock().await;
        exchange.is_keyring_corrected = exchange.list.keyring == newest;
        Ok(())
    }

    fn update_list(&self, exchange: &mut Exchange) -> Result<(), Status> {
        for link in std::mem::take(&mut *self.keeper.withdrawn.lock()) {
            let id = link.id.unwrap_or_default();
            if !exchange.withdrawing.contains(&id) {
                exchange.withdrawing.push(id);
            }
            exchange.list.add_withdrawn(&link);
            exchange.version = None;
        }

        let keyring = state::keyring::read(&*self.namespace.kv()).map_err(internal)?.unwrap_or_default();
        if Generation::of(&keyring) > exchange.list.keyring {
            exchange.list.keyring = Generation::of(&keyring);
            exchange.version = None;
        }

        let version = state::access::row(&*self.namespace.kv()).map_err(internal)?.version;
        if exchange.version == Some(version) {
            return Ok(());
        }

        self.identities()?.iter().for_each(|row| exchange.list.add_identity(row));
        self.keys_rows()?.iter().for_each(|row| exchange.list.add_keys(row));
        exchange.list.forget_expired_links(self.now_ms());

        // Every master has the oldest authority.
        let seed = &self.authorities()?.row.seeds[0];
        exchange.signed = exchange.list.sign(&self.master.key, &self.namespace.leader.history, seed);
        exchange.version = Some(version);
        Ok(())
    }

    async fn replace_lists(
        &self,
        exchange: &mut Exchange,
        mut daemons: Vec<NodeRow>,
        request: u64,
    ) -> Result<(), Status> {
        let signed = exchange.signed.clone();
        daemons.retain(|daemon| {
            exchange.stored.get(&daemon.node).is_some_and(|stored| stored.as_ref() != Some(&signed))
        });
        if daemons.is_empty() {
            return Ok(());
        }

        // A deposed leader would overwrite its successor's list.
        self.master.confirm().await.map_err(|_| redirect_to_leader())?;

        let list = &signed;
        let replace = |daemon: NodeRow| async move {
            (daemon.node, store::replace(&self.master.env, &daemon.address, list.clone()).await)
        };
        let mut replies = futures::stream::iter(daemons).map(replace).buffer_unordered(AT_ONCE);
        while let Some((node, reply)) = replies.next().await {
            match reply {
                Ok(()) => {
                    exchange.stored.insert(node, Some(signed.clone()));
                    self.keeper.served.store(request, Ordering::SeqCst);
                }
                Err(error) => self.postpone(exchange, node, error),
            }
        }
        Ok(())
    }
}

/// The job that exchanges the list with the daemons.
pub struct ListKeeper(pub Arc<AccessControl>);

impl PeriodicJob for ListKeeper {
    const NAME: &'static str = "revocation-list";
    const ACTIVITY: &'static str = "exchanging the revocation list";
    const TICK: Duration = Duration::from_millis(500);

    fn progress(&self) -> Progress {
        Progress::default().total(CORRECTED)
    }

    async fn pass(&mut self) -> LeaderResult {
        if let Err(status) = self.0.exchange_lists().await {
            record_error(Self::ACTIVITY, status.message());
        }
        self.0.correct_keyring().await
    }
}
