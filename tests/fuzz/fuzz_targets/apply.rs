//! Sequences of generated commands and queries: the state machine answers each, and keeps its invariants.
//! With `DFS_FUZZ_TRACE` set, it prints each step.
#![no_main]

mod apply {
    pub mod cluster;
    pub mod messages;
}

use apply::cluster::{Cluster, SESSIONS};
use apply::messages::Generator;
use dfs_master::state::{Applied, check_invariants, query};
use dfs_proto::v1::{self, command::Body, system};
use libfuzzer_sys::fuzz_target;
use std::fmt::Debug;

const STEPS_MAX: usize = 32;
/// A step's first byte selects its kind with the low bits, and has these flags.
const SECOND_SESSION: u8 = 1 << 6;
const BATCH_CONTINUES: u8 = 1 << 7;

fn trace(step: &impl Debug) {
    if std::env::var_os("DFS_FUZZ_TRACE").is_some() {
        eprintln!("{step:?}");
    }
}

struct Run<'a> {
    cluster: Cluster,
    generator: Generator<'a>,
    batch: Vec<v1::Command>,
    /// The state machine trusts the leader's scan for a chunk's replication factor.
    has_invented_factors: bool,
}

impl Run<'_> {
    fn step(&mut self) {
        let choice: u8 = self.generator.take();
        match choice % 8 {
            0..4 => self.mutate(SESSIONS[usize::from(choice & SECOND_SESSION != 0)]),
            4..6 => self.maintain(),
            6 => self.ask(),
            _ => self.cluster.now_s += i64::from(self.generator.take::<u16>()),
        }

        if choice & BATCH_CONTINUES == 0 {
            self.apply_batch();
        }
    }

    fn mutate(&mut self, session: u64) {
        let mut command = self.cluster.command(Body::Mutation(self.generator.message()));
        command.session = session;
        command.cred = Some(self.generator.optional_message().unwrap_or_default());
        command.behind = self.generator.optional_message();
        command.scope = self.generator.optional_message();
        command.actor = self.generator.sometimes().then(v1::Actor::default);
        self.batch.push(command);
    }

    fn maintain(&mut self) {
        // The leader takes these commands' numbers from the state, so they are never near an overflow.
        let step: v1::System = self.generator.moderate_message();
        match step.op {
            // A repair overwrites counters with what fsck has found. Other values break the invariants.
            Some(system::Op::Mend(_)) => return,
            Some(system::Op::SetWishes(_) | system::Op::Reviewed(_)) => self.has_invented_factors = true,
            _ => {}
        }

        self.batch.push(self.cluster.command(Body::System(step)));
    }

    fn ask(&mut self) {
        let request: v1::Query = self.generator.message();
        let caller: v1::Cred = self.generator.optional_message().unwrap_or_default();
        trace(&request);

        let answer = query(&self.cluster.kv, &caller, &request).expect("no row is corrupt");
        self.generator.learn(&answer);
    }

    fn apply_batch(&mut self) {
        if self.batch.is_empty() {
            return;
        }

        trace(&self.batch);
        let (_, results) = self.cluster.run(std::mem::take(&mut self.batch));
        trace(&results);

        for result in &results {
            if let Applied::Answer(answer) = result {
                self.generator.learn(answer);
            }
        }
    }

    fn violations(&self) -> Vec<String> {
        let mut violations = check_invariants(&self.cluster.kv);
        if self.has_invented_factors {
            violations.retain(|violation| !violation.contains("has replication factor"));
        }
        violations
    }
}

fuzz_target!(|bytes: &[u8]| {
    let mut run = Run {
        cluster: Cluster::populated(),
        generator: Generator::new(bytes),
        batch: Vec::new(),
        has_invented_factors: false,
    };

    for _ in 0..STEPS_MAX {
        if run.generator.is_exhausted() {
            break;
        }
        run.step();
    }

    run.apply_batch();
    assert_eq!(run.violations(), Vec::<String>::new());
});
