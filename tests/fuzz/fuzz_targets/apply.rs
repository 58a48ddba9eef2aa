//! Whatever commands get into the log, the state machine answers each, panics at none, and keeps its
//! invariants; then whatever is asked is answered.
#![no_main]

use dfs_master::state::{BATCH_VERSION, Kv, MemKv, apply, check_invariants, query};
use dfs_proto::v1::{self, command::Body, system};
use libfuzzer_sys::fuzz_target;
use prost::Message;

/// A new cluster with a session.
fn cluster() -> MemKv {
    let kv = MemKv::new();
    let hash_key = bytes::Bytes::from_static(&[7; 16]);
    let init =
        system::Op::Init(v1::Init { hash_key, replicas: 3, chunk_size: 1 << 20, ..Default::default() });
    let open = system::Op::OpenSession(v1::OpenSession::default());
    let commands = [init, open].map(|op| v1::Command {
        body: Some(Body::System(v1::System { op: Some(op) })),
        ..v1::Command::default()
    });

    // A version without pending replication changes: their invariant needs correct commands from the leader
    // (SetWishes, Reviewed), and the fuzzer sends arbitrary ones.
    let batch = v1::Batch { version: 1, commands: commands.into() };
    kv.apply(&apply(&kv, &batch).expect("sound").0).expect("memory");
    kv
}

fuzz_target!(|bytes: &[u8]| {
    let Some((split, bytes)) = bytes.split_first() else { return };
    let (batch, request) = bytes.split_at(bytes.len() * usize::from(*split) / 256);
    let (Ok(batch), Ok(request)) = (v1::Batch::decode(batch), v1::Query::decode(request)) else { return };
    let batch = v1::Batch { version: BATCH_VERSION, ..batch };
    let kv = cluster();
    let (writes, answers) = apply(&kv, &batch).expect("nothing of ours is damaged");
    assert_eq!(answers.len(), batch.commands.len());
    kv.apply(&writes).expect("memory");
    assert_eq!(check_invariants(&kv), Vec::<String>::new());
    let _ = query(&kv, &v1::Cred::default(), &request).expect("nothing of ours is damaged");
});
