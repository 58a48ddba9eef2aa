//! Feature levels and version ranges: who is refused. `compatibility/migration` tests old clusters.

use crate::daemon;
use crate::harness::*;
use dfs_env::Env;
use dfs_proto::FeatureLevel;
use dfs_proto::v1::admin_client::AdminClient;
use dfs_proto::v1::{self, ErrorCode, Hello, NodeHello};
use dfs_transport::rpc;
use tonic::{Code, Status};

async fn upgrade(address: &str, purpose: &str) -> Result<(u32, u32), Status> {
    let env = Env::real();
    let channel = rpc::connect(&env, address, rpc::Tuning::default()).await.expect("connects");
    let challenge = status(address).await.challenge;
    let now_ms = env.clock.system_ms();
    let proof = key().proof(purpose, 0, now_ms, challenge).to_vec().into();
    let reply = AdminClient::new(channel).upgrade(v1::UpgradeRequest { now_ms, proof }).await?.into_inner();
    Ok((reply.previous_level, reply.level))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_is_at_the_newest_level_and_an_upgrade_needs_its_signature() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let newest = FeatureLevel::NEWEST.get();
    assert_eq!(client(master.address()).await.welcome.level, newest);

    assert_eq!(upgrade(master.address(), "gc").await.unwrap_err().code(), Code::Unauthenticated);
    assert_eq!(upgrade(master.address(), "upgrade cluster").await.unwrap(), (newest, newest));

    let identity = std::fs::read_to_string(dir.path().join("IDENTITY")).unwrap();
    assert!(identity.starts_with(&format!("format = {newest}\n")), "{identity}");
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn programs_below_the_level_are_refused_and_newer_ones_are_served() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let address = master.address();

    let newer = serve(address, Hello { max_level: 9, max_version: 9, ..hello() }).await;
    assert_eq!(newer.welcome.version, 1, "the newest version that both speak");

    for max_level in [0, 6, 7] {
        let old_daemon = NodeHello { max_level, ..daemon::hello(7, 1) };
        let (failure, _) = daemon::attach(address, old_daemon).await.unwrap_err();
        assert_eq!(failure.code(), ErrorCode::ErrorVersion);
        assert!(failure.message.contains("upgrade its dfs-chunkd"), "{failure:?}");

        let failure = refused(address, Hello { max_level, ..hello() }).await;
        assert_eq!(failure.code(), ErrorCode::ErrorVersion);
        assert!(failure.message.ends_with("needs level 8: upgrade it"), "{failure:?}");
    }
    master.shutdown().await;
}
