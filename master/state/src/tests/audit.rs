//! Tests of I17: each change has one record, and the hash chain shows any damage.

use super::*;
use crate::audit::read;
use dfs_proto::monitor::chain;

fn audited(w: &World, op: mutation::Op) -> v1::Command {
    v1::Command { actor: Some(v1::Actor::default()), ..w.command(&root(), op) }
}

fn create(w: &World, name: &str) -> v1::Command {
    audited(w, mutation::Op::Create(new(ROOT, name, Kind::File, 0o644)))
}

#[test]
fn a_resent_refused_or_empty_change_gets_no_record() {
    let w = World::new();
    let first = create(&w, "a");
    assert_eq!(w.run(first.clone()), w.run(first));
    assert_eq!(code(body(w.run(create(&w, "a")))), ErrorCode::ErrorExists);

    for to in ["a", "b"] {
        let rename = v1::Rename {
            parent: ROOT,
            name: "a".into(),
            new_parent: ROOT,
            new_name: to.into(),
            ..Default::default()
        };
        body(w.run(audited(&w, mutation::Op::Rename(rename)))).unwrap();
    }

    let records = read::page(&w.kv, 0)
        .unwrap()
        .blocks
        .into_iter()
        .flat_map(|block| chain::decode(&block).unwrap().records);
    assert_eq!(records.map(|record| record.op).collect::<Vec<_>>(), ["create", "rename"]);
}

#[test]
fn the_state_check_finds_any_changed_or_missing_block() {
    let w = World::new();
    for name in ["a", "b", "c"] {
        w.run(create(&w, name));
    }
    for number in 0..3 {
        let key = keys::key(keys::tag::AUDIT, &[number], &[]);
        let stored = w.kv.get(&key).unwrap().unwrap();
        let flipped =
            (0..stored.len()).map(|at| Some([&stored[..at], &[stored[at] ^ 1], &stored[at + 1..]].concat()));
        for damaged in flipped.chain([None]) {
            w.kv.apply(&write_set([(key.clone(), damaged)])).unwrap();
            assert!(check_invariants(&w.kv).iter().any(|line| line.contains("audit")), "block {number}");
        }
        w.kv.apply(&write_set([(key, Some(stored))])).unwrap();
        w.check();
    }
}
