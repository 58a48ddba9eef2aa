//! Known masters: the leader's last list of masters, kept across restarts beside the configured addresses.
//!
//! Three rules keep a machine with its cluster:
//!
//! * Its file is named after the configured addresses. A drill or a clone names other masters, so it does not
//!   find the original's list, even if that was copied along.
//! * It records the cluster history. A leader of another history is followed only if the settings lead to it,
//!   because a remembered address may have passed to another cluster.
//! * A configured address that has left the group is *retired*. It is used only if no member answers, because
//!   its machine may now run a restore drill, which has the same keys and history.

use super::MutualTls;
use super::private_file::PrivateFile;
use dfs_env::Env;
use dfs_proto::access::digest;
use dfs_proto::address;
use dfs_proto::limits::{CONNECT_MS, MASTER_ADDRESSES_MAX};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, io};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

/// How the name of every stored list begins.
pub const FILE_PREFIX: &str = "known-masters-";
const FILE_BYTES_MAX: u64 = 16 << 10;
/// How long a disk is waited for, and the pause before a failed write is repeated.
const DISK_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

static IS_DISABLED: AtomicBool = AtomicBool::new(false);

/// Makes this process neither read nor store any list.
pub fn disable() {
    IS_DISABLED.store(true, Ordering::Relaxed);
}

/// A leader that only a remembered address leads to, and that has another history.
#[derive(Debug, thiserror::Error)]
#[error("this remembered address now belongs to another cluster")]
#[non_exhaustive]
pub struct OtherCluster;

/// A master at a retired address.
#[derive(Debug, thiserror::Error)]
#[error("this master has left the cluster, whose master {member} still answers")]
pub struct Retired {
    member: String,
}

/// The contents of a file. Unknown keys are ignored, so that a later release can add some.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct List {
    history: String,
    masters: Vec<String>,
    #[serde(default)]
    retired: Vec<String>,
}

impl List {
    /// The list is a hint, so a damaged file counts as none.
    fn read(path: &Path) -> Option<Self> {
        path.metadata().ok().filter(|found| found.is_file() && found.len() <= FILE_BYTES_MAX)?;
        let list: Self = toml::from_str(&fs::read_to_string(path).ok()?).ok()?;
        list.masters.iter().all(|master| address::port(master).is_some()).then_some(list)
    }
}

/// A directory that holds lists.
#[derive(Clone)]
struct Place {
    dir: PathBuf,
    /// A new file gets the owner and the readers of this path.
    model: PathBuf,
}

impl Place {
    fn inside(dir: PathBuf) -> Self {
        Self { model: dir.clone(), dir }
    }

    fn beside(file: &Path) -> Option<Self> {
        let model = file.canonicalize().ok()?;
        Some(Self { dir: model.parent()?.to_owned(), model })
    }

    fn of_user() -> Option<Self> {
        let base = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
        let base = base.or_else(|| Some(std::env::home_dir()?.join(".local/state")))?;
        Some(Self::inside(base.join("dfs")))
    }

    fn write(&self, name: &str, list: &List) -> io::Result<()> {
        let path = self.dir.join(name);
        if List::read(&path).as_ref() == Some(list) {
            return Ok(());
        }

        let text = toml::to_string(list).map_err(io::Error::other)?;
        PrivateFile::create_like(path, &self.model)?.commit(text.as_bytes())
    }
}

#[derive(Default)]
struct State {
    /// What the leader last told this process.
    learned: Option<List>,
    /// What the files held when they were read after that.
    stored: Vec<List>,
    /// The addresses that configured masters have named, directly or through others.
    referred: Vec<String>,
    /// The addresses that members have named since the last list. A retired master may have been added again.
    named_by_members: Vec<String>,
    retry_at: Option<Instant>,
    writer: Option<JoinHandle<()>>,
}

impl State {
    /// The most trusted first.
    fn lists(&self) -> impl Iterator<Item = &List> {
        self.learned.iter().chain(&self.stored)
    }

    fn is_retired(&self, address: &str) -> bool {
        let has_left = self.lists().next().is_some_and(|list| has(&list.retired, address));
        has_left && !has(&self.named_by_members, address)
    }
}

/// The masters that a process can ask. Clones share what they learn.
#[derive(Clone)]
pub struct KnownMasters {
    env: Env,
    configured: Vec<String>,
    /// The masters that the credential named at the start.
    in_credential: Vec<String>,
    /// Each gets a copy. `fallback` gets one only if none of them can.
    places: Vec<Place>,
    fallback: Option<Place>,
    is_read_only: bool,
    /// A leaf lock.
    state: Arc<Mutex<State>>,
    /// Held while the files are written.
    writing: Arc<Mutex<()>>,
}

impl KnownMasters {
    /// Keeps the list beside the credential of `env`, or else in the user's state directory. With a
    /// credential that has no file, it is not kept.
    #[must_use]
    pub fn new(env: &Env, configured: &[String]) -> Self {
        let tls = MutualTls::of(env);
        let credential_file = tls.and_then(super::MutualTls::file);

        Self {
            env: env.clone(),
            configured: configured.to_vec(),
            in_credential: tls.map(|tls| tls.credential().issued.masters).unwrap_or_default(),
            places: credential_file.and_then(Place::beside).into_iter().collect(),
            fallback: Place::of_user().filter(|_| tls.is_none() || credential_file.is_some()),
            is_read_only: false,
            state: Arc::default(),
            writing: Arc::default(),
        }
    }

    /// For a server: uses its data directories in place of the user's state directory.
    #[must_use]
    pub fn in_data_dirs(mut self, dirs: impl IntoIterator<Item = PathBuf>) -> Self {
        self.places.extend(dirs.into_iter().map(Place::inside));
        Self { fallback: None, ..self }
    }

    /// Leaves the files to the server that owns them.
    #[must_use]
    pub fn read_only(self) -> Self {
        Self { is_read_only: true, ..self }
    }

    /// A simulated machine must not touch this one's files.
    fn is_enabled(&self) -> bool {
        self.env.threads && !IS_DISABLED.load(Ordering::Relaxed)
    }

    /// The configured addresses, then the remembered ones, then the retired ones.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        let mut all = self.configured.clone();
        let state = self.state.lock();
        extend_bounded(&mut all, state.lists().flat_map(|list| &list.masters));
        all.sort_by_key(|address| state.is_retired(address));
        all
    }

    /// The leader's last list, or without one the configured addresses.
    #[must_use]
    pub fn members(&self) -> Vec<String> {
        self.state.lock().lists().next().map_or(&self.configured, |list| &list.masters).clone()
    }

    /// Reads the files, which other processes may have updated, and returns [`Self::addresses`].
    pub async fn load(&self) -> Vec<String> {
        if self.is_enabled() {
            let known = self.clone();
            // If the disk hangs, the addresses in memory must do.
            let _loaded = timeout(DISK_TIMEOUT, self.env.blocking(move || Ok(known.load_blocking()))).await;
        }
        self.addresses()
    }

    /// As [`Self::load`], on this thread.
    #[must_use]
    pub fn load_blocking(&self) -> Vec<String> {
        let name = self.file_name(&self.configured);
        let stored = self.paths(&name).filter_map(|path| List::read(&path)).collect();
        self.state.lock().stored = stored;
        self.addresses()
    }

    /// Notes that the master at `address` has named others.
    pub fn note_referral<'a>(&self, address: &str, named: impl IntoIterator<Item = &'a String>) {
        let mut state = self.state.lock();
        let named: Vec<&String> = named.into_iter().collect();
        if self.follows_from_settings(&state, address) {
            extend_bounded(&mut state.referred, named.iter().copied());
        }
        if state.lists().any(|list| has(&list.masters, address)) {
            extend_bounded(&mut state.named_by_members, named);
        }
    }

    /// Checks an address that has answered, before the caller trusts its reply.
    ///
    /// # Errors
    /// It is retired, and a member accepts a connection.
    pub async fn check_address(&self, address: &str) -> Result<(), Retired> {
        let is_retired = self.state.lock().is_retired(address);
        if !is_retired {
            return Ok(());
        }

        let mut dials = FuturesUnordered::new();
        for member in self.members() {
            dials.push(async move {
                let dialled =
                    timeout(Duration::from_millis(CONNECT_MS), self.env.net.dial_master(&member)).await;
                if matches!(dialled, Ok(Ok(_))) { Err(Retired { member }) } else { Ok(()) }
            });
        }
        while let Some(result) = dials.next().await {
            result?;
        }
        Ok(())
    }

    /// Replaces all lists by the leader's, and retires the configured addresses that have left the group.
    fn learn(&self, state: &mut State, history: &str, masters: &[String]) {
        let was_member = |address: &str| {
            let lists_it = |list: &List| has(&list.masters, address) || has(&list.retired, address);
            state.lists().any(lists_it) || has(&self.in_credential, address)
        };
        let retired = self.configured.iter().filter(|address| was_member(address) && !has(masters, address));
        let retired = retired.cloned().collect();

        state.learned = Some(List { history: history.to_owned(), masters: masters.to_vec(), retired });
        state.stored.clear();
        state.named_by_members.clear();
    }

    fn follows_from_settings(&self, state: &State, address: &str) -> bool {
        self.configured.iter().chain(&state.referred).any(|known| known == address)
    }

    /// Checks the history that a leader names; an older release may name none.
    ///
    /// # Errors
    /// The leader must not be followed.
    pub fn check_leader(&self, address: &str, history: &str) -> Result<(), OtherCluster> {
        let state = self.state.lock();
        let has_same_history = state.lists().next().is_none_or(|list| list.history == history);
        let certificate_decides = history.is_empty() && MutualTls::of(&self.env).is_some();

        if has_same_history || certificate_decides || self.follows_from_settings(&state, address) {
            Ok(())
        } else {
            Err(OtherCluster)
        }
    }

    /// Takes the list of an accepted leader, and stores it in the background if it has changed.
    pub fn record(&self, history: &str, masters: &[String]) {
        if masters.is_empty() || history.is_empty() || !self.is_enabled() {
            return;
        }

        let mut state = self.state.lock();
        let previous = state.learned.clone();
        self.learn(&mut state, history, masters);
        let retry_is_due = state.retry_at.take_if(|at| *at <= Instant::now()).is_some();
        let must_store = state.learned != previous || retry_is_due;

        if must_store && !self.is_read_only {
            let known = self.clone();
            state.writer = Some(tokio::task::spawn_blocking(move || {
                if let Err(error) = known.store() {
                    if !retry_is_due {
                        tracing::warn!(%error, "cannot store the list of masters: list all in `masters`");
                    }
                    known.state.lock().retry_at = Some(Instant::now() + RETRY_INTERVAL);
                }
            }));
        }
    }

    /// Waits a bounded time until the list is stored, for a process that may exit soon.
    pub async fn flush(&self) {
        let writer = self.state.lock().writer.take();
        if let Some(writer) = writer {
            // The writer logs its own failure.
            let _written = timeout(DISK_TIMEOUT, writer).await;
        }
    }

    fn store(&self) -> io::Result<()> {
        let _writing = self.writing.lock();
        let Some(list) = self.merge_stored() else { return Ok(()) };

        self.store_for(&self.configured, &list)?;
        // Addresses that come from the credential change with its renewal.
        match MutualTls::of(&self.env).filter(|_| self.in_credential == self.configured) {
            Some(tls) => self.store_for(&tls.credential().issued.masters, &list),
            None => Ok(()),
        }
    }

    /// The list to store. Another process may have recorded retirements that this one has not seen.
    fn merge_stored(&self) -> Option<List> {
        drop(self.load_blocking());
        let mut state = self.state.lock();
        let learned = state.learned.clone()?;
        self.learn(&mut state, &learned.history, &learned.masters);
        state.learned.clone()
    }

    fn store_for(&self, configured: &[String], list: &List) -> io::Result<()> {
        let name = self.file_name(configured);
        let adds_nothing = list.masters.iter().all(|master| configured.contains(master));
        if adds_nothing && !self.paths(&name).any(|path| path.exists()) {
            return Ok(());
        }

        let any_written = self.places.iter().map(|place| place.write(&name, list)).reduce(Result::or);
        match (any_written, &self.fallback) {
            (None | Some(Err(_)), Some(place)) => {
                fs::create_dir_all(&place.dir)?;
                place.write(&name, list)
            }
            (result, _) => result.unwrap_or(Ok(())),
        }
    }

    fn paths(&self, name: &str) -> impl Iterator<Item = PathBuf> {
        self.places.iter().chain(&self.fallback).map(move |place| place.dir.join(name))
    }

    fn file_name(&self, configured: &[String]) -> String {
        let cluster = MutualTls::of(&self.env).map(|tls| tls.credential().issued.cluster_id);
        let words: BTreeSet<&str> = configured.iter().chain(&cluster).map(String::as_str).collect();
        let hash = digest(Vec::from_iter(words).join(" ").as_bytes());
        format!("{FILE_PREFIX}{}", hex::encode(&hash[..8]))
    }
}

fn has(all: &[String], address: &str) -> bool {
    all.iter().any(|known| known == address)
}

fn extend_bounded<'a>(all: &mut Vec<String>, more: impl IntoIterator<Item = &'a String>) {
    for address in more {
        if all.len() < MASTER_ADDRESSES_MAX && !all.contains(address) {
            all.push(address.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn split(list: &str) -> Vec<String> {
        address::masters(list).collect()
    }

    async fn start(dir: &Path, configured: &str) -> KnownMasters {
        let dirs = [dir.join("missing disk"), dir.to_owned()];
        let known = KnownMasters::new(&Env::real(), &split(configured)).in_data_dirs(dirs);
        known.load().await;
        known
    }

    async fn learn(dir: &Path, configured: &str, masters: &str) {
        let known = start(dir, configured).await;
        known.record("ours", &split(masters));
        known.flush().await;
    }

    #[tokio::test]
    async fn the_last_list_applies_only_to_the_settings_that_led_to_it() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        learn(dir, "a b", "a").await;
        assert_eq!(fs::read_dir(dir).unwrap().count(), 0);

        learn(dir, "a b", "b c").await;
        learn(dir, "a b", "d e").await;
        assert_eq!(start(dir, "b a").await.addresses(), split("a d e b"));
        for other in ["a", "d", "drill"] {
            assert_eq!(start(dir, other).await.addresses(), split(other));
        }

        learn(dir, "a b", "a").await;
        assert_eq!(start(dir, "a b").await.addresses(), split("a b"));
    }

    #[tokio::test]
    async fn only_the_settings_lead_to_another_history() {
        let home = tempfile::tempdir().unwrap();
        learn(home.path(), "a:1", "b:1").await;
        let known = start(home.path(), "a:1").await;
        known.note_referral("b:1", &split("c:1"));
        known.note_referral("a:1", &split("d:1"));

        let accepted =
            |history| ["a:1", "b:1", "c:1", "d:1"].map(|at| known.check_leader(at, history).is_ok());
        assert_eq!(accepted("ours"), [true; 4]);
        assert_eq!(accepted("other"), [true, false, false, true]);
        assert_eq!(accepted(""), [true, false, false, true]);
    }

    proptest! {
        #[test]
        fn a_list_round_trips_unless_it_is_truncated(
            history in "[0-9a-f]{16}",
            masters in prop::collection::vec("[a-z.]{1,20}:7100", 1..7),
        ) {
            let home = tempfile::tempdir().unwrap();
            let path = home.path().join("list");
            let list = List { history, retired: masters[1..].to_vec(), masters };
            Place::inside(home.path().to_owned()).write("list", &list).unwrap();
            prop_assert_eq!(List::read(&path), Some(list));

            let text = fs::read(&path).unwrap();
            fs::write(&path, &text[..text.len() - 2]).unwrap();
            prop_assert_eq!(List::read(&path), None);
        }
    }
}
