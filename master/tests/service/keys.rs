//! Key changes must lock out neither a client with buffered writes nor the masters.

use crate::group::{find_leader, group};
use crate::harness::*;
use dfs_env::Env;
use dfs_master::Config;
use dfs_master::encryption::KeySource;
use dfs_master::state::keyring;
use dfs_proto::v1::admin_client::AdminClient;
use dfs_proto::v1::keys_request::Action;
use dfs_proto::v1::{self, command, system};
use dfs_transport::rpc;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use tonic::Status;

fn key_file(dir: &Path, keys: &[u8]) -> KeySource {
    let lines: Vec<_> = keys.iter().map(|key| format!("{key:064x}")).collect();
    std::fs::write(dir.join("wrapping.key"), lines.join("\n")).unwrap();
    KeySource::File(dir.join("wrapping.key"))
}

async fn request(address: &str, action: Action) -> Result<v1::KeysReply, Status> {
    let env = Env::real();
    let channel = rpc::connect(&env, address, rpc::Tuning::default()).await.unwrap();
    let challenge = status(address).await.challenge;
    // Each signature is valid once, and signatures of one millisecond are equal.
    tokio::time::sleep(Duration::from_millis(2)).await;
    let now_ms = env.clock.system_ms();
    let proof = key().proof("keys", action as u64, now_ms, challenge).to_vec().into();
    let request = v1::KeysRequest { action: action.into(), now_ms, proof };
    Ok(AdminClient::new(channel).keys(request).await?.into_inner())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_master_starts_with_the_key_of_a_rotation_beyond_its_commit_index() {
    let dir = tempfile::tempdir().unwrap();
    let mut configs = group(dir.path());
    let mut masters = BTreeMap::new();
    let source = key_file(dir.path(), &[1]);
    for (id, config) in &mut configs {
        config.encryption.source = source.clone();
        masters.insert(*id, start_with(config.clone()).await);
    }
    let joining = |config: &Config| config.data.join("JOINING").exists();
    eventually("all have joined", || async { !configs.values().any(joining) }).await;
    let (id, client) = find_leader(&masters, hello()).await;
    client.goodbye().await;
    let leader = masters.remove(&id).unwrap();
    let enabled = request(leader.address(), Action::Enable).await.unwrap();
    let mut row = keyring::read(&*leader.node().kv()).unwrap().unwrap();
    key_file(dir.path(), &[2]);
    assert!(request(leader.address(), Action::Rewrap).await.unwrap().changed);

    // A rotation back to key 1 reaches the leader's log, and cannot commit.
    row.version += 2;
    let op = Some(system::Op::SetKeyring(v1::SetKeyring { keyring: Some(row) }));
    let body = Some(command::Body::System(v1::System { op }));
    let before = leader.node().status().last_log;
    let stop = futures::future::join_all(masters.values().map(|follower| follower.node().shutdown()));
    let propose = leader.node().enqueue(Box::new(v1::Command { body, ..v1::Command::default() }));
    // Raft stops at the first poll. Closing the files may outlast the leader's term.
    let _queued = futures::future::join(stop, propose).await.1.unwrap();
    eventually("it is logged", || async { leader.node().status().last_log > before }).await;
    futures::future::join_all(masters.into_values().chain([leader]).map(dfs_master::Master::shutdown)).await;

    key_file(dir.path(), &[3]);
    let refusal = dfs_master::start(Env::real(), configs[&id].clone()).await.err().unwrap();
    assert!(refusal.to_string().contains("its wrapping key"), "{refusal}");
    key_file(dir.path(), &[1]);
    let leader = start_with(configs[&id].clone()).await;
    key_file(dir.path(), &[1, 2]);
    let follower = start_with(configs[&(id % 3 + 1)].clone()).await;
    assert_eq!(request(leader.address(), Action::List).await.unwrap().wrapping_key, enabled.wrapping_key);
    futures::future::join(leader.shutdown(), follower.shutdown()).await;
}
