//! Calls: which program asks for a change. A mount says so, because a lost lock stops only its holders.

use dfs_proto::InodeNo;
use std::cell::RefCell;
use std::marker::PhantomData;
use std::sync::{Arc, OnceLock};

thread_local! {
    static OF_THREAD: RefCell<Option<Arc<Call>>> = const { RefCell::new(None) };
}

tokio::task_local! {
    static OF_TASK: Option<Arc<Call>>;
}

/// A process of the client's machine.
#[derive(Clone, Copy, Debug, Default)]
pub struct Process {
    /// 0 stands for all processes of one user that cannot be told apart. `group` is then that user.
    pub id: u32,
    /// Its process group.
    pub group: u32,
    /// When it was seen, for [`Program::has_ended`]: a process that started later has only reused the id.
    pub seen: u64,
    /// It stands for many programs, and its end cannot be waited for.
    pub is_shared: bool,
}

impl Process {
    /// Callers about whom nothing is known.
    pub const UNKNOWN: Self = Self { id: 0, group: u32::MAX, seen: 0, is_shared: true };

    /// Whether two sightings may be of the same process.
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        let is_unknown = self.group == Self::UNKNOWN.group || other.group == Self::UNKNOWN.group;
        self.id == other.id && (self.group == other.group || is_unknown)
    }
}

/// A calling process, and those whose locks it may rely on.
#[derive(Debug)]
pub struct Program {
    /// The process, its parent and so on, as far as they are in one process group.
    pub lineage: Vec<Process>,
    /// The locked files of which it has inherited a descriptor from a process outside its lineage.
    pub inherited: Vec<InodeNo>,
    /// It may block, so it is called under no lock.
    pub has_ended: fn(&Process) -> bool,
}

impl Program {
    pub(super) fn descends_from(&self, ancestor: &Process) -> bool {
        self.lineage.iter().any(|process| process.is(ancestor))
    }

    pub(super) fn is(&self, other: &Self) -> bool {
        let is_same_process = self.lineage.first().zip(other.lineage.first()).is_some_and(|(a, b)| a.is(b));
        is_same_process && self.lineage.len() == other.lineage.len() && self.inherited == other.inherited
    }
}

/// What a call is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// It changes a file or a name.
    Change,
    /// It adds a name that must not exist, which a program may use as a lock.
    Bid,
    /// It asks for an flock or an fcntl lock.
    Lock,
    /// Its program has lost a lock that this client does not know of, so it must change nothing.
    Refused,
}

/// One system call. It lives as long as any of its effects may still have to be stopped.
#[derive(Debug)]
pub struct Call {
    pub(super) program: Arc<Program>,
    pub(super) purpose: Purpose,
    /// Calls are numbered in the order of their arrival.
    pub(super) number: u64,
    /// For a bid: the turnover of its directory before it (`names.rs`).
    pub(super) turnover: OnceLock<u64>,
    /// Counts the calls that stand for a lock.
    pub(super) _lock: Option<Arc<()>>,
}

/// Until this is dropped, the thread works for one call.
#[must_use]
pub struct EnteredCall {
    _stays_on_its_thread: PhantomData<*const ()>,
}

impl Drop for EnteredCall {
    fn drop(&mut self) {
        OF_THREAD.set(None);
    }
}

impl Call {
    /// The call for which this task works, or else this thread.
    pub(super) fn current() -> Option<Arc<Self>> {
        OF_TASK.try_with(Clone::clone).unwrap_or_else(|_| OF_THREAD.with_borrow(Clone::clone))
    }

    /// Makes it the current call of this thread. Calls do not nest.
    pub fn enter(self: Arc<Self>) -> EnteredCall {
        OF_THREAD.set(Some(self));
        EnteredCall { _stays_on_its_thread: PhantomData }
    }

    /// Keeps the current call for work that may continue on another thread.
    pub fn carry<F: Future>(work: F) -> impl Future<Output = F::Output> {
        OF_TASK.scope(Self::current(), work)
    }
}
