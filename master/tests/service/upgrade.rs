//! Feature levels and version ranges: who prevents an upgrade, and who is refused after it.

use crate::daemon;
use crate::group::{find_leader, group};
use crate::harness::*;
use dfs_env::{Env, rpc};
use dfs_master::state::Applied;
use dfs_master::{Config, Master};
use dfs_proto::FeatureLevel;
use dfs_proto::v1::admin_client::AdminClient;
use dfs_proto::v1::{self, ClientFrame, ErrorCode, Hello, NodeHello, command, system, system_answer};
use std::collections::BTreeMap;
use std::path::Path;
use tonic::{Code, Status};

pub async fn start_at_level_1(dir: &Path) -> Master {
    let master = start_with(Config { initial_level: FeatureLevel::V1, ..config(dir) }).await;
    assert_eq!(status(master.address()).await.level, 1);
    master
}

/// The hello of a daemon that supports level 1 only.
pub fn old_daemon(node: u64) -> NodeHello {
    NodeHello { max_level: 0, ..daemon::hello(node, 1) }
}

async fn upgrade_for(address: &str, purpose: &str) -> Result<(u32, u32), Status> {
    let env = Env::real();
    let channel = rpc::connect(&env, address, rpc::Tuning::default()).await.expect("connects");
    let challenge = status(address).await.challenge;
    // Each signature is valid once, and signatures of one millisecond are equal.
    tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    let now_ms = env.clock.system_ms();
    let proof = key().proof(purpose, 0, now_ms, challenge).to_vec().into();
    let reply = AdminClient::new(channel).upgrade(v1::UpgradeRequest { now_ms, proof }).await?.into_inner();
    Ok((reply.previous_level, reply.level))
}

async fn upgrade(address: &str) -> Result<(u32, u32), Status> {
    upgrade_for(address, "upgrade cluster").await
}

/// Proposes a command; the failure, if it is refused.
async fn propose(master: &Master, op: system::Op) -> Option<v1::Failure> {
    let body = Some(command::Body::System(v1::System { op: Some(op) }));
    match master.node().propose(v1::Command { body, ..v1::Command::default() }).await.unwrap() {
        Applied::System(v1::SystemAnswer { body: Some(system_answer::Body::Failure(failure)) }) => {
            Some(failure)
        }
        _ => None,
    }
}

fn requirement() -> system::Op {
    system::Op::RequireClients(v1::RequireClients { feature: "a test feature".to_owned(), level: 2 })
}

fn format_of(dir: &Path) -> String {
    std::fs::read_to_string(dir.join("IDENTITY")).unwrap().lines().next().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gated_command_stays_out_of_the_log_until_the_upgrade() {
    let dir = tempfile::tempdir().unwrap();
    let master = start_at_level_1(dir.path()).await;
    let before = master.node().status().last_log;
    assert_eq!(propose(&master, requirement()).await.unwrap().code(), ErrorCode::ErrorNotSupported);
    assert_eq!(upgrade_for(master.address(), "gc").await.unwrap_err().code(), Code::Unauthenticated);
    assert_eq!((master.node().status().last_log, format_of(dir.path()).as_str()), (before, "format = 1"));

    assert_eq!(upgrade(master.address()).await.unwrap(), (1, 7));
    assert_eq!(format_of(dir.path()), "format = 7");
    assert_eq!(upgrade(master.address()).await.unwrap(), (7, 7));
    assert_eq!(propose(&master, requirement()).await, None);
    master.shutdown().await;

    let master = start_with(Config { initial_level: FeatureLevel::V1, ..config(dir.path()) }).await;
    assert_eq!(status(master.address()).await.level, 7, "the setting is for new clusters only");
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_or_absent_daemon_prevents_the_upgrade_and_is_refused_after_it() {
    let dir = tempfile::tempdir().unwrap();
    let master = start_at_level_1(dir.path()).await;
    let address = master.address();
    drop(daemon::attach(address, daemon::hello(7, 1)).await.unwrap());
    eventually("the daemon is detached", || async { status(address).await.nodes[0].max_level == 0 }).await;
    let refusal = upgrade(address).await.unwrap_err();
    assert!(refusal.message().contains("0000000000000007 at 127.0.0.1:9007 cannot be asked"), "{refusal}");

    let _old = daemon::attach(address, old_daemon(7)).await.unwrap();
    let refusal = upgrade(address).await.unwrap_err();
    assert_eq!(refusal.code(), Code::FailedPrecondition);
    assert!(refusal.message().contains("127.0.0.1:9007 supports only level 1"), "{refusal}");
    assert!(status(address).await.upgrade_blockers.iter().any(|line| line.contains("127.0.0.1:9007")));

    let _new = daemon::attach(address, daemon::hello(7, 1)).await.unwrap();
    assert_eq!(upgrade(address).await.unwrap(), (1, 7));
    let (failure, _) = daemon::attach(address, old_daemon(7)).await.unwrap_err();
    assert_eq!(failure.code(), ErrorCode::ErrorVersion);
    assert!(failure.message.contains("upgrade its dfs-chunkd"), "{failure:?}");
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_master_prevents_the_upgrade_and_followers_record_the_level() {
    let dir = tempfile::tempdir().unwrap();
    let mut configs = group(dir.path());
    let mut masters = BTreeMap::new();
    for (id, config) in &mut configs {
        config.initial_level = FeatureLevel::V1;
        masters.insert(*id, start_with(config.clone()).await);
    }
    let (leader, _) = find_leader(&masters, hello()).await;
    let follower = leader % 3 + 1;
    let joining = |config: &Config| config.data.join("JOINING").exists();
    eventually("all have joined", || async { !configs.values().any(joining) }).await;
    masters.remove(&follower).unwrap().shutdown().await;
    let (leader, _) = find_leader(&masters, hello()).await;
    let refusal = upgrade(masters[&leader].address()).await.unwrap_err();
    let named = format!("master {follower} at {} cannot be asked", configs[&follower].listen);
    assert!(refusal.message().contains(&named), "{refusal}");

    masters.insert(follower, start_with(configs[&follower].clone()).await);
    eventually("the level is raised", || async {
        let (leader, _) = find_leader(&masters, hello()).await;
        upgrade(masters[&leader].address()).await.is_ok()
    })
    .await;
    let recorded = |config: &Config| format_of(&config.data) == "format = 7";
    eventually("every directory records it", || async { configs.values().all(recorded) }).await;
    for master in masters.into_values() {
        master.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_client_is_served_until_a_feature_that_it_lacks_is_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let mut old = client(master.address()).await;
    assert_eq!((old.welcome.level, old.welcome.version), (7, 1));
    old.create("f", false).await;
    assert_eq!(propose(&master, requirement()).await, None);
    old.send_frame(ClientFrame { keep_alive: 1, ..ClientFrame::default() }).await;
    assert!(old.frame().await.unwrap().refusal.is_some(), "an attached client is disconnected");
    let failure = refused(master.address(), old.resume()).await;
    assert_eq!(failure.code(), ErrorCode::ErrorVersion);
    assert!(failure.message.contains("uses a test feature"), "{failure:?}");

    let newer = serve(master.address(), Hello { max_level: 9, max_version: 9, ..hello() }).await;
    assert_eq!(newer.welcome.version, 1, "the newest version that both speak");
    master.shutdown().await;
}
