//! The model test: several processes with different users do the same random system calls in two directories,
//! one on a dfs mount, one on a reference file system (ext4), and after each call everything that POSIX says
//! something about is compared: result, errno, the stat of every object named and of its directory, whether
//! their times moved, and the bytes of files. Every few hundred steps the whole trees are.
//!
//! `dfs-model --mount DIR --reference DIR [--operations N] [--seed N]`, as root. Both directories must be
//! empty. With `--other-mount DIR [--identity machine|squashed|user]` it runs the test of [`users`] instead.

mod act;
mod op;
mod process;
mod rights;
mod tree;
mod users;

use act::lstat_at;
use op::{Op, draw, parent};
use process::Actor;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rights::{Rights, User};
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::os::fd::AsRawFd;
use std::process::ExitCode;
use tree::{compare_trees, look};

/// Users of the processes: uid, gid, supplementary groups.
const USERS: [(u32, u32, &[u32]); 5] = [
    (0, 0, &[]),
    (1001, 1001, &[2001]),
    (1002, 1002, &[2001, 2002]),
    (1001, 1001, &[2001]),
    (1003, 2002, &[]),
];
/// The trees are compared as a whole after this many steps.
const WHOLE: u64 = 500;

struct Arguments {
    mount: String,
    reference: String,
    /// The directory of `mount`, on a second mount.
    other_mount: Option<String>,
    identity: users::Identity,
    operations: u64,
    seed: u64,
}

fn arguments() -> Result<Arguments, String> {
    let mut found = BTreeMap::new();
    let mut all = std::env::args().skip(1);
    while let Some(name) = all.next() {
        let value = all.next().ok_or_else(|| format!("{name} needs a value"))?;
        found.insert(name, value);
    }

    let number = |found: &mut BTreeMap<String, String>, name: &str, default| match found.remove(name) {
        None => Ok(default),
        Some(text) => text.parse::<u64>().map_err(|error| format!("{name}: {error}")),
    };
    let arguments = Arguments {
        operations: number(&mut found, "--operations", 20_000)?,
        seed: number(&mut found, "--seed", 1)?,
        mount: found.remove("--mount").ok_or("--mount is missing")?,
        reference: found.remove("--reference").ok_or("--reference is missing")?,
        other_mount: found.remove("--other-mount"),
        identity: found.remove("--identity").as_deref().unwrap_or("machine").parse()?,
    };

    match found.pop_first() {
        None => Ok(arguments),
        Some((name, _)) => Err(format!("{name} is unknown")),
    }
}

/// One step in both trees, and everything that it may have touched.
fn step(roots: &[File; 2], actor: &mut Actor, op: &Op) -> Result<(), String> {
    let mut paths: Vec<&str> = Vec::new();
    for path in op.paths() {
        paths.extend([path.as_str(), parent(path)]);
    }

    let before = roots
        .each_ref()
        .map(|root| paths.iter().map(|path| lstat_at(root.as_raw_fd(), path).ok()).collect::<Vec<_>>());
    let outcomes = actor.step(op).map_err(|error| format!("the process ended: {error}"))?;
    let [mut ours, mut theirs] = outcomes;
    if op.leaves_times_open() {
        for file in ours.files.iter_mut().chain(&mut theirs.files).flatten() {
            (file.mtime_changed, file.ctime_changed) = (false, false);
        }
    }

    if ours != theirs {
        return Err(format!("the outcomes differ\n  dfs       {ours:?}\n  reference {theirs:?}"));
    }

    let compares_times = ours.errno == 0 || !op.takes_back();
    for (at, path) in paths.iter().enumerate() {
        let [ours, theirs] = [0, 1].map(|side: usize| {
            let before = before[side][at].as_ref().filter(|_| compares_times);
            look(roots[side].as_raw_fd(), path, before)
        });
        if ours != theirs {
            return Err(format!("{path} differs afterwards\n  dfs       {ours:?}\n  reference {theirs:?}"));
        }
    }
    Ok(())
}

fn run(arguments: &Arguments) -> Result<(), String> {
    let open = |path: &str| File::open(path).map_err(|error| format!("{path}: {error}"));
    let roots = [open(&arguments.mount)?, open(&arguments.reference)?];
    for root in &roots {
        // SAFETY: only numbers are passed.
        if unsafe { libc::fchmod(root.as_raw_fd(), 0o777) } != 0 {
            return Err(format!("chmod of a root: {}", std::io::Error::last_os_error()));
        }
    }

    let mut actors = Vec::new();
    for (uid, gid, groups) in USERS {
        let user = User { uid, gid, groups: groups.to_vec() };
        actors.push(
            Actor::start(&roots, user, &Rights::default())
                .map_err(|error| format!("starting a process: {error}"))?,
        );
    }

    let mut rng = StdRng::seed_from_u64(arguments.seed);
    let mut last: VecDeque<String> = VecDeque::new();
    let mut worked = 0_u64;
    for number in 0..arguments.operations {
        let who = rng.random_range(0..actors.len());
        let op = draw(&mut rng);
        last.push_back(format!("{number}: uid {} {op:?}", USERS[who].0));
        if last.len() > 30 {
            last.pop_front();
        }

        let mut result = step(&roots, &mut actors[who], &op);
        if result.is_ok() && (number % WHOLE == WHOLE - 1 || number + 1 == arguments.operations) {
            result = compare_trees(&roots).map_err(|difference| format!("the trees differ: {difference}"));
        }
        if let Err(difference) = result {
            let steps: Vec<String> = last.into_iter().collect();
            return Err(format!(
                "seed {}, step {number}: {difference}\nlast steps:\n{}",
                arguments.seed,
                steps.join("\n")
            ));
        }
        worked += 1;
    }

    for actor in actors {
        actor.finish().map_err(|error| error.to_string())?;
    }
    println!("seed {}: {worked} operations, no difference", arguments.seed);
    Ok(())
}

fn main() -> ExitCode {
    let mut arguments_given = std::env::args().skip(1);
    if arguments_given.next().as_deref() == Some("actor") {
        let mut root = || arguments_given.next().and_then(|fd| fd.parse().ok()).expect("a descriptor");
        let roots = [root(), root()];
        let rights = serde_json::from_str(&arguments_given.next().expect("rights")).expect("rights");
        act::run(roots, &rights);
        return ExitCode::SUCCESS;
    }

    let result = arguments().and_then(|arguments| match &arguments.other_mount {
        Some(other_mount) => users::run(&arguments, other_mount),
        None => run(&arguments),
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("dfs-model: {error}");
            ExitCode::FAILURE
        }
    }
}
