//! The leader's export of a backup file, encrypted if the cluster is.

use super::file::Backup;
use crate::encryption::backup::Encoder;
use crate::encryption::{WrappingKey, random_key};
use crate::leader::context::MasterContext;
use crate::pacer::TIME_SLICE;
use bytes::Bytes;
use dfs_env::Env;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

pub struct Export {
    env: Env,
    backup: Option<Backup>,
    encoder: Option<Encoder>,
    /// Since the last chance to pause.
    worked: Duration,
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn failed(error: std::io::Error) -> Status {
    Status::internal(format!("reading the state: {error}"))
}

impl Export {
    /// `fallback`: the key to use if the cluster is not encrypted.
    pub async fn begin(master: &MasterContext, fallback: Option<WrappingKey>) -> Result<Self, Status> {
        master.confirm().await.map_err(|_| Status::unavailable("this master is no longer the leader"))?;
        let env = master.env.clone();
        let node = Arc::clone(&master.node);
        let wrapping_key = || master.keys.wrapping_key(&*master.node.kv());
        let key = wrapping_key()?;
        let backup = env.blocking(move || Backup::begin(node.replica())).await.map_err(failed)?;

        // One key must open both the file and the keyring in it.
        if wrapping_key()?.map(|key| key.fingerprint()) != key.as_ref().map(WrappingKey::fingerprint) {
            return Err(Status::aborted("the wrapping key has just changed: repeat the backup"));
        }

        Ok(Self {
            encoder: key.or(fallback).map(|key| Encoder::new(&key, random_key(&env))),
            backup: Some(backup),
            worked: Duration::ZERO,
            env,
        })
    }

    /// The next bytes, possibly none, and whether they are the last.
    pub async fn next(&mut self) -> Result<(Bytes, bool), Status> {
        let mut backup = self.backup.take().ok_or_else(|| Status::internal("the export has failed"))?;
        if self.worked >= TIME_SLICE {
            self.worked = Duration::ZERO;
            if backup.should_pause() {
                tokio::time::sleep(TIME_SLICE).await;
            }
        }

        let began = self.env.clock.boot();
        let (bytes, backup) =
            self.env.blocking(move || Ok((backup.piece()?, backup))).await.map_err(failed)?;
        self.backup = Some(backup);
        self.worked += self.env.clock.boot().saturating_sub(began);

        let last = bytes.is_none();
        let data = bytes.unwrap_or_default();
        Ok((self.encoder.as_mut().map(|encoder| encoder.encode(&data, last).into()).unwrap_or(data), last))
    }
}
