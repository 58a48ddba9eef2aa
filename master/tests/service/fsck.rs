//! `dfs fsck --repair` on a running master whose state is damaged, or whose daemons have lost chunks.

use crate::chunks::{alloc, commit, daemons, prepare};
use crate::harness::*;
use bytes::Bytes;
use dfs_env::Env;
use dfs_master::state::{Kv, check_invariants, keys, write_set};
use dfs_proto::InodeNo;
use dfs_proto::v1::{
    ErrorCode, FsckReply, FsckRequest, GetAttr, Hello, InodeRow, LeaseKind, SetAttr,
    admin_client::AdminClient, answer::Body, mutation, query,
};
use dfs_transport::rpc;
use prost::Message;

/// Every reply of a check, as one.
async fn fsck(address: &str, repair: bool) -> FsckReply {
    let env = Env::real();
    let channel = rpc::connect(&env, address, rpc::Tuning::default()).await.expect("connects");
    let now_ms = env.clock.system_ms();
    let purpose = if repair { "fsck repair" } else { "fsck" };
    let challenge = status(address).await.challenge;
    let proof = Bytes::copy_from_slice(&key().proof(purpose, 0, now_ms, challenge));
    let request = FsckRequest { deep: false, now_ms, proof, repair };
    let mut replies = AdminClient::new(channel).fsck(request).await.expect("begins").into_inner();
    let mut all = FsckReply::default();

    while let Some(reply) = soon(replies.message()).await.expect("goes on") {
        let mut problems = all.problems;
        let mut mended = all.mended;
        problems.extend(reply.problems.iter().cloned());
        mended.extend(reply.mended.iter().cloned());
        all = FsckReply { problems, mended, ..reply };
    }

    assert!(all.done);
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_is_found_and_repaired_and_caching_clients_see_the_repair() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let address = master.address().to_owned();
    let mut holder = serve(&address, Hello { takes_leases: true, ..hello() }).await;
    let ino = holder.create("f", false).await.ino;
    assert_eq!(fsck(&address, true).await.mended, Vec::<String>::new());

    let kv = master.node().kv();
    kv.apply(&write_set([with_five_names(&*kv, ino), (keys::orphan(InodeNo(4711)), Some(vec![0]))])).unwrap();
    let attributes = || query::Op::GetAttr(GetAttr { ino, generation: 0 });
    eventually_leased(&mut holder, ino, attributes()).await;
    // The usage counters depend on the link count, so they seem wrong too.
    assert_eq!(fsck(&address, false).await.problems.len(), 3);

    let repairing = tokio::spawn({
        let address = address.clone();
        async move { fsck(&address, true).await }
    });
    let recall = holder.recall().await;
    assert_eq!(recall.ino, ino);
    holder.give_back(&recall).await;
    let reply = soon(repairing).await.unwrap();
    assert_eq!((reply.mended.len(), reply.problems.len()), (3, 0), "{reply:?}");
    let Body::Entry(entry) = holder.query(attributes()).await else { panic!("no attributes") };
    assert_eq!(entry.attr.unwrap().nlink, 1);
    assert_eq!(check_invariants(&*kv), Vec::<String>::new());
    assert_eq!(fsck(&address, false).await.problems, Vec::<String>::new());
    holder.goodbye().await;
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn faults_beyond_those_that_are_listed_are_counted_and_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let address = master.address().to_owned();
    client(&address).await.goodbye().await;

    let strays = (5000..8000).map(|ino| (keys::xattr(InodeNo(ino), b"user.stray", 0), Some(vec![1])));
    master.node().kv().apply(&write_set(strays)).unwrap();
    assert_eq!(fsck(&address, false).await.problems[1000..], ["and 2000 more"]);

    let reply = fsck(&address, true).await;
    assert_eq!((reply.mended.len(), reply.problems.len()), (3000, 0));
    master.shutdown().await;
}

/// The row of an inode that counts more names than it has.
fn with_five_names(kv: &dyn Kv, ino: u64) -> (Vec<u8>, Option<Vec<u8>>) {
    let key = keys::inode(InodeNo(ino));
    let mut row = InodeRow::decode(kv.get(&key).unwrap().unwrap().as_slice()).unwrap();
    row.attr.as_mut().unwrap().nlink = 5;
    (key, Some(row.encode_to_vec()))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_of_which_nothing_is_left_is_named_and_holds_up_no_repair() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let address = master.address().to_owned();
    let daemons = daemons(&address, &[1, 2, 3]).await;
    let mut writer = client(&address).await;
    writer.stay_alive();
    let chunks = alloc(&mut writer, 2).await;
    for (name, access) in ["lost\n", "damaged"].into_iter().zip(&chunks) {
        let ino = writer.create(name, true).await.ino;
        assert_eq!(commit(&mut writer, ino, access, 100).await, ErrorCode::ErrorOk);
        daemons.iter().for_each(|daemon| daemon.hold(access.chunk, 100));
    }
    writer.goodbye().await;
    let is_sealed = |chunk| daemons.iter().all(|daemon| daemon.sealed(chunk) == Some(100));
    eventually("they are sealed", || async { chunks.iter().all(|access| is_sealed(access.chunk)) }).await;

    daemons.iter().for_each(|daemon| daemon.lose_without_source(chunks[0].chunk));
    daemons[0].lose(chunks[1].chunk);
    let reply = fsck(&address, true).await;
    assert_eq!((reply.mended.len(), reply.problems.len()), (1, 1), "{reply:?}");
    assert!(reply.problems[0].starts_with(r#"file "/lost\n" (inode "#), "{reply:?}");
    assert!(reply.problems[0].contains(") has lost bytes: "), "{reply:?}");
    assert!(daemons[0].has(chunks[1].chunk));
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_of_a_file_that_waits_for_lost_daemons_is_left_and_other_damage_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let address = master.address().to_owned();
    let daemons = daemons(&address, &[1, 2, 3]).await;
    let mut writer = serve(&address, Hello { takes_leases: true, ..hello() }).await;
    writer.stay_alive();
    let access = alloc(&mut writer, 1).await.remove(0);
    let waits = writer.create("waits", true).await.ino;
    let other = writer.create("other", false).await.ino;
    assert_eq!(commit(&mut writer, waits, &access, 100).await, ErrorCode::ErrorOk);
    prepare(&mut writer, waits, &access).await;
    drop(daemons);
    writer.goodbye().await;

    let kv = master.node().kv();
    kv.apply(&write_set([waits, other].map(|ino| with_five_names(&*kv, ino)))).unwrap();
    let reply = fsck(&address, true).await;
    assert_eq!(reply.mended.len(), 2, "{reply:?}");
    assert!(reply.mended[0].contains("recounted"), "{reply:?}");
    assert!(reply.mended[1].contains(&format!("inode {other}")), "{reply:?}");
    assert!(reply.problems.iter().any(|line| line.contains(&format!("inode {waits}"))), "{reply:?}");
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_is_named_of_which_only_synced_bytes_wait_for_a_daemon() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let address = master.address().to_owned();
    let daemons = daemons(&address, &[1]).await;
    let mut writer = serve(&address, Hello { takes_leases: true, ..hello() }).await;
    writer.stay_alive();

    let access = alloc(&mut writer, 1).await.remove(0);
    let ino = writer.create("synced", true).await.ino;
    assert_eq!(commit(&mut writer, ino, &access, 100).await, ErrorCode::ErrorOk);

    let cut = SetAttr { ino, size: Some(0), by_handle: true, ..SetAttr::default() };
    assert_eq!(code(&writer.mutate(mutation::Op::SetAttr(cut)).await), ErrorCode::ErrorOk);
    prepare(&mut writer, ino, &access).await;

    // It has lost some, so the chunk waits.
    daemons[0].hold(access.chunk, 99);
    writer.goodbye().await;

    let named = format!(r#"file "/synced" (inode {ino}) may lack bytes"#);
    eventually("it is named", || async {
        fsck(&address, false).await.problems.iter().any(|line| line.starts_with(&named))
    })
    .await;
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_replica_of_an_open_chunk_is_found_though_its_daemon_only_tells_the_length() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let address = master.address().to_owned();
    let daemons = daemons(&address, &[1]).await;
    let mut writer = client(&address).await;
    writer.stay_alive();

    let access = alloc(&mut writer, 1).await.remove(0);
    let ino = writer.create("open", true).await.ino;
    assert_eq!(commit(&mut writer, ino, &access, 100).await, ErrorCode::ErrorOk);
    daemons[0].hold(access.chunk, 100);
    assert_eq!(fsck(&address, false).await.problems, Vec::<String>::new());

    daemons[0].hold(access.chunk, 99);
    let reply = fsck(&address, false).await;
    assert!(reply.problems.iter().any(|line| line.ends_with("is damaged")), "{reply:?}");
    master.shutdown().await;
}

/// Asks until an answer brings a lease.
async fn eventually_leased(client: &mut Client, ino: u64, op: query::Op) {
    for _ in 0..200 {
        client.query(op.clone()).await;
        if client.holds(ino) != LeaseKind::LeaseNone {
            return;
        }
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    panic!("no lease");
}
