//! Tells the client which program makes each call that changes something, and on whose locks it may rely.
//!
//! That is decided before a lock is lost, because the process may have ended by then. A process relies on the
//! locks of its ancestors in its process group, and on those whose descriptor it has inherited. So the commands
//! of a script rely on the script's locks, but the script does not rely on those of its commands.

use super::{FOREIGN, is_thread_of};
use crate::fuse::caller::Caller;
use crate::fuse::ops::files::{File, WriteTo};
use crate::fuse::state::MountState;
use crate::procfs::{self, Role};
use dfs_client::internal::{EnteredCall, Holding, LockKey, Process, Program, Purpose};
use dfs_proto::InodeNo;
use fuser::Request;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a thread's program is reused, unless the client's generation of losses changes.
const CACHED_FOR: Duration = Duration::from_secs(1);
const CACHED_MAX: usize = 1024;

#[derive(Clone)]
struct Cached {
    read: Instant,
    loss_generation: u64,
    program: Option<Arc<Program>>,
}

/// By thread and user.
static CACHE: Mutex<BTreeMap<(u32, u32), Cached>> = Mutex::new(BTreeMap::new());

/// All processes of a user that this mount cannot inspect.
fn foreign(uid: u32) -> Process {
    Process { id: FOREIGN, group: uid, ..Process::UNKNOWN }
}

fn program(lineage: Vec<Process>, inherited: Vec<InodeNo>) -> Arc<Program> {
    Arc::new(Program { lineage, inherited, has_ended: procfs::has_ended })
}

/// What the ancestry of a process says about its descriptors of a locked file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kinship {
    /// They do not matter: it is a holder anyway, or a stranger to a lock that is not lost.
    Irrelevant,
    /// One that it has not opened itself comes from a holder.
    Related,
    /// It may be a daemon that a holder has started.
    Unknown,
}

/// `lineage`: a process and its ancestors in its group. `further`: its other ancestors.
fn kinship(holding: &Holding, lineage: &[Process], further: &[Process]) -> Kinship {
    let is_holder = |process: &Process| holding.processes.iter().any(|holder| holder.is(process));
    // A holder may have changed its group since.
    let is_related = |process: &Process| {
        let is_in_group = |holder: &Process| holding.is_lost && holder.group == process.group;
        holding.processes.iter().any(|holder| holder.id == process.id || is_in_group(holder))
    };

    if lineage.iter().any(is_holder) {
        Kinship::Irrelevant
    } else if holding.is_orphaned || lineage.iter().chain(further).any(is_related) {
        Kinship::Related
    } else if holding.is_lost {
        Kinship::Unknown
    } else {
        Kinship::Irrelevant
    }
}

impl MountState {
    /// Call it first in the callback of a request that changes something, and keep the result until its end.
    pub fn begin_change(&self, request: &Request) -> Option<EnteredCall> {
        self.begin_call(Caller::of(request), Purpose::Change)
    }

    /// The same for a request that adds a name. `is_exclusive`: it fails if the name exists.
    pub fn begin_naming(&self, request: &Request, is_exclusive: bool) -> Option<EnteredCall> {
        self.begin_call(Caller::of(request), if is_exclusive { Purpose::Bid } else { Purpose::Change })
    }

    /// The same for a write. The kernel does not say who has changed a mapping, so its opener stands for them.
    pub fn begin_write(&self, request: &Request, to: WriteTo) -> Option<EnteredCall> {
        let mut caller = Caller::of(request);
        if to.is_write_back() {
            caller.thread = self.files.get(to.handle)?.opener;
        }
        self.begin_call(caller, Purpose::Change)
    }

    /// The same for a request for a lock.
    pub fn begin_lock(&self, request: &Request, file: &File, owner: u64) -> Option<EnteredCall> {
        let program = self.program_of(Caller::of(request))?;
        let opener = procfs::ancestry(file.opener).next().map(|opener| opener.process);
        Some(self.client.begin_lock_call(program, (file.open.ino, owner), opener).enter())
    }

    /// After a takeover, only the processes that took the locks are known.
    pub fn restore_lock_holders(&self) {
        for lock in self.client.held_locks() {
            let lineage = match procfs::ancestry(lock.pid).next() {
                Some(taker) if taker.role == Role::NfsServer => continue,
                Some(taker) => vec![taker.process],
                None if lock.pid == FOREIGN => vec![Process::UNKNOWN],
                None => Vec::new(),
            };
            let key = (InodeNo(lock.ino), lock.owner);
            drop(self.client.begin_lock_call(program(lineage, Vec::new()), key, None));
        }
    }

    fn begin_call(&self, caller: Caller, purpose: Purpose) -> Option<EnteredCall> {
        let has_crashed_locks = self.crash.has_lost_locks();
        if purpose == Purpose::Change && !has_crashed_locks && !self.client.has_lock_holders() {
            return None;
        }

        let program = self.program_of(caller)?;
        let has_lost_lock = |process: &Process| self.check_crashed_locks(process.id, None).is_err();
        let is_refused = has_crashed_locks && program.lineage.iter().any(has_lost_lock);
        Some(self.client.begin_call(program, if is_refused { Purpose::Refused } else { purpose }).enter())
    }

    /// None: an NFS server. It does not show for which client it acts, and one client's lock must not stop all.
    fn program_of(&self, caller: Caller) -> Option<Arc<Program>> {
        let key = (caller.thread, caller.uid);
        let loss_generation = self.client.loss_generation();
        if let Some(cached) = CACHE.lock().get(&key)
            && cached.loss_generation == loss_generation
            && cached.read.elapsed() < CACHED_FOR
        {
            return cached.program.clone();
        }

        let program = self.read_program(caller);
        let mut cache = CACHE.lock();
        if cache.len() >= CACHED_MAX {
            cache.clear();
        }
        cache.insert(key, Cached { read: Instant::now(), loss_generation, program: program.clone() });
        program
    }

    fn read_program(&self, caller: Caller) -> Option<Arc<Program>> {
        let mut ancestry = procfs::ancestry(caller.thread).peekable();
        let Some(own) = ancestry.next() else { return Some(program(vec![foreign(caller.uid)], Vec::new())) };
        match own.role {
            Role::NfsServer => return None,
            Role::SmbServer => return Some(program(vec![own.process], Vec::new())),
            Role::Itself => {}
        }

        let mut lineage = vec![own.process];
        while let Some(ancestor) = ancestry.next_if(|ancestor| ancestor.process.group == own.process.group) {
            lineage.push(ancestor.process);
        }

        let holdings = self.client.lock_holders();
        if holdings.is_empty() {
            return Some(program(lineage, Vec::new()));
        }

        let further: Vec<Process> = ancestry.map(|ancestor| ancestor.process).collect();
        let inherited = |holding: &Holding| self.inherited_file(caller.thread, holding, &lineage, &further);
        let inherited: BTreeSet<InodeNo> = holdings.iter().filter_map(inherited).collect();
        Some(program(lineage, inherited.into_iter().collect()))
    }

    /// The file of a lock, if a thread has inherited its descriptor. `/proc` shows only that it has some
    /// descriptor of that file, so the file's other handles must be ruled out.
    fn inherited_file(
        &self,
        thread: u32,
        holding: &Holding,
        lineage: &[Process],
        further: &[Process],
    ) -> Option<InodeNo> {
        let LockKey::File { ino, owner } = holding.lock else { return None };
        let kinship = kinship(holding, lineage, further);
        if kinship == Kinship::Irrelevant {
            return None;
        }

        let is_holder = |process: &Process| holding.processes.iter().any(|holder| holder.id == process.id);
        let may_be_its_own = |file: &File| {
            let mut below_holder = lineage.iter().chain(further).take_while(|process| !is_holder(process));
            kinship == Kinship::Unknown || below_holder.any(|process| is_thread_of(file.opener, process.id))
        };
        let is_other_handle = |file: &File| file.open.ino == ino && !file.lockers.save().contains(&owner);
        if self.files.any(|file| is_other_handle(file) && may_be_its_own(file)) {
            return None;
        }

        let node = self.inodes.node(ino).ok()?;
        procfs::opened_through(thread, node.0, &self.mounts.seen_by(thread)).next().map(|_| ino)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn processes(all: &[(u32, u32)]) -> Vec<Process> {
        all.iter().map(|&(id, group)| Process { id, group, ..Process::default() }).collect()
    }

    #[test]
    fn descriptors_matter_only_where_the_lineage_does_not_tell() {
        let of = |holders: &[(u32, u32)], is_lost| {
            let lock = LockKey::File { ino: InodeNo(7), owner: 1 };
            let holding =
                Holding { lock, processes: processes(holders), is_lost, is_orphaned: holders.is_empty() };
            kinship(&holding, &processes(&[(30, 20), (20, 20)]), &processes(&[(10, 10), (1, 1)]))
        };
        assert_eq!(of(&[(20, 20)], true), Kinship::Irrelevant, "it is stopped anyway");
        assert_eq!(of(&[(99, 99)], false), Kinship::Irrelevant);
        assert_eq!(of(&[(10, 10)], false), Kinship::Related, "a holder has started it in another group");
        assert_eq!(
            of(&[(30, 10)], false),
            Kinship::Related,
            "it has left the group in which it took the lock"
        );
        assert_eq!(of(&[(25, 20)], true), Kinship::Related, "its parent may have ended");
        assert_eq!([of(&[], false), of(&[(99, 99)], true)], [Kinship::Related, Kinship::Unknown]);
    }
}
