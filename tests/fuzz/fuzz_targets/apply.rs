//! Sequences of generated commands and queries: the state machine answers each, and keeps its invariants.
//! With `DFS_FUZZ_TRACE` set, it prints each step.
#![no_main]

mod apply {
    pub mod cluster;
    pub mod messages;
}

use apply::cluster::Cluster;
use apply::messages::Generator;
use dfs_master::state::{Applied, check_invariants, query};
use dfs_proto::v1::{self, command::Body, system};
use libfuzzer_sys::fuzz_target;
use std::fmt::Debug;

const STEPS_MAX: usize = 32;

fn trace(step: &impl Debug) {
    if std::env::var_os("DFS_FUZZ_TRACE").is_some() {
        eprintln!("{step:?}");
    }
}

fn caller(generator: &mut Generator<'_>) -> v1::Cred {
    if generator.sometimes() { generator.message() } else { v1::Cred::default() }
}

fn run(cluster: &Cluster, generator: &mut Generator<'_>, command: v1::Command) {
    trace(&command);
    let (_, result) = cluster.run(command);
    trace(&result);

    if let Applied::Answer(answer) = &result {
        generator.learn(answer);
    }
}

fn mutate(cluster: &mut Cluster, generator: &mut Generator<'_>) {
    let mut command = cluster.command(Body::Mutation(generator.message()));
    command.cred = Some(caller(generator));
    command.behind = generator.sometimes().then(|| generator.message());
    command.scope = generator.sometimes().then(|| generator.message());
    command.actor = generator.sometimes().then(v1::Actor::default);
    run(cluster, generator, command);
}

fn maintain(cluster: &mut Cluster, generator: &mut Generator<'_>) {
    // The leader takes these commands' numbers from the state, so they are never near an overflow.
    let step: v1::System = generator.moderate_message();
    // A repair overwrites counters with what fsck has found. Other values break the invariants by design.
    if matches!(step.op, Some(system::Op::Mend(_))) {
        return;
    }

    let command = cluster.command(Body::System(step));
    run(cluster, generator, command);
}

fn ask(cluster: &Cluster, generator: &mut Generator<'_>) {
    let request: v1::Query = generator.message();
    trace(&request);

    let answer = query(&cluster.kv, &caller(generator), &request).expect("no row is corrupt");
    generator.learn(&answer);
}

fuzz_target!(|bytes: &[u8]| {
    let mut cluster = Cluster::populated();
    let mut generator = Generator::new(bytes);

    for _ in 0..STEPS_MAX {
        if generator.is_exhausted() {
            break;
        }

        match generator.take::<u8>() % 8 {
            0..4 => mutate(&mut cluster, &mut generator),
            4..6 => maintain(&mut cluster, &mut generator),
            6 => ask(&cluster, &mut generator),
            _ => cluster.now_s += i64::from(generator.take::<u16>()),
        }
    }

    assert_eq!(check_invariants(&cluster.kv), Vec::<String>::new());
});
