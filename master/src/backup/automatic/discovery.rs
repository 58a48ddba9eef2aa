//! Finds and downloads an automatic backup when all masters are lost.
//!
//! Nothing then lists the chunk daemons. But they keep calling the masters' addresses, so this listens on
//! one. An address is only a hint: the cluster key authenticates the manifests, and those name the daemons
//! that have the copies.

use super::store::{self, AT_ONCE, Store};
use crate::backup::commands;
use crate::backup::source::Source;
use crate::{Config, StartError};
use dfs_env::Env;
use dfs_proto::access::Authentication;
use dfs_proto::address::{CHUNKD_PORT, with_default_port};
use dfs_proto::v1::control_server::{Control, ControlServer};
use dfs_proto::v1::{AutomaticBackup, BackupKey, NodeFrame, OrderFrame, Timestamp};
use dfs_transport::rpc::{self, IdentifiedPeer, Tuning};
use futures::StreamExt;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status, Streaming};

/// How long it waits for the first daemon to call, and then for the others.
const FIRST_CALL: Duration = Duration::from_secs(20);
const OTHER_CALLS: Duration = Duration::from_secs(4);
const CALLERS_MAX: usize = 1024;

/// Which backup to restore, and where to look for it.
pub struct Search {
    /// Chunk daemons. Empty: wait for them to call.
    pub from: Vec<String>,
    pub id: Option<u64>,
    pub history: Option<String>,
}

/// As [`commands::restore`], from the chunk daemons.
///
/// # Errors
/// As [`commands::restore`]; `Failed` also when no such backup can be read.
pub async fn restore(
    env: &Env,
    config: &Config,
    search: &Search,
    discard_newer: bool,
) -> Result<String, StartError> {
    let addresses: BTreeSet<String> = match &search.from[..] {
        [] => await_callers(env, config).await?,
        named => named.iter().map(|address| with_default_port(address, CHUNKD_PORT)).collect(),
    };
    let catalog = Catalog::read(env, config, addresses.clone()).await;
    let backup = catalog.choose(search)?;
    let holders = catalog.holders.get(&backup.key()).map_or(&[][..], Vec::as_slice);

    let (source, file) =
        Source::for_download(&config.data).map_err(|error| StartError::Failed(error.to_string()))?;
    store::download(env, &config.key, backup, holders, &file)
        .await
        .map_err(|error| catalog.failure(&format!("{}; --backup chooses another", error.message)))?;

    let origin = format!("{}; ", describe(backup));
    commands::restore_with_daemons(env, config, source, discard_newer, &addresses, &origin).await
}

fn describe(backup: &AutomaticBackup) -> String {
    let taken = humantime::format_rfc3339_seconds(Timestamp::from_millis(backup.taken_ms).to_system());
    format!("backup {}, taken {taken}", backup.id)
}

/// A Control service that notes each daemon's address, and admits none.
struct CallerLog {
    cluster_id: String,
    needs_credential: bool,
    addresses: mpsc::Sender<String>,
}

#[tonic::async_trait]
impl Control for CallerLog {
    type AttachStream = futures::stream::Empty<Result<OrderFrame, Status>>;

    async fn attach(
        &self,
        request: Request<Streaming<NodeFrame>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        IdentifiedPeer::of(request.extensions()).subject(self.needs_credential)?;

        let hello = request.into_inner().message().await?.and_then(|frame| frame.hello);
        if let Some(hello) = hello.filter(|hello| hello.cluster_id == self.cluster_id) {
            // A daemon calls again, so an address may be dropped.
            drop(self.addresses.try_send(hello.address));
        }
        Err(Status::unavailable("this master is being restored"))
    }
}

async fn await_callers(env: &Env, config: &Config) -> Result<BTreeSet<String>, StartError> {
    let listen = &config.listen;
    let listener = env.net.listen(listen).await.map_err(|error| {
        StartError::Failed(format!(
            "cannot listen on {listen} for the chunk daemons: {error}; stop the master"
        ))
    })?;

    let (addresses, mut calls) = mpsc::channel(CALLERS_MAX);
    let needs_credential = config.authentication == Authentication::Required;
    let log = CallerLog { cluster_id: config.key.cluster_id(), needs_credential, addresses };
    let server = rpc::server(Tuning::default())
        .add_service(ControlServer::new(log))
        .serve_with_incoming(rpc::incoming_identified(listener));

    let mut callers = BTreeSet::new();
    let collect = async {
        let mut deadline = Instant::now() + FIRST_CALL;
        while callers.len() < CALLERS_MAX
            && let Ok(Some(address)) = timeout_at(deadline, calls.recv()).await
        {
            deadline = deadline.min(Instant::now() + OTHER_CALLS);
            callers.insert(address);
        }
    };
    tokio::select! {
        () = collect => {}
        _ = server => {}
    }

    if callers.is_empty() {
        return Err(StartError::Failed(format!(
            "no chunk daemon of this cluster called {listen} within {FIRST_CALL:?}: \
             if other masters still serve, start this one on an empty data directory instead of restoring; \
             otherwise check that the daemons run, or name one with --from"
        )));
    }
    Ok(callers)
}

/// What the daemons have.
#[derive(Default)]
struct Catalog {
    backups: BTreeMap<BackupKey, AutomaticBackup>,
    holders: BTreeMap<BackupKey, Vec<String>>,
    errors: Vec<String>,
}

impl Catalog {
    /// Asks these daemons, and all that their manifests name.
    async fn read(env: &Env, config: &Config, mut unasked: BTreeSet<String>) -> Self {
        let list = async |address: &str| Store::connect(env, &config.key, address).await?.list().await;
        let mut catalog = Self::default();
        let mut asked = BTreeSet::new();

        while !unasked.is_empty() {
            let calls = futures::stream::iter(&unasked).map(|address| list(address));
            let listings: Vec<_> = calls.buffered(AT_ONCE).collect().await;
            for (address, listing) in unasked.iter().zip(listings) {
                catalog.errors.extend(listing.as_ref().err().map(|error| error.message.clone()));
                for found in listing.unwrap_or_default() {
                    catalog.backups.extend(found.manifest.map(|backup| (found.key, backup)));
                    if found.bytes > 0 {
                        catalog.holders.entry(found.key).or_default().push(address.clone());
                    }
                }
            }

            asked.append(&mut unasked);
            let copies = catalog.backups.values().flat_map(|backup| &backup.copies);
            unasked.extend(copies.map(|copy| copy.address.clone()).filter(|named| !asked.contains(named)));
        }
        catalog
    }

    /// It does not choose between histories, because the newer one may be an empty cluster.
    fn choose(&self, search: &Search) -> Result<&AutomaticBackup, StartError> {
        let mut matching = self.backups.values().filter(|backup| {
            search.id.is_none_or(|id| id == backup.id)
                && search.history.as_ref().is_none_or(|history| *history == backup.history)
        });

        let newest =
            matching.next_back().ok_or_else(|| self.failure("no such automatic backup was found"))?;
        if matching.any(|other| other.history != newest.history) {
            return Err(self.failure("several clusters with this key have backups: choose with --history"));
        }
        Ok(newest)
    }

    fn failure(&self, cause: &str) -> StartError {
        let found = |one: &AutomaticBackup| format!("found {}, of history {}", describe(one), one.history);
        let mut parts = vec![cause.to_owned()];
        parts.extend(self.backups.values().map(found));
        parts.extend(self.errors.iter().take(AT_ONCE).cloned());
        StartError::Failed(parts.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_backup_is_chosen_by_term_and_within_one_history() {
        let mut catalog = Catalog::default();
        for (term, id, history) in [(1, 9, "a"), (2, 3, "a"), (5, 1, "b")] {
            let backup = AutomaticBackup { term, id, history: history.to_owned(), ..Default::default() };
            catalog.backups.insert(backup.key(), backup);
        }
        let chosen = |id, history: Option<&str>| {
            let search = Search { from: Vec::new(), id, history: history.map(str::to_owned) };
            catalog.choose(&search).ok().map(|backup| backup.id)
        };

        assert_eq!(chosen(None, None), None);
        assert_eq!(chosen(None, Some("a")), Some(3));
        assert_eq!(chosen(Some(9), None), Some(9));
        assert_eq!(chosen(Some(4), None), None);
    }
}
