//! A small cluster's state, so that generated commands find something to act on.

use dfs_master::state::{Applied, BATCH_VERSION, Kv, MemKv, WriteSet, apply};
use dfs_proto::v1::{self, Kind, answer, command::Body, mutation, system, system_answer, tree_step};
use std::sync::LazyLock;

/// The first has created the files.
pub const SESSIONS: [u64; 2] = [1, 2];
const START_S: i64 = 1_000_000;
const NODES: [u64; 3] = [1, 2, 3];
const ROOT: u64 = 1;
const DIRECTORY: u64 = 2;
const FILE: u64 = 3;

/// The rows after [`first_commands`], and the last sequence number.
static POPULATED: LazyLock<(WriteSet, u64)> = LazyLock::new(|| {
    let mut cluster = Cluster { kv: MemKv::new(), seq: 0, now_s: START_S };
    let mut rows = WriteSet::new();

    for body in first_commands() {
        let command = cluster.command(body);
        let (writes, results) = cluster.run(vec![command]);
        assert!(!results.iter().any(is_refusal), "command {} was refused: {results:?}", cluster.seq);
        rows.extend(writes);
    }
    (rows, cluster.seq)
});

pub struct Cluster {
    pub kv: MemKv,
    pub now_s: i64,
    seq: u64,
}

impl Cluster {
    pub fn populated() -> Self {
        let (rows, seq) = &*POPULATED;
        let kv = MemKv::new();
        kv.apply(rows).expect("memory");
        Self { kv, seq: *seq, now_s: START_S }
    }

    /// The next command, by root.
    pub fn command(&mut self, body: Body) -> v1::Command {
        self.seq += 1;
        v1::Command {
            session: if matches!(body, Body::Mutation(_)) { SESSIONS[0] } else { 0 },
            seq: self.seq,
            lowest_unanswered: self.seq,
            now: Some(v1::Timestamp { seconds: self.now_s, nanos: 0 }),
            cred: Some(v1::Cred::default()),
            body: Some(body),
            ..Default::default()
        }
    }

    /// Applies one batch.
    pub fn run(&self, commands: Vec<v1::Command>) -> (WriteSet, Vec<Applied>) {
        let batch = v1::Batch { version: BATCH_VERSION, commands };
        let (writes, results) = apply(&self.kv, &batch).expect("no row is corrupt");
        assert_eq!(results.len(), batch.commands.len());

        self.kv.apply(&writes).expect("memory");
        (writes, results)
    }
}

fn is_refusal(result: &Applied) -> bool {
    match result {
        Applied::Answer(answer) => matches!(answer.body, Some(answer::Body::Failure(_))),
        Applied::System(answer) => matches!(answer.body, Some(system_answer::Body::Failure(_))),
    }
}

fn first_commands() -> impl Iterator<Item = Body> {
    let steps = founding().into_iter().map(|op| Body::System(v1::System { op: Some(op) }));
    steps.chain(first_files().into_iter().map(|op| Body::Mutation(v1::Mutation { op: Some(op) })))
}

fn founding() -> Vec<system::Op> {
    let hash_key = bytes::Bytes::from_static(&[7; 16]);
    let init = v1::Init { hash_key, replicas: 3, chunk_size: 1 << 20, trash_s: 10, ..Default::default() };
    let count = v1::TreeStep { op: Some(tree_step::Op::CountUsage(v1::CountUsage::default())) };
    let open = |nonce| v1::OpenSession { nonce, ..Default::default() };
    let register =
        |node| v1::RegisterNode { node, address: format!("node{node}:7200"), ..Default::default() };

    let mut steps = vec![
        system::Op::Init(init),
        system::Op::IndexParents(v1::IndexParents::default()),
        system::Op::TreeStep(count),
    ];
    steps.extend(SESSIONS.map(open).map(system::Op::OpenSession));
    steps.extend(NODES.map(register).map(system::Op::RegisterNode));
    steps
}

fn first_files() -> Vec<mutation::Op> {
    let create = |parent, name: &'static str, kind: Kind| {
        let op =
            v1::Create { parent, name: name.into(), kind: kind.into(), mode: 0o777, ..Default::default() };
        mutation::Op::Create(op)
    };
    let placements = vec![v1::Placement { nodes: NODES.into() }; 2];
    let slice = v1::CommitSlice { chunk: 1, epoch: 1, length: 4, record_end: 4, ..Default::default() };
    let snapshot =
        v1::tree_change::Op::CreateSnapshot(v1::CreateSnapshot { name: "a".into(), ..Default::default() });

    vec![
        create(ROOT, "a", Kind::Dir),
        create(DIRECTORY, "b", Kind::File),
        create(DIRECTORY, "a", Kind::Dir),
        create(ROOT, "b", Kind::File),
        mutation::Op::AllocChunks(v1::AllocChunks { count: 2, placements, ..Default::default() }),
        mutation::Op::Commit(v1::Commit { ino: FILE, slices: vec![slice], ..Default::default() }),
        mutation::Op::Tree(v1::TreeChange { ino: DIRECTORY, op: Some(snapshot), ..Default::default() }),
    ]
}
