//! Ordinary users under random ACLs and groups, on a mount that answers them asynchronously.
//!
//! Each round has a new directory and new users:
//!
//! 1. Root, on the other mount, makes a few directories with random owners, modes and ACLs.
//! 2. The users work in them. Now and then root or a user on the other mount interferes.
//! 3. Each user reads all that it can reach, which the mount answers from its predictions.
//! 4. The other mount, which sees what the leader has applied, must show the reference's tree.
//!
//! Nothing else looks at the mount between the steps, so they meet operations and data that are still pending.

mod draw;

use crate::Arguments;
use crate::act::Outcome;
use crate::op::Op;
use crate::process::Actor;
use crate::rights::{Rights, User};
use crate::tree::compare_trees;
use draw::Draw;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::error::Error;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::str::FromStr;

const STEPS_PER_ROUND: usize = 500;
/// One of this many tasks runs on the other mount. Each takes leases away.
const ELSEWHERE_ONE_IN: u32 = 40;
const NOBODY: u32 = 65_534;

/// The identity of the mount under test.
#[derive(Clone, Copy)]
pub enum Identity {
    /// A machine, confined or not.
    Machine,
    /// A machine with root squash.
    Squashed,
    /// `--user 1001:1001,2001`.
    User,
}

impl FromStr for Identity {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "machine" => Ok(Self::Machine),
            "squashed" => Ok(Self::Squashed),
            "user" => Ok(Self::User),
            _ => Err(format!("{text} is no kind of identity")),
        }
    }
}

/// A process of a round.
struct Member {
    actor: Actor,
    /// Who it is to the masters.
    user: User,
    /// It is root to the kernel.
    is_mapped: bool,
    is_elsewhere: bool,
}

/// What the processes on the mount under test have done.
#[derive(Default)]
struct Tally {
    steps: u64,
    changes: u64,
    refusals: u64,
}

struct Round {
    rng: StdRng,
    reference: PathBuf,
    /// The directory on the other mount, and in the reference.
    elsewhere: [File; 2],
    /// Root and a user on the other mount come first.
    members: Vec<Member>,
    history: Vec<String>,
}

impl Round {
    fn start(arguments: &Arguments, other_mount: &str, seed: u64) -> std::io::Result<Self> {
        let [mount, other, reference] = [&arguments.mount, other_mount, &arguments.reference]
            .map(|parent| Path::new(parent).join(seed.to_string()));
        std::fs::create_dir(&other)?;
        std::fs::create_dir(&reference)?;

        let here = [File::open(&mount)?, File::open(&reference)?];
        let elsewhere = [File::open(&other)?, File::open(&reference)?];
        let mut rng = StdRng::seed_from_u64(seed);
        let [first, second, third] = draw::USERS.map(|uid| draw::user(&mut rng, uid));

        let nobody = User { uid: NOBODY, gid: NOBODY, groups: Vec::new() };
        let only_user = User { uid: 1001, gid: 1001, groups: vec![2001] };
        let (users, root_as) = match arguments.identity {
            Identity::Machine => (vec![first, second, third.clone()], None),
            Identity::Squashed => (vec![first, second], Some(nobody)),
            Identity::User => (vec![only_user.clone(); 2], Some(only_user)),
        };

        let mut members = Vec::new();
        for user in [User::ROOT, third] {
            let actor = Actor::start(&elsewhere, user.clone(), &Rights::default())?;
            members.push(Member { actor, user, is_mapped: false, is_elsewhere: true });
        }

        let needs_search = matches!(arguments.identity, Identity::User);
        for user in users {
            let actor = Actor::start(&here, user.clone(), &Rights { mapped_to: None, needs_search })?;
            members.push(Member { actor, user, is_mapped: false, is_elsewhere: false });
        }
        if let Some(user) = root_as {
            let actor =
                Actor::start(&here, User::ROOT, &Rights { mapped_to: Some(user.clone()), needs_search })?;
            members.push(Member { actor, user, is_mapped: true, is_elsewhere: false });
        }
        Ok(Self { rng, reference, elsewhere, members, history: Vec::new() })
    }

    fn play(&mut self, tally: &mut Tally) -> Result<(), Box<dyn Error>> {
        let owners: Vec<User> = self.members[1..].iter().map(|member| member.user.clone()).collect();
        for op in draw::top_directories(&mut self.rng, &owners) {
            self.step(0, &op, tally)?;
        }

        while self.history.len() < STEPS_PER_ROUND {
            let is_elsewhere = self.rng.random_ratio(1, ELSEWHERE_ONE_IN);
            let who = self.rng.random_range(if is_elsewhere { 0..2 } else { 2..self.members.len() });
            let member = &self.members[who];
            for op in Draw::new(&mut self.rng, &self.reference, &member.user)?.task() {
                // Only the kernel answers `access`.
                if !(self.members[who].is_mapped && matches!(op, Op::Access { .. })) {
                    self.step(who, &op, tally)?;
                }
            }
        }

        for who in 2..self.members.len() {
            if !self.members[who].is_mapped {
                self.step(who, &Op::Walk, tally)?;
            }
        }
        Ok(compare_trees(&self.elsewhere)
            .map_err(|difference| format!("the other mount differs: {difference}"))?)
    }

    fn step(&mut self, who: usize, op: &Op, tally: &mut Tally) -> Result<(), Box<dyn Error>> {
        let member = &mut self.members[who];
        let [ours, theirs] = member.actor.step(op)?;
        self.history.push(format!("process {who}: {op:?}: errno {}", theirs.errno));
        if ours != theirs {
            return Err(difference(ours, theirs).into());
        }

        if !member.is_elsewhere {
            tally.steps += 1;
            tally.changes += u64::from(ours.errno == 0 && (op.changes_names() || op.changes_attributes()));
            tally.refusals += u64::from([libc::EACCES, libc::EPERM].contains(&ours.errno));
        }
        Ok(())
    }

    /// Its processes, and all steps so far.
    fn describe(&self) -> String {
        let members = self.members.iter().enumerate().map(|(who, member)| {
            let mapped = if member.is_mapped { "root, mapped to " } else { "" };
            let place = if member.is_elsewhere { " on the other mount" } else { "" };
            format!("process {who} is {mapped}{:?}{place}", member.user)
        });
        members.chain(self.history.iter().cloned()).collect::<Vec<_>>().join("\n")
    }
}

/// Leaves out the data that both have, which may be a whole tree.
fn difference(mut ours: Outcome, mut theirs: Outcome) -> String {
    let all_ours = ours.data.clone();
    ours.data.retain(|line| !theirs.data.contains(line));
    theirs.data.retain(|line| !all_ours.contains(line));
    format!("the outcomes differ\n  dfs       {ours:?}\n  reference {theirs:?}")
}

/// Plays rounds with consecutive seeds, so `--seed N --operations 1` repeats one.
pub fn run(arguments: &Arguments, other_mount: &str) -> Result<(), String> {
    let mut tally = Tally::default();
    let mut seed = arguments.seed;
    while tally.steps < arguments.operations {
        let mut round = Round::start(arguments, other_mount, seed)
            .map_err(|error| format!("starting a round: {error}"))?;
        if let Err(error) = round.play(&mut tally) {
            return Err(format!("the steps of the round:\n{}\nseed {seed}: {error}", round.describe()));
        }

        for member in round.members {
            member.actor.finish().map_err(|error| error.to_string())?;
        }
        seed += 1;
    }

    let Tally { steps, changes, refusals } = tally;
    println!("{steps} operations, {changes} changes, {refusals} refusals, no difference");
    Ok(())
}
