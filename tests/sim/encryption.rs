//! Encrypted worlds: from [`FIRST_SEED`] on, an operator enables encryption and rotates the data key while
//! the faults strike. Even seeds are encrypted from their first write.

use crate::world;
use dfs_env::Env;
use dfs_master::encryption::{EncryptionConfig, KeySource};
use dfs_proto::v1::admin_client::AdminClient;
use dfs_proto::v1::keys_request::Action;
use dfs_proto::v1::{KeysRequest, StatusRequest};
use dfs_transport::rpc::{Tuning, connect};
use std::path::Path;
use std::time::Duration;
use tokio::time::{sleep, timeout};

pub const FIRST_SEED: u64 = 1_000_000;
pub const ROTATED: &str = "a data key was rotated";
const KEY_FILE: &str = "/etc/wrapping.key";
/// The pause before each of the operator's commands, and how long one attempt may take.
const PAUSE: Duration = Duration::from_secs(6);
const ATTEMPT: Duration = Duration::from_secs(2);
/// Distinguishes the operator's randomness from that of the clients.
const OPERATOR: u64 = 99;

/// Gives a master its wrapping key, and returns its settings.
pub fn configure(env: &Env, seed: u64) -> EncryptionConfig {
    if seed < FIRST_SEED {
        return EncryptionConfig::default();
    }
    env.disk
        .replace(Path::new(KEY_FILE), format!("{seed:064x}").as_bytes())
        .expect("an empty disk takes a file");
    EncryptionConfig { encrypt: seed.is_multiple_of(2), source: KeySource::File(KEY_FILE.into()) }
}

pub fn start_operator(sim: &mut turmoil::Sim<'_>, seed: u64) {
    if seed < FIRST_SEED {
        return;
    }
    sim.host("operator", move || async move {
        // It stops with the faults, so that the cluster can come to rest.
        let _finished = timeout(world::FAULTS_END, operate(&world::client_env(OPERATOR, seed).0)).await;
        std::future::pending().await
    });
}

async fn operate(env: &Env) {
    for action in [Action::Enable, Action::Rotate, Action::Rotate] {
        sleep(PAUSE).await;
        for address in world::addresses().iter().cycle() {
            if matches!(timeout(ATTEMPT, request(env, address, action)).await, Ok(Ok(()))) {
                break;
            }
            sleep(ATTEMPT / 10).await;
        }
    }
}

async fn request(env: &Env, address: &str, action: Action) -> turmoil::Result {
    let mut master = AdminClient::new(connect(env, address, Tuning::default()).await?);
    let status = master.status(StatusRequest::default()).await?.into_inner();
    let proof = world::key().proof("keys", action as u64, status.now_ms, status.challenge).to_vec().into();
    master.keys(KeysRequest { action: action.into(), now_ms: status.now_ms, proof }).await?;
    Ok(())
}
