//! Feature levels: what raises them, what they gate, and what the cluster row looks like at each.

use super::*;
use dfs_proto::FeatureLevel;
use dfs_proto::posix::attr::FLAG_NOATIME;
use dfs_proto::posix::capabilities::{Capabilities, Capability};

fn command(op: system::Op) -> v1::Command {
    v1::Command { body: Some(command::Body::System(v1::System { op: Some(op) })), ..v1::Command::default() }
}

/// Runs a command in a batch of a level's version; the failure, if it is refused.
fn run_at(w: &World, at: FeatureLevel, op: system::Op) -> Option<FsError> {
    match w.run_as_of(feature_level::batch_version(at), command(op)) {
        Applied::System(v1::SystemAnswer { body: Some(system_answer::Body::Failure(failure)) }) => {
            Some(failure.into())
        }
        _ => None,
    }
}

pub(super) fn started_at(at: FeatureLevel) -> World {
    let w = World::over(MemKv::new(), 1_000_000);
    let hash_key = bytes::Bytes::from_static(b"0123456789abcdef");
    let init = v1::Init { hash_key, replicas: 3, chunk_size: CHUNK, ..v1::Init::default() };
    assert_eq!(run_at(&w, at, system::Op::Init(init)), None);
    w
}

fn requirement(level: u32) -> system::Op {
    system::Op::RequireClients(v1::RequireClients { feature: "a test feature".to_owned(), level })
}

#[test]
fn a_cluster_starts_at_the_level_of_its_first_batch() {
    for (at, version, format) in [
        (FeatureLevel::V1, 8, 1),
        (FeatureLevel::V2, 9, 2),
        (FeatureLevel::V3, 10, 3),
        (FeatureLevel::V4, 11, 4),
        (FeatureLevel::V5, 12, 5),
        (FeatureLevel::V6, 13, 6),
        (FeatureLevel::V7, 17, 7),
    ] {
        assert_eq!(feature_level::batch_version(at), version);
        assert_eq!(cluster_row(&started_at(at).kv).unwrap().unwrap().format, format);
    }
}

#[test]
fn a_gated_command_changes_nothing_until_the_level_is_raised_and_the_level_never_falls() {
    let w = started_at(FeatureLevel::V1);
    let before = cluster_row(&w.kv).unwrap();
    let error = run_at(&w, FeatureLevel::V1, requirement(2)).unwrap();
    assert_eq!(error.code, ErrorCode::ErrorNotSupported);
    assert!(error.message.contains("dfs cluster upgrade"), "{error}");
    assert_eq!(cluster_row(&w.kv).unwrap(), before);

    let raise = |level| system::Op::RaiseLevel(v1::RaiseLevel { level });
    assert_eq!(run_at(&w, FeatureLevel::V2, raise(2)), None);
    // The leader may have packed this batch before the previous one was applied.
    assert_eq!(run_at(&w, FeatureLevel::V1, raise(1)), None);
    assert!(run_at(&w, FeatureLevel::V2, raise(3)).is_some());
    assert_eq!(feature_level::current(&w.kv).unwrap(), FeatureLevel::V2);
    assert_eq!(run_at(&w, FeatureLevel::V2, requirement(2)), None);
}

#[test]
fn a_requirement_for_clients_is_stored_until_it_is_lifted() {
    let w = started_at(FeatureLevel::V2);
    let required = || cluster_row(&w.kv).unwrap().unwrap().client_features.len();
    assert_eq!((run_at(&w, FeatureLevel::V2, requirement(2)), required()), (None, 1));
    assert_eq!((run_at(&w, FeatureLevel::V2, requirement(0)), required()), (None, 0));
}

#[test]
fn a_state_of_a_later_level_is_not_touched() {
    let w = started_at(FeatureLevel::V2);
    let row = v1::ClusterRow { format: keys::FORMAT + 1, ..cluster_row(&w.kv).unwrap().unwrap() };
    let mut tx = kv::Tx::new(&w.kv);
    tx.put_row(keys::cluster(), &row);
    w.kv.apply(&tx.into_writes()).unwrap();
    let batch = v1::Batch { version: BATCH_VERSION, commands: vec![command(requirement(0))] };
    let refusal = apply(&w.kv, &batch).unwrap_err().to_string();
    assert!(refusal.contains(&format!("keyspace format {}", row.format)));
}

#[test]
fn a_moved_directory_changes_from_level_8() {
    for (at, replicas) in [(FeatureLevel::V7, 1), (FeatureLevel::V8, 0)] {
        let mut w = started_at(at);
        assert_eq!(run_at(&w, at, system::Op::OpenSession(v1::OpenSession::default())), None);
        w.session = cluster_row(&w.kv).unwrap().unwrap().next_session - 1;

        let run = |op| body(w.run_as_of(feature_level::batch_version(at), w.command(&root(), op))).unwrap();
        let mkdir = |name| attr_of(run(mutation::Op::Create(new(ROOT, name, Kind::Dir, 0o755)))).ino;
        let [ino, new_parent] = ["a", "b"].map(mkdir);
        run(mutation::Op::SetAttr(v1::SetAttr { ino, replicas: Some(1), ..Default::default() }));

        let names = v1::Rename { name: "a".into(), new_name: "a".into(), ..Default::default() };
        run(mutation::Op::Rename(v1::Rename { parent: ROOT, new_parent, ..names }));
        let moved = w.attr(ino).unwrap();
        assert_eq!((moved.replicas, moved.renamed_s > 0), (replicas, at == FeatureLevel::V8));
    }
}

#[test]
fn capabilities_preallocation_and_inherited_flags_begin_at_level_2() {
    for (at, effects) in [(FeatureLevel::V1, (false, 0, 0)), (FeatureLevel::V2, (true, 8, FLAG_NOATIME))] {
        let mut w = started_at(at);
        assert_eq!(run_at(&w, at, system::Op::OpenSession(v1::OpenSession::default())), None);
        w.session = cluster_row(&w.kv).unwrap().unwrap().next_session - 1;

        let run = |cred: &Cred, op| {
            body(w.run_as_of(feature_level::batch_version(at), w.command(cred, op))).map(attr_of)
        };
        let flags = v1::SetAttr { ino: ROOT, flags: Some(FLAG_NOATIME), ..Default::default() };
        run(&root(), mutation::Op::SetAttr(flags)).unwrap();

        let ino = run(&root(), mutation::Op::Create(new(ROOT, "f", Kind::File, 0o644))).unwrap().ino;
        let allocate = v1::Fallocate { ino, length: 4096, ..Default::default() };
        let file = run(&root(), mutation::Op::Fallocate(allocate)).unwrap();
        let capable = user(5).with_capabilities(&Capabilities::for_all_ids(Capability::ALL));
        let chown =
            run(&capable, mutation::Op::SetAttr(v1::SetAttr { ino, uid: Some(5), ..Default::default() }));
        assert_eq!((chown.is_ok(), file.blocks, file.flags), effects);
        w.check();
    }
}

#[test]
fn an_audited_storage_policy_needs_level_6() {
    let set = v1::SetAttr { ino: ROOT, erasure: Some("2+1".parse().unwrap()), ..Default::default() };
    let command = started_at(FeatureLevel::V5).command(&root(), mutation::Op::SetAttr(set));
    let audited = v1::Command { actor: Some(v1::Actor::default()), ..command };
    assert!(feature_level::check(FeatureLevel::V5, &audited).is_err());
    assert_eq!(feature_level::check(FeatureLevel::V6, &audited), Ok(()));
}

#[test]
fn a_storage_class_needs_level_8() {
    let set = v1::SetAttr { ino: ROOT, classes: Some(v1::ClassPolicy::default()), ..Default::default() };
    let command = started_at(FeatureLevel::V7).command(&root(), mutation::Op::SetAttr(set));
    assert!(feature_level::check(FeatureLevel::V7, &command).is_err());
    assert_eq!(feature_level::check(FeatureLevel::V8, &command), Ok(()));
}
