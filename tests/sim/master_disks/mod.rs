//! Faults of the masters' disks, in a group of three that writes all the time: crashes at any call, failed
//! syncs, full disks, flipped bits, and writes that are torn, reordered, lost or misplaced.
//!
//! Before each restart `promise.rs` checks what the master would recover. One that refuses to start gets an
//! empty disk, as its message advises. After each fault every master must have every acknowledged row. The
//! medium damages the files of only one master, so a majority stays intact.

mod promise;

use crate::disk::trap::{Effect, Trap};
use crate::group::{Group, Setup};
use crate::seeds::Report;
use crate::storage::{Crashed, DATA, SimStorage};
use crate::workload::Violation;
use promise::{Harm, Promise};
use rand::{Rng, RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const ALL_CUT: &str = "all masters lost their power";
const CRASHED_STARTING: &str = "a master crashed while it started or caught up";
const TORN: &str = "a write was torn";
const LOST: &str = "an unsynced write was lost";
const REORDERED: &str = "writes were reordered";
const NAME_LOST: &str = "an unsynced name was lost";
const REDO_JOURNAL: &str = "a kill left a redo journal";
const SYNC_FAILED: &str = "a failed sync stopped a master";
const FULL: &str = "a disk became full";
const FLIPPED: &str = "a bit flipped";
const REPEATED: &str = "a record took the place of another";
const SYNCED_WRITE_LOST: &str = "a synced write was lost";
const MISPLACED: &str = "a write was misplaced";
const REFUSED: &str = "a master refused to start and was rebuilt";
const GAVE_UP_LOG: &str = "a master gave up its log and was rebuilt";
const RAISED: &str = "the level rose to 8";
const FILE_PURGED: &str = "a log file was purged";
/// What the seeds together must have done.
pub const MUST: [&str; 17] = [
    ALL_CUT,
    CRASHED_STARTING,
    TORN,
    LOST,
    REORDERED,
    NAME_LOST,
    REDO_JOURNAL,
    SYNC_FAILED,
    FULL,
    FLIPPED,
    REPEATED,
    SYNCED_WRITE_LOST,
    MISPLACED,
    REFUSED,
    GAVE_UP_LOG,
    RAISED,
    FILE_PURGED,
];

const MASTERS: [u64; 3] = [1, 2, 3];
const ROUNDS: u32 = 10;
/// Less than a sector, several, and more than the sync journal takes.
const ROW_BYTES: [usize; 6] = [0, 0, 1_500, 1_500, 12_000, 18_000];
/// Parts of the paths at which traps strike.
const FILES: [&str; 7] = ["", ".wal", "JOURNAL", "/log", "/snapshots", "/state-", "PEERS"];
/// How long a trap may wait for its call, and a master for its start.
const AMBUSH: Duration = Duration::from_millis(1_500);
const START: Duration = Duration::from_millis(500);
/// Long enough for some elections.
const PHASE: Duration = Duration::from_secs(15);

struct Run<'a> {
    group: Group<'a>,
    random: SmallRng,
    /// The master whose medium damages files.
    unlucky: u64,
    harm: BTreeMap<u64, Harm>,
    promises: BTreeMap<u64, Promise>,
}

pub fn run(seed: u64) -> Result<Report, Violation> {
    let mut random = SmallRng::seed_from_u64(seed);
    let level = if seed.is_multiple_of(3) { 7 } else { 8 };
    let setup =
        Setup { level, reserve_bytes: 16 << 20, ..Setup::of(3, if seed % 4 == 3 { 400 } else { 25 }) };

    let group = Group::start_with(seed, &setup, |storage| {
        storage.set_sync_time(Duration::from_millis(random.random_range(0..4)));
        storage.set_log_file_bytes(if random.random() { 40 << 10 } else { 1 << 20 });
        if random.random_bool(0.3) {
            storage.make_durable();
        }
    })?;
    group.load.borrow_mut().failures = Some(BTreeMap::new());

    let unlucky = random.random_range(1..=3);
    let mut run = Run { group, random, unlucky, harm: BTreeMap::new(), promises: BTreeMap::new() };
    for round in 0..ROUNDS {
        if level == 7 && round == ROUNDS / 2 {
            run.group.load.borrow_mut().raise_to = Some(8);
            run.group.count(RAISED);
        }
        run.round().map_err(|violation| format!("round {round}: {violation}"))?;
    }

    let first_file = Path::new(DATA).join("log/r-00_000_000_000_000_000_000.wal");
    if !run.storage(1).disk.has(&first_file) {
        run.group.count(FILE_PURGED);
    }
    Ok(run.group.report())
}

impl Run<'_> {
    fn round(&mut self) -> Result<(), Violation> {
        self.group.load.borrow_mut().row_bytes = self.pick(&ROW_BYTES);
        let rows = self.random.random_range(1..30);
        self.must_write(rows)?;

        let any = self.pick(&MASTERS);
        match self.random.random_range(0..11) {
            0..=2 => self.crash(any)?,
            3 => self.cut_all(any)?,
            4 => self.fail_sync(any)?,
            5 => self.fill(any)?,
            6 | 7 => self.damage_stopped_master()?,
            8 => self.damage_write()?,
            9 => self.kill_in_batch(any)?,
            _ => self.damage_checkpoints()?,
        }

        self.check_running()?;
        let settled = self.group.settle();
        self.check_running()?;
        settled.map(drop)
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        *from.choose(&mut self.random).expect("not empty")
    }

    fn storage(&self, id: u64) -> Arc<SimStorage> {
        Arc::clone(&self.group.masters[&id].storage)
    }

    fn failure(&self, id: u64) -> Option<String> {
        self.group.load.borrow().failures.as_ref()?.get(&id).cloned()
    }

    fn check_running(&self) -> Result<(), Violation> {
        match MASTERS.into_iter().find_map(|id| Some((id, self.failure(id)?))) {
            Some((id, reason)) => Err(format!("I25: master {id} has stopped without need: {reason}")),
            None => Ok(()),
        }
    }

    fn must_write(&mut self, rows: usize) -> Result<(), Violation> {
        if self.group.write(rows, PHASE)? {
            return Ok(());
        }
        self.check_running()?;
        Err("a majority of intact masters acknowledges nothing".to_owned())
    }

    /// Runs until a trap on one of these kinds of file has struck, or for a while. Whether it has.
    fn ambush(&mut self, id: u64, files: &[&'static str], effect: Effect) -> Result<bool, Violation> {
        let trap = Trap { files: self.pick(files), skip: self.random.random_range(0..8), effect };
        self.spring(id, trap)
    }

    fn spring(&mut self, id: u64, trap: Trap) -> Result<bool, Violation> {
        let disk = self.storage(id).disk.clone();
        disk.set_trap(Some(trap));
        // With large rows, few checkpoints are due by themselves.
        if trap.files.starts_with("/s") || self.random.random() {
            self.group.begin_checkpoint(id);
        }

        let has_struck = self.group.run_until(AMBUSH, |_| !disk.has_trap())?;
        disk.set_trap(None);
        Ok(has_struck)
    }

    fn stop(&mut self, id: u64, loses_power: bool) -> Result<(), Violation> {
        if let Some(node) = self.group.node(id) {
            self.promises.insert(id, Promise::of(node.log())?);
        }
        self.group.stop(id);

        let storage = self.storage(id);
        let crashed =
            if loses_power { storage.cut_power(&mut self.random) } else { storage.kill(&mut self.random) };
        let Crashed { files, .. } = crashed.map_err(|error| error.to_string())?;

        for (event, has_happened) in [
            (TORN, files.writes_torn > 0),
            (LOST, files.writes_lost > 0),
            (REORDERED, files.writes_reordered > 0),
            (NAME_LOST, files.names_lost > 0),
            (REDO_JOURNAL, !loses_power && !storage.disk.named("PARTS").is_empty()),
        ] {
            if has_happened {
                self.group.count(event);
            }
        }
        Ok(())
    }

    fn suffer(&mut self, id: u64, harm: Harm) {
        self.harm.insert(id, harm);
    }

    /// Checks a stopped master's storage, replaces it if it is refused, and starts the master.
    fn restart(&mut self, id: u64) -> Result<(), Violation> {
        let storage = self.storage(id);
        let harm = self.harm.get(&id).copied().unwrap_or(Harm::None);
        let opens = promise::check(&storage, &self.group.masters[&id].config, self.promises.get(&id), harm)?;

        self.suffer(id, if opens { harm.min(Harm::Latent) } else { Harm::None });
        if !opens || harm == Harm::Rollback {
            self.promises.remove(&id);
        }
        if !opens {
            self.group.count(REFUSED);
            self.group.replace(id, &SimStorage::new())?;
        }

        self.group.restart(id);
        Ok(())
    }

    /// Restarts a master that has missed some entries, and may crash it again meanwhile.
    fn restart_later(&mut self, id: u64) -> Result<(), Violation> {
        let missed = self.pick(&[0, 3, 60]);
        self.must_write(missed)?;
        self.restart(id)?;

        for _ in 0..self.random.random_range(0..3) {
            let files = [FILES.as_slice(), &["STATE", "JOINING", "log.", "log.next"]].concat();
            if self.ambush(id, &files, Effect::Halt)? {
                self.group.count(CRASHED_STARTING);
            }
            let loses_power = self.random.random();
            self.stop(id, loses_power)?;
            self.restart(id)?;
        }
        self.group.run_for(START)
    }

    fn crash(&mut self, id: u64) -> Result<(), Violation> {
        let loses_power = self.random.random();
        self.ambush(id, &FILES, Effect::Halt)?;
        self.stop(id, loses_power)?;
        self.restart_later(id)
    }

    /// Kills a master while its state store has the redo journal, which may then be damaged.
    fn kill_in_batch(&mut self, id: u64) -> Result<(), Violation> {
        // Four calls put the journal in place. The next ones come in the middle of the batch and after it.
        let skip = self.pick(&[4, 4, 5]);
        self.spring(id, Trap { files: "/state-", skip, effect: Effect::Halt })?;
        self.stop(id, false)?;

        if id == self.unlucky && self.random.random() {
            self.storage(id).disk.rot(self.random.next_u64(), |path, _| path.ends_with("PARTS"));
        }
        self.restart_later(id)
    }

    fn cut_all(&mut self, first: u64) -> Result<(), Violation> {
        // Below level 8 several might refuse to start.
        if !MASTERS.into_iter().all(|id| promise::has_new_format(&self.storage(id))) {
            return self.crash(first);
        }

        self.group.count(ALL_CUT);
        self.ambush(first, &FILES, Effect::Halt)?;
        MASTERS.into_iter().try_for_each(|id| self.stop(id, true))?;
        MASTERS.into_iter().try_for_each(|id| self.restart(id))
    }

    /// The master restarts on the page cache, and loses its power later.
    fn fail_sync(&mut self, id: u64) -> Result<(), Violation> {
        self.ambush(id, &[".wal", ".wal", "JOURNAL", "/log", "/snapshots", ""], Effect::FailSync)?;
        self.group.run_for(START)?;
        if self.failure(id).is_some() {
            self.group.count(SYNC_FAILED);
            self.stop(id, false)?;
            self.restart(id)?;
            self.must_write(10)?;
            self.group.run_for(START)?;
        }

        self.check_running()?;
        self.stop(id, true)?;
        self.restart(id)
    }

    fn fill(&mut self, id: u64) -> Result<(), Violation> {
        if self.ambush(id, &FILES, Effect::Fill)? {
            self.group.count(FULL);
        }
        self.must_write(30)?;
        self.storage(id).disk.fill(false);
        Ok(())
    }

    /// Below level 8, damage to the last record can pass for a torn write.
    fn damage_of(&self, id: u64) -> Harm {
        if promise::has_new_format(&self.storage(id)) { Harm::Damage } else { Harm::Rollback }
    }

    fn damage_stopped_master(&mut self) -> Result<(), Violation> {
        let id = self.unlucky;
        let repeats = self.random.random_bool(0.4) && self.damage_of(id) == Harm::Damage;
        if repeats {
            // An election adds votes, which are of one length and follow no sequence.
            let leader = self.group.leader().map_or(id, |leader| leader.id);
            self.stop(leader, false)?;
            self.must_write(3)?;
            self.restart(leader)?;
            self.group.settle()?;
        }

        let loses_power = self.random.random();
        self.ambush(id, &FILES, Effect::Halt)?;
        self.stop(id, loses_power)?;
        self.suffer(id, self.damage_of(id));

        let disk = self.storage(id).disk.clone();
        let seed = self.random.next_u64();
        let files = self.pick(&[".wal", ".wal", "JOURNAL", ".snapshot", "IDENTITY", "STATE", "PEERS"]);
        if repeats {
            let last_file = disk.paths().into_iter().rfind(|path| promise::is_log_file(path));
            if last_file.is_some_and(|path| disk.repeat_short_write(&path, seed)) {
                self.group.count(REPEATED);
            }
        } else if disk
            .rot(seed, |path, bytes| path.to_string_lossy().ends_with(files) && bytes.len() > 0)
            .is_some()
        {
            self.group.count(FLIPPED);
        }
        self.restart_later(id)
    }

    /// The medium loses or misplaces a write, and reports no error.
    fn damage_write(&mut self) -> Result<(), Violation> {
        let id = self.unlucky;
        let misplaced = Effect::MisplaceWrite(self.random.next_u32() as usize);
        let (effect, event) = self.pick(&[(Effect::LoseWrite, SYNCED_WRITE_LOST), (misplaced, MISPLACED)]);
        if self.ambush(id, &FILES, effect)? {
            self.group.count(event);
        }

        // Later writes show that the damaged one was not the last.
        let end = |group: &Group<'_>| group.node(id).map(|node| node.status().last_log);
        let goal = end(&self.group).map(|last| last + 3);
        let has_gone_on =
            self.random.random_bool(0.7) && self.group.run_until(AMBUSH, |group| end(group) > goal)?;

        self.stop(id, true)?;
        self.suffer(id, if has_gone_on { self.damage_of(id) } else { Harm::Rollback });
        self.restart(id)?;
        self.group.run_for(START)
    }

    fn damage_checkpoints(&mut self) -> Result<(), Violation> {
        let id = self.unlucky;
        // The second one lets it purge its log.
        for _ in 0..2 {
            self.group.begin_checkpoint(id);
            self.must_write(5)?;
        }

        self.stop(id, true)?;
        self.suffer(id, Harm::Latent);

        let storage = self.storage(id);
        let had_given_up = storage.has_given_up_its_log();
        for file in storage.checkpoint_files() {
            storage.disk.rot(self.random.next_u64(), |path, _| path == file);
        }

        self.restart_later(id)?;
        if !had_given_up && storage.has_given_up_its_log() {
            self.group.count(GAVE_UP_LOG);
        }
        Ok(())
    }
}
