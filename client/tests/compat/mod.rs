//! Programs written against releases 0.1.0 and 0.2.0 still build and run. The tests in this file are those
//! for 0.1.0. Do not adapt these files to a newer API.

mod api_0_1;
mod api_0_2;
mod messages_0_2;
mod paths;
#[allow(dead_code, reason = "its `main` would read this machine's settings")]
mod tour_0_2;

use crate::support::{Cluster, Shape};
use dfs_client::{Client, ClientConfig, Cred, InodeNo, OpenFlags, Privileges, ReadsHere, v1};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_for_the_first_release_runs() {
    let cluster = Cluster::start(Shape { chunkds: 2, ..Shape::default() }).await;
    let config = ClientConfig::new(cluster.addresses());
    let client = Client::connect(dfs_env::Env::real(), config).await.expect("connect");
    let cred = Cred::default();
    let what = v1::Create {
        parent: InodeNo::ROOT.get(),
        name: "old".into(),
        kind: v1::Kind::File.into(),
        mode: 0o644,
        ..v1::Create::default()
    };
    let flags =
        OpenFlags { read: true, write: true, append: false, truncate: false, exec: false, sync: false };
    let (entry, file) = client.create_open(&cred, what, flags).await.expect("create");
    assert!(entry.created);
    client.write(&file, 0, b"hello", &Privileges::Keep).await.expect("write");
    client.fsync(file.ino).await.expect("fsync");
    assert_eq!(client.read(&file, 0, 100).await.expect("read"), b"hello"[..]);
    let _: Option<dfs_client::leases::Term> = client.lease_term(file.ino);
    let ReadsHere { all, at_once } = client.reads_here();
    assert!(at_once <= all);
    client.release(file).await.expect("release");
    assert_eq!(client.resolve_as(&cred, b"/old").await.expect("resolve").size, 5);
    client.unlink(&cred, InodeNo::ROOT, b"old").await.expect("unlink");
    client.shutdown().await.expect("shutdown");
}

#[test]
fn the_write_core_takes_a_policy_of_the_first_release() {
    use dfs_client::write::{Policy, Settings, Waiter, core::Core};
    let second = std::time::Duration::from_secs(1);
    let settings = Settings {
        memory: 1 << 20,
        append_progress: second,
        operation_timeout: second,
        write_behind: second,
    };
    let policy = Policy { replicas: 2, chunk_size: 1 << 20 };
    let mut core = Core::new(settings, policy);
    core.set_policy(InodeNo(2), policy);
    assert_eq!(core.used(), 0);
    let _ = Waiter::Change(dfs_client::session::Place(1));
}

#[test]
fn the_policy_fields_have_the_type_of_the_first_release() {
    use dfs_client::write::chunk::{OpenChunk, Pool, Spare};
    use dfs_client::write::{Policy, inode::Inode};
    let now = std::time::Duration::ZERO;
    let (policy, other) =
        (Policy { replicas: 2, chunk_size: 1 << 20 }, Policy { replicas: 3, chunk_size: 8 });

    let chunk = OpenChunk::new(Spare { access: v1::ChunkAccess::default(), since: now }, policy, now);
    let of_chunk: Policy = chunk.policy;
    assert_eq!(of_chunk, policy);
    let OpenChunk { policy: Policy { replicas, chunk_size }, .. } = OpenChunk { policy: other, ..chunk };
    assert_eq!((replicas, chunk_size), (3, 8));

    let inode = Inode::new(policy, now);
    let of_inode: Policy = inode.policy;
    assert_eq!(of_inode, policy);
    assert_eq!(Inode { policy: other, ..inode }.policy, other);

    assert!(Pool::default().is_short(policy));
    assert_eq!(Pool::default().wanted(policy, 8), 2);
}

#[test]
fn an_allocation_carries_a_policy_of_the_first_release() {
    use dfs_client::write::Action::{self, Alloc, Append, Commit, Keep, Seal, Wake};
    use dfs_client::write::{Policy, Settings, core::Core};
    let second = std::time::Duration::from_secs(1);
    let settings = Settings {
        memory: 1 << 24,
        append_progress: second,
        operation_timeout: second,
        write_behind: second,
    };
    let policy = Policy { replicas: 2, chunk_size: 1 << 20 };
    let mut core = Core::new(settings, policy);
    assert_eq!(core.write(InodeNo(2), 0, b"hello", v1::Timestamp::default(), second), Some(Ok(())));
    core.flush(InodeNo(2), second).expect("flush");

    let policy_of = |action: &Action| -> Option<Policy> {
        match action {
            Alloc { policy, count: _ } => Some(*policy),
            Append { .. } | Commit { .. } | Seal { .. } | Wake { .. } | Keep { .. } => None,
        }
    };
    assert_eq!(core.take_actions().iter().find_map(policy_of), Some(policy));
    assert_eq!(policy_of(&Alloc { policy, count: 1 }), Some(policy));
    // Nothing but the variant determines the type of this value.
    let seal = Seal { chunk: dfs_proto::ChunkId(1), failed: false, suspects: Vec::new() };
    assert!(matches!(seal, Seal { failed: false, .. }));
}
