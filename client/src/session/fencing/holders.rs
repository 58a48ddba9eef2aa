//! Lock holders: which programs rely on which locks, and which calls a lost lock stops. No I/O.
//!
//! A lock may guard any file, so its loss stops every change that its holders have asked for since they took
//! it, and all further ones until they give it up or end. Other programs are not concerned.
//!
//! ```text
//!   calls of a holder   ──a──┬──b────c──┬──d────e──┬──f──▶     b and c, unless they have taken effect,
//!                          taken       lost     given up       and d and e are stopped
//! ```

use super::calls::{Call, Process, Program, Purpose};
use bytes::Bytes;
use dfs_proto::InodeNo;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// How many losses are remembered after their end, for calls that began before it and still wait.
const ENDED_MAX: usize = 4096;
/// How many programs are remembered as writers of one file. Those without a lock are forgotten first.
const WRITERS_MAX: usize = 256;
/// How many processes are remembered as holders of one owner's locks.
const PROCESSES_MAX: usize = 16;
/// The end of a lock that has not been given up.
const OPEN: u64 = u64::MAX;

/// What a program uses as a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockKey {
    /// The locks of one owner on a file.
    File {
        /// The locked file.
        ino: InodeNo,
        /// The kernel's lock owner.
        owner: u64,
    },
    /// A name that only one caller can create.
    Name {
        /// Its directory.
        dir: InodeNo,
        /// The name there.
        name: Bytes,
    },
}

/// A lock that is held or was lost, and the processes that have taken it or opened its descriptor.
#[derive(Clone, Debug)]
pub struct Holding {
    /// What is held.
    pub lock: LockKey,
    /// Who holds it.
    pub processes: Vec<Process>,
    /// Another client may have it now.
    pub is_lost: bool,
    /// Those processes have all ended, so the lock belongs to others that have inherited its descriptor.
    pub is_orphaned: bool,
}

/// The calls that are made under a lock.
#[derive(Clone, Debug)]
struct Section {
    lock: LockKey,
    processes: Vec<Process>,
    /// The number of the call that took the lock, and of the first one after it was given up.
    since: u64,
    until: u64,
}

impl Section {
    /// Whether it has any of a program's calls with numbers from `first` to `last`.
    fn overlaps(&self, program: &Program, first: u64, last: u64) -> bool {
        let has_descriptor =
            matches!(&self.lock, LockKey::File { ino, .. } if program.inherited.contains(ino));
        let relies = || has_descriptor || self.processes.iter().any(|one| program.descends_from(one));
        self.since <= last && first < self.until && relies()
    }

    fn has(&self, call: &Call) -> bool {
        self.overlaps(&call.program, call.number, call.number)
    }

    fn is_of_name(&self, dir: InodeNo, name: &[u8]) -> bool {
        matches!(&self.lock, LockKey::Name { dir: own_dir, name: own } if *own_dir == dir && own == name)
    }

    fn is_of_any_name(&self) -> bool {
        matches!(self.lock, LockKey::Name { .. })
    }
}

/// A lock that has not been given up.
#[derive(Debug)]
struct Held {
    section: Section,
    /// The last call that asked for it.
    call: Arc<Call>,
    /// Once it is lost: the first call that was refused on its arrival.
    told: Option<u64>,
    is_orphaned: bool,
}

impl Held {
    fn new(lock: LockKey, call: &Arc<Call>, processes: Vec<Process>) -> Self {
        let section = Section { lock, processes, since: call.number, until: OPEN };
        Self { section, call: Arc::clone(call), told: None, is_orphaned: false }
    }

    fn holding(&self, is_lost: bool) -> Holding {
        let Section { lock, processes, .. } = self.section.clone();
        Holding { is_orphaned: self.is_orphaned || processes.is_empty(), lock, processes, is_lost }
    }
}

/// A program that may have buffered changes of a file.
#[derive(Debug)]
struct Writer {
    first: u64,
    last: Arc<Call>,
}

#[derive(Debug, Default)]
struct Tables {
    /// By inode and owner.
    held: BTreeMap<(InodeNo, u64), Held>,
    lost: Vec<Held>,
    /// Lost locks that have been given up.
    ended: VecDeque<Section>,
    unreported: Vec<Holding>,
    writers: BTreeMap<InodeNo, VecDeque<Writer>>,
}

impl Tables {
    fn stops(&self, program: &Program, first: u64, last: u64) -> bool {
        let mut sections = self.lost.iter().map(|lost| &lost.section).chain(&self.ended);
        sections.any(|section| section.overlaps(program, first, last))
    }
}

/// The lock holders of one client. The mutex is a leaf lock.
#[derive(Debug, Default)]
pub(crate) struct Holders {
    next_call: AtomicU64,
    /// No call from this number on is stopped, so a check needs no lock while nothing is lost.
    stopped_until: AtomicU64,
    /// It rises whenever a loss begins or ends, or a lock is orphaned.
    generation: AtomicU64,
    /// Each call that stands for a lock has a reference.
    locks: Arc<()>,
    tables: Mutex<Tables>,
}

/// Whether more than a table refers to a call.
fn is_running(call: &Arc<Call>) -> bool {
    Arc::strong_count(call) > 1
}

impl Holders {
    /// Whether any program has a lock, a bid that is not answered, or a loss. If not, no change needs a call.
    pub fn has_any(&self) -> bool {
        Arc::strong_count(&self.locks) > 1
    }

    pub fn has_losses(&self) -> bool {
        self.stopped_until.load(Ordering::SeqCst) == OPEN
    }

    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }

    pub fn begin(&self, program: Arc<Program>, purpose: Purpose) -> Arc<Call> {
        let stands_for_lock = matches!(purpose, Purpose::Bid | Purpose::Lock);
        let call = Call {
            program,
            purpose,
            number: self.next_call.fetch_add(1, Ordering::SeqCst),
            turnover: OnceLock::new(),
            _lock: stands_for_lock.then(|| Arc::clone(&self.locks)),
        };

        if self.has_losses() && purpose != Purpose::Lock {
            self.tell(&call);
        }
        Arc::new(call)
    }

    /// A shared process would be stopped for good by a name that it never removes, so one refusal ends that.
    fn tell(&self, call: &Call) {
        let mut tables = self.tables.lock();
        for lost in tables.lost.iter_mut().filter(|lost| lost.section.has(call)) {
            lost.told.get_or_insert(call.number);
        }

        self.end(&mut tables, call.number + 1, |lost| {
            let is_shared = lost.section.processes.iter().all(|process| process.is_shared);
            lost.section.is_of_any_name() && is_shared && lost.told.is_some()
        });
    }

    pub fn stops(&self, call: &Call) -> bool {
        let may_be_stopped = call.number < self.stopped_until.load(Ordering::SeqCst);
        call.purpose == Purpose::Refused
            || (may_be_stopped && self.tables.lock().stops(&call.program, call.number, call.number))
    }

    /// Records that a call is about to change a file's data. False: it is stopped.
    pub fn admit(&self, call: &Arc<Call>, ino: InodeNo) -> bool {
        let mut tables = self.tables.lock();
        // Under the mutex, so that a loss either stops the call here or finds it among the writers.
        let may_be_stopped = call.number < self.stopped_until.load(Ordering::SeqCst);
        let is_stopped = may_be_stopped && tables.stops(&call.program, call.number, call.number);
        if is_stopped || call.purpose == Purpose::Refused {
            return false;
        }

        let Tables { writers, held, .. } = &mut *tables;
        let writers = writers.entry(ino).or_default();
        match writers.iter_mut().rfind(|writer| writer.last.program.is(&call.program)) {
            Some(writer) => {
                writer.first = writer.first.min(call.number);
                if call.number > writer.last.number {
                    writer.last = Arc::clone(call);
                }
            }
            None => writers.push_back(Writer { first: call.number, last: Arc::clone(call) }),
        }
        if writers.len() > WRITERS_MAX {
            let has_lock = |Writer { first, last }: &Writer| {
                held.values().any(|held| held.section.overlaps(&last.program, *first, last.number))
            };
            writers.remove(writers.iter().position(|writer| !has_lock(writer)).unwrap_or(0));
        }
        true
    }

    /// The files that may buffer changes of stopped calls.
    pub fn stopped_files(&self) -> Vec<InodeNo> {
        let tables = self.tables.lock();
        let is_stopped =
            |writer: &Writer| tables.stops(&writer.last.program, writer.first, writer.last.number);
        let stopped = tables.writers.iter().filter(|(_, writers)| writers.iter().any(is_stopped));
        stopped.map(|(ino, _)| *ino).collect()
    }

    /// Forgets the writers of files that buffer nothing.
    pub fn forget_writers(&self, buffers: impl Fn(InodeNo) -> bool) {
        let last_if_idle = |writers: &VecDeque<Writer>| {
            let is_idle = !writers.iter().any(|writer| is_running(&writer.last));
            is_idle.then(|| writers.iter().map(|writer| writer.last.number).max())
        };
        let idle: Vec<_> = {
            let tables = self.tables.lock();
            tables.writers.iter().filter_map(|(ino, writers)| Some((*ino, last_if_idle(writers)?))).collect()
        };

        for (ino, last) in idle.into_iter().filter(|(ino, _)| !buffers(*ino)) {
            let mut tables = self.tables.lock();
            // A write may have come since.
            if tables.writers.get(&ino).and_then(last_if_idle) == Some(last) {
                tables.writers.remove(&ino);
            }
        }
    }

    /// A call asks for a lock on a file, through a descriptor that `opener` has opened.
    pub fn take(&self, call: &Arc<Call>, ino: InodeNo, owner: u64, opener: Option<Process>) {
        let mut tables = self.tables.lock();
        let first = || Held::new(LockKey::File { ino, owner }, call, Vec::new());
        let held = tables.held.entry((ino, owner)).or_insert_with(first);
        held.call = Arc::clone(call);
        held.is_orphaned = false;

        let processes = &mut held.section.processes;
        for process in call.program.lineage.first().into_iter().chain(&opener) {
            processes.retain(|known| !known.is(process));
            processes.push(*process);
        }
        // A shell that keeps a descriptor starts a new process for each flock. The opener comes last.
        processes.drain(..processes.len().saturating_sub(PROCESSES_MAX));
    }

    /// Forgets the owners that have no locks and ask for none.
    pub fn forget_owners(&self, has_locks: impl Fn(InodeNo, u64) -> bool) {
        self.tables
            .lock()
            .held
            .retain(|(ino, owner), held| is_running(&held.call) || has_locks(*ino, *owner));
    }

    /// Finds the held locks whose processes have all ended.
    pub fn find_orphans(&self) {
        let check_of = |(key, held): (&(InodeNo, u64), &Held)| {
            (*key, held.call.program.has_ended, held.section.processes.clone())
        };
        let checks: Vec<_> =
            self.tables.lock().held.iter().filter(|(_, held)| !held.is_orphaned).map(check_of).collect();

        // One process may have thousands of locks.
        let mut known = BTreeMap::new();
        for (key, has_ended, processes) in checks {
            let is_orphaned =
                processes.iter().all(|one| *known.entry(one.id).or_insert_with(|| has_ended(one)));
            if is_orphaned && let Some(held) = self.tables.lock().held.get_mut(&key) {
                held.is_orphaned = true;
                self.generation.fetch_add(1, Ordering::SeqCst);
            }
        }
    }

    /// The locks on files that are held or lost.
    pub fn file_locks(&self) -> Vec<Holding> {
        let tables = self.tables.lock();
        let held = tables.held.values().map(|held| held.holding(false));
        let lost = tables.lost.iter().filter(|lost| !lost.section.is_of_any_name());
        held.chain(lost.map(|lost| lost.holding(true))).collect()
    }

    pub fn lose_file(&self, ino: InodeNo, owner: u64) {
        let mut tables = self.tables.lock();
        if let Some(held) = tables.held.remove(&(ino, owner)) {
            self.lose(&mut tables, held);
        }
    }

    /// Another client has had the name that `bid` added. `release`: the call that has removed it again.
    pub fn lose_name(&self, lock: LockKey, bid: &Arc<Call>, holder: Process, release: Option<&Call>) {
        let mut tables = self.tables.lock();
        if tables.lost.iter().any(|lost| Arc::ptr_eq(&lost.call, bid)) {
            return;
        }

        self.lose(&mut tables, Held::new(lock, bid, vec![holder]));
        if let Some(release) = release {
            self.end(&mut tables, release.number + 1, |lost| Arc::ptr_eq(&lost.call, bid));
        }
    }

    fn lose(&self, tables: &mut Tables, held: Held) {
        tables.unreported.push(held.holding(true));
        tables.lost.push(held);
        self.stopped_until.store(OPEN, Ordering::SeqCst);
        self.generation.fetch_add(1, Ordering::SeqCst);
    }

    fn end(&self, tables: &mut Tables, until: u64, has_ended: impl Fn(&Held) -> bool) {
        let ended = tables.lost.extract_if(.., |lost| has_ended(lost));
        let ended = ended.map(|lost| Section { until, ..lost.section }).collect();
        self.remember(tables, ended);
    }

    fn remember(&self, tables: &mut Tables, ended: Vec<Section>) {
        if ended.is_empty() {
            return;
        }
        tables.ended.extend(ended);
        tables.ended.drain(..tables.ended.len().saturating_sub(ENDED_MAX));

        let sections = tables.lost.iter().map(|lost| &lost.section).chain(&tables.ended);
        let last = sections.map(|section| section.until).max();
        self.stopped_until.store(last.unwrap_or(0), Ordering::SeqCst);
        self.generation.fetch_add(1, Ordering::SeqCst);
    }

    /// Ends losses for the calls from `until` on. None: for those that have not begun.
    fn end_at(&self, until: Option<u64>, has_ended: impl Fn(&Held) -> bool) {
        if self.has_losses() {
            let until = until.unwrap_or_else(|| self.next_call.load(Ordering::SeqCst));
            self.end(&mut self.tables.lock(), until, has_ended);
        }
    }

    /// An owner has given up its lost locks on a file. None: every owner.
    pub fn release_file(&self, file: InodeNo, of: Option<u64>) {
        self.end_at(None, |lost| match lost.section.lock {
            LockKey::File { ino, owner } => ino == file && of.is_none_or(|of| of == owner),
            LockKey::Name { .. } => false,
        });
    }

    /// A process has closed a descriptor with lost locks, which others may still have.
    pub fn leave_file(&self, ino: InodeNo, owner: u64, process: u32) {
        self.drop_processes(|lock, one| *lock == LockKey::File { ino, owner } && one.id == process);
    }

    /// A call removes a name. If its program has lost that name, the call is stopped, and later ones are not.
    pub fn release_name(&self, call: &Call, dir: InodeNo, name: &[u8]) {
        self.end_at(None, |lost| lost.section.is_of_name(dir, name) && lost.section.has(call));
    }

    /// A call adds a name. If its program knows that it has lost that name, it starts afresh.
    pub fn bid_again(&self, call: &Call, dir: InodeNo, name: &[u8]) {
        self.end_at(Some(call.number), |lost| {
            let was_told = lost.told.is_some_and(|told| told < call.number);
            was_told && lost.section.is_of_name(dir, name) && lost.section.has(call)
        });
    }

    /// A bid that seemed lost had been applied in time.
    pub fn confirm_name(&self, bid: &Arc<Call>) {
        self.end_at(Some(bid.number), |lost| Arc::ptr_eq(&lost.call, bid));
    }

    /// Forgets the holders of lost locks that have ended. A lost name ends with its holder.
    pub fn forget_ended(&self) {
        let check_of = |lost: &Held| (lost.call.program.has_ended, lost.section.processes.clone());
        let checks: Vec<_> = self.tables.lock().lost.iter().map(check_of).collect();
        let ended: Vec<Process> =
            checks.into_iter().flat_map(|(has_ended, all)| all.into_iter().filter(has_ended)).collect();

        self.drop_processes(|_, process| ended.iter().any(|one| one.is(process) && one.seen == process.seen));
        self.end_at(None, |lost| lost.section.is_of_any_name() && lost.section.processes.is_empty());
    }

    /// The calls that these processes have begun so far stay stopped.
    fn drop_processes(&self, leaves: impl Fn(&LockKey, &Process) -> bool) {
        let mut tables = self.tables.lock();
        let until = self.next_call.load(Ordering::SeqCst);
        let mut ended = Vec::new();
        for Held { section, .. } in &mut tables.lost {
            let processes: Vec<Process> =
                section.processes.extract_if(.., |process| leaves(&section.lock, process)).collect();
            if !processes.is_empty() {
                ended.push(Section { processes, until, ..section.clone() });
            }
        }
        self.remember(&mut tables, ended);
    }

    pub fn take_unreported(&self) -> Vec<Holding> {
        std::mem::take(&mut self.tables.lock().unreported)
    }
}

#[cfg(test)]
#[path = "holders_tests.rs"]
pub(super) mod tests;
