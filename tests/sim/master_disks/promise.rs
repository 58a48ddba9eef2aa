//! I25: a master recovers what it has acknowledged, or refuses to start.

use crate::storage::{DATA, SimStorage};
use crate::workload::Violation;
use dfs_master::raft::RaftConfig;
use dfs_master::raft::log::{LogState, LogStore, StoredPayload};
use dfs_master::raft::startup::{DataDirectory, Opened};
use dfs_master::storage::raft_meta::LogId;
use dfs_master::storage::state_store::opening::StoreOptions;
use std::path::Path;

/// What a master must still have after a restart.
pub struct Promise {
    state: LogState,
    entries: Vec<(LogId, StoredPayload)>,
}

/// What happened to a disk besides crashes and the errors that it reported.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Harm {
    None,
    /// A checkpoint or a small file may have been damaged earlier, and not read since.
    Latent,
    /// Any file may be damaged.
    Damage,
    /// The last writes may be gone without a trace. Only the other masters can tell.
    Rollback,
}

impl Promise {
    /// A log shows only what it has acknowledged. A leader may be about to truncate the entries that are
    /// neither committed nor its own.
    pub fn of(log: &LogStore) -> Result<Self, Violation> {
        let state = log.state().map_err(|error| error.to_string())?;
        let is_of_the_leader =
            |last: &LogId| state.vote.is_some_and(|vote| *vote.leader_id() == last.leader_id);
        let end = state.last.filter(is_of_the_leader).max(state.committed).map_or(0, |id| id.index + 1);

        let entries = log.read(0..end, usize::MAX).map_err(|error| error.to_string())?;
        Ok(Self { state, entries })
    }

    fn check(&self, opened: &Opened, may_give_up_log: bool) -> Result<(), String> {
        let found = opened.log.state().map_err(|error| error.to_string())?;
        if may_give_up_log && opened.joining.active() {
            let leader = |state: &LogState| state.vote.map(|vote| *vote.leader_id());
            return if leader(&found) >= leader(&self.state) { Ok(()) } else { Err("its vote".to_owned()) };
        }
        if found.vote < self.state.vote {
            return Err("its vote".to_owned());
        }

        for entry in self.entries.iter().filter(|(id, _)| Some(*id) > found.purged) {
            let index = entry.0.index;
            if opened.log.read(index..index + 1, 0).map_err(|error| error.to_string())?.first() != Some(entry)
            {
                return Err(format!("entry {index}"));
            }
        }
        Ok(())
    }
}

/// Whether the last log file has the format of level 8.
pub fn has_new_format(storage: &SimStorage) -> bool {
    let last = storage.disk.paths().into_iter().rfind(|path| is_log_file(path));
    storage.disk.any(|path, bytes| Some(path) == last.as_deref() && bytes.to_vec().starts_with(b"dfsL"))
}

pub fn is_log_file(path: &Path) -> bool {
    path.parent() == Some(&Path::new(DATA).join("log")) && path.extension().is_some_and(|end| end == "wal")
}

/// Opens a copy of a stopped master's storage, and compares it with the promise. False: it is refused, for a
/// good reason.
pub fn check(
    storage: &SimStorage,
    config: &RaftConfig,
    promise: Option<&Promise>,
    harm: Harm,
) -> Result<bool, Violation> {
    let id = config.id;
    let copy = storage.copy().map_err(|error| error.to_string())?;
    let options = StoreOptions { engine: None, cache_bytes: 0 };
    let offline = DataDirectory::offline(&config.dir, &config.cluster_id, id, options);
    let directory = DataDirectory { has_others: true, storage: copy.setting(), ..offline };

    let opened = match directory.open(&copy.inspection()).map_err(|error| error.to_string()) {
        Ok(opened) => opened,
        Err(line) if line.contains('\n') => return Err(format!("a refusal of several lines: {line}")),
        Err(_) if harm >= Harm::Damage => return Ok(false),
        // Below level 8, a hole in a write of several entries looks like damage.
        Err(line) if !has_new_format(storage) && line.contains("whole records follow") => return Ok(false),
        Err(line) => {
            return Err(format!("I25: master {id} refuses a directory that nothing has damaged: {line}"));
        }
    };

    let is_damaged = |path: &Path, _: &_| path.extension().is_some_and(|end| end == "damaged");
    if harm == Harm::None && (copy.has_given_up_its_log() || copy.disk.any(is_damaged)) {
        return Err(format!("I25: master {id} has lost a checkpoint that nothing has damaged"));
    }

    if let Some(promise) = promise.filter(|_| harm < Harm::Rollback) {
        let kept = promise.check(&opened, harm >= Harm::Latent);
        kept.map_err(|what| format!("I25: master {id} starts without {what}, which it had acknowledged"))?;
    }
    Ok(true)
}
