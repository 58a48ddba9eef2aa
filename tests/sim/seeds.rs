//! Runs seeds, each in a process of its own: what a library counts for a whole process depends on nothing but
//! the seed then, a seed that hangs is named, and one command repeats it.

use crate::{Scenario, number, random};
use dfs_env::defect::{self, Defect};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::Read;
use std::ops::Range;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// What one seed did: what, and how often. `trace` is a digest of all that happened.
pub type Report = BTreeMap<String, u64>;

/// How much processor time one seed may take. It takes seconds.
const PATIENCE: Duration = Duration::from_secs(180);
/// How long it may take to get that much, and how long it may stand still: others may have the processors.
const LONGEST: Duration = Duration::from_secs(1800);
/// What a sum of reports says besides: how many there were.
const SEEDS: &str = "seeds";
/// A test with this many seeds uses all cores.
const MANY_SEEDS: u64 = 100;
/// How many seeds [`covering`] may add.
const EXTRA_SEEDS: u64 = 30;
const TICK: Duration = Duration::from_millis(5);
/// In front of a line of the report in what a child says.
const MARK: &str = "did\t";
/// Where the child finds what to run.
const WHAT: &str = "DFS_SIM_RUN";

/// How many seeds a test runs in `scripts/test full` and in the gate.
#[derive(Clone, Copy)]
pub struct Count {
    pub full: u64,
    pub short: u64,
}

/// Whether this is the gate.
pub fn is_short() -> bool {
    std::env::var("DFS_TEST_SIZE").is_ok_and(|size| size == "short")
}

/// The seeds to run: those that the environment names, or the first so many.
pub fn chosen(count: Count) -> Range<u64> {
    chosen_from(1, count)
}

/// The same, from seed `first` on.
pub fn chosen_from(first: u64, count: Count) -> Range<u64> {
    if let Some(seed) = number("DFS_SIM_SEED") {
        return seed..seed + 1;
    }
    let first = number("DFS_SIM_FIRST_SEED").unwrap_or(first);
    first..first + number("DFS_SIM_SEEDS").unwrap_or(if is_short() { count.short } else { count.full })
}

/// Asserts that each of these faults and events occurred: one that never did was not tested. The repetition
/// of one seed is exempt.
pub fn assert_fired<'a>(report: &Report, expected: impl IntoIterator<Item = &'a str>) {
    let never: Vec<_> = expected.into_iter().filter(|what| !has_fired(report, what)).collect();
    assert!(never.is_empty() || number("DFS_SIM_SEED").is_some(), "never: {never:?}: {report:?}");
}

fn has_fired(report: &Report, what: &str) -> bool {
    report.get(what).is_some_and(|count| *count > 0)
}

fn add(sum: &mut Report, report: Report) {
    for (what, count) in report {
        let all = sum.entry(what).or_default();
        *all = all.saturating_add(count);
    }
}

/// Runs these seeds, and further ones until all required faults and events have occurred. Any change of the
/// protocol changes what a seed does, so a few fixed seeds can miss a rare event.
pub fn covering<'a>(
    scenario: Scenario,
    seeds: Range<u64>,
    required: impl IntoIterator<Item = &'a str>,
) -> Report {
    let required: Vec<_> = required.into_iter().collect();
    let extra = if number("DFS_SIM_SEED").is_some() { 0 } else { EXTRA_SEEDS };
    let mut sum = all(scenario, seeds.clone());
    for seed in seeds.end..seeds.end + extra {
        let Some(missing) = required.iter().find(|what| !has_fired(&sum, what)) else { break };
        println!("NOTE: {scenario:?} also runs seed {seed}, for: {missing}");
        add(&mut sum, all(scenario, seed..seed + 1));
    }

    println!("{sum:?}");
    assert_fired(&sum, required);
    sum
}

/// Runs seeds side by side, and adds up what they did.
///
/// # Panics
/// One fails: with what it said and how to repeat it.
pub fn all(scenario: Scenario, seeds: Range<u64>) -> Report {
    let next = AtomicU64::new(seeds.start);
    let sum = Mutex::new(Report::new());
    let failed = Mutex::new(None);
    let worker = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end || failed.lock().is_some() {
                return;
            }

            match once(scenario, seed) {
                Ok(report) => {
                    println!("seed {seed}: {} operations", report["operations"]);
                    let mut sum = sum.lock();
                    *sum.entry(SEEDS.to_owned()).or_default() += 1;
                    add(&mut sum, report);
                }
                Err(why) => {
                    failed.lock().get_or_insert((seed, why));
                }
            }
        }
    };

    // The tests of this binary run side by side, but a long one outlasts the others and would leave half the
    // cores idle.
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let workers = if seeds.end - seeds.start >= MANY_SEEDS { cores } else { cores.div_ceil(2) };
    std::thread::scope(|scope| (0..workers).for_each(|_| drop(scope.spawn(worker))));
    if let Some((seed, why)) = failed.into_inner() {
        panic!("{why}\nrepeat: DFS_SIM_SEED={seed} cargo test -p dfs-tests --test sim {}", scenario.test());
    }

    let sum = sum.into_inner();
    assert_eq!(sum.get(SEEDS), Some(&(seeds.end - seeds.start)), "{scenario:?}: not every seed ran");
    sum
}

/// The result of a seed without a defect. Tests that need the same seed share one run.
///
/// # Errors
/// As for [`one`].
pub fn once(scenario: Scenario, seed: u64) -> Result<Report, String> {
    type Run = Arc<OnceLock<Result<Report, String>>>;
    static RUNS: Mutex<BTreeMap<(Scenario, u64), Run>> = Mutex::new(BTreeMap::new());
    let run = Arc::clone(RUNS.lock().entry((scenario, seed)).or_default());
    run.get_or_init(|| one(scenario, None, seed)).clone()
}

/// Runs one seed in a process of its own, with a defect or none.
///
/// # Errors
/// What did not hold, or that it did not end.
pub fn one(scenario: Scenario, defect: Option<Defect>, seed: u64) -> Result<Report, String> {
    let program =
        std::env::current_exe().map_err(|error| format!("this program is not to be found: {error}"))?;
    let mut child = Command::new(program)
        .args(["--exact", "one_seed", "--ignored", "--nocapture"])
        .env(WHAT, format!("{scenario:?} {defect:?} {seed}"))
        // Page faults otherwise take a tenth of a seed's time.
        .env("_RJEM_MALLOC_CONF", "thp:always,metadata_thp:always,dirty_decay_ms:-1")
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .spawn()
        .map_err(|error| format!("a process for seed {seed} was not to be had: {error}"))?;

    let said = wait(&mut child, seed)?;
    if let Some((_, why)) = said.split_once("violated: ") {
        return Err(why.to_owned());
    }

    let report: Report = said
        .lines()
        .filter_map(|line| line.split_once(MARK)?.1.rsplit_once('\t'))
        .filter_map(|(what, count)| Some((what.to_owned(), count.parse().ok()?)))
        .collect();

    if report.contains_key("operations") {
        Ok(report)
    } else {
        Err(format!("seed {seed} ended early: {said}"))
    }
}

/// Waits for a child to end and answers what it said.
fn wait(child: &mut Child, seed: u64) -> Result<String, String> {
    let mut pipe = child.stdout.take().expect("it is piped");
    let reader = std::thread::spawn(move || {
        let mut said = Vec::new();
        // What was read before an error is all there is to tell.
        let _ended = pipe.read_to_end(&mut said);
        String::from_utf8_lossy(&said).into_owned()
    });

    let began = Instant::now();
    let ended = loop {
        match child.try_wait() {
            Ok(Some(_)) => break Ok(()),
            Ok(None) if hangs(child, began.elapsed()) => {
                break Err(format!(
                    "seed {seed} did not end in {PATIENCE:?} of processor time, or {LONGEST:?}"
                ));
            }
            Ok(None) => std::thread::sleep(TICK),
            Err(error) => break Err(format!("seed {seed} cannot be waited for: {error}")),
        }
    };

    if ended.is_err() {
        // It may have ended this very moment.
        let _gone = child.kill();
        let _reaped = child.wait();
    }

    let said = reader.join().unwrap_or_default();
    ended.map(|()| said)
}

/// Whether a child that began so long ago has had enough.
fn hangs(child: &Child, elapsed: Duration) -> bool {
    if elapsed <= PATIENCE || elapsed > LONGEST {
        return elapsed > LONGEST;
    }
    // Nanoseconds on a processor, and two figures more. Without it the wall clock decides.
    let spent = std::fs::read_to_string(format!("/proc/{}/schedstat", child.id())).ok();
    let spent = spent.and_then(|text| text.split(' ').next()?.parse().ok());
    spent.map_or(elapsed, Duration::from_nanos) > PATIENCE
}

/// The child's side: runs what the environment names and says what it did.
pub fn run_here() {
    let what = std::env::var(WHAT).unwrap_or_else(|_| panic!("{WHAT} names what to run"));
    let mut words = what.split(' ');
    let scenario = words.next();
    let defect = words.next();
    let seed = words.next();
    let known = Scenario::ALL.into_iter().find(|known| scenario == Some(format!("{known:?}").as_str()));
    let scenario = known.unwrap_or_else(|| panic!("{WHAT} names no scenario: {what}"));
    let defect = Defect::ALL.into_iter().find(|known| defect == Some(format!("{:?}", Some(known)).as_str()));
    let seed =
        seed.and_then(|seed| seed.parse().ok()).unwrap_or_else(|| panic!("{WHAT} names no seed: {what}"));

    random::isolated(seed, |seed| {
        defect::set(defect);
        match scenario.run(seed) {
            Ok(report) => report.iter().for_each(|(what, count)| println!("\n{MARK}{what}\t{count}")),
            Err(why) => println!("\nviolated: seed {seed}: {why}"),
        }
    });
}
