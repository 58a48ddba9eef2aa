//! Authenticated worlds: from [`FIRST_SEED`] on, every connection uses mutual TLS, and chunk daemons lack the
//! cluster key.

use crate::encryption::FIRST_SEED;
use crate::world;
use dfs_env::Env;
use dfs_proto::access::{Authentication, CERTIFICATE_LIFETIME_S};
use dfs_proto::v1::{self, Role};
use dfs_transport::tls::authority::Authorities;
use dfs_transport::tls::{Credential, MutualTls};
use std::path::PathBuf;

pub const REGISTERED: &str = "an identity was registered";

pub fn mode(seed: u64) -> Authentication {
    if seed < FIRST_SEED { Authentication::Off } else { Authentication::Required }
}

/// Keys are random, but all messages keep their lengths, so a seed repeats exactly.
fn credential(seed: u64, role: Role) -> Option<Credential> {
    (seed >= FIRST_SEED).then(|| {
        let authorities = Authorities::new(&world::key(), v1::Authorities::default()).expect("derived");
        let now_ms = world::EPOCH.as_secs() * 1000;
        let lifetime_ms = CERTIFICATE_LIFETIME_S * 1000;
        authorities.issue_offline(role.name(), role, now_ms, lifetime_ms, Vec::new()).expect("issued")
    })
}

/// Gives an environment a credential.
pub fn secure(env: Env, seed: u64, role: Role) -> Env {
    match credential(seed, role) {
        Some(credential) => MutualTls::new(&env, credential, None).expect("usable").into_env(env),
        None => env,
    }
}

/// Writes a chunk daemon's credential to its disk.
pub fn install(env: &Env, seed: u64) -> Option<PathBuf> {
    let path = PathBuf::from("/etc/credential");
    env.disk
        .replace(&path, credential(seed, Role::Chunkd)?.to_text().as_bytes())
        .expect("an empty disk takes a file");
    Some(path)
}
