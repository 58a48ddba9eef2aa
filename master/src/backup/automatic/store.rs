//! The client of one chunk daemon's BackupStore service.

use crate::backup::source::write_at;
use dfs_env::Env;
use dfs_proto::checksum::crc32c_append;
use dfs_proto::limits::BACKUP_PROGRESS_MS;
use dfs_proto::token::ClusterKey;
use dfs_proto::v1::backup_store_client::BackupStoreClient;
use dfs_proto::v1::backup_store_request::Op;
use dfs_proto::v1::{
    AutomaticBackup, BackupKey, BackupStoreReply, BackupStoreRequest, ErrorCode, SignedBackupStoreRequest,
};
use dfs_proto::{FsError, FsResult};
use dfs_transport::rpc::{self, Tuning};
use std::fmt::Display;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tonic::transport::Channel;

/// How many daemons are asked at once.
pub const AT_ONCE: usize = 32;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(BACKUP_PROGRESS_MS);

pub struct Store {
    env: Env,
    key: ClusterKey,
    address: String,
    /// 0: whichever daemon has the address.
    node: u64,
    channel: Channel,
}

/// What a daemon has of one backup.
pub struct Found {
    pub key: BackupKey,
    /// The length of its copy.
    pub bytes: u64,
    /// None unless it is authentic.
    pub manifest: Option<AutomaticBackup>,
}

fn failure(address: &str, cause: impl Display) -> FsError {
    FsError::new(ErrorCode::ErrorIo, format!("chunk daemon {address}: {cause}"))
}

impl Store {
    pub async fn connect(env: &Env, key: &ClusterKey, address: &str) -> FsResult<Self> {
        let channel = timeout(CONNECT_TIMEOUT, rpc::connect(env, address, Tuning::default()))
            .await
            .map_err(|_| failure(address, "the connection timed out"))?
            .map_err(|error| failure(address, rpc::without_address(&error, address)))?;
        Ok(Self { env: env.clone(), key: key.clone(), address: address.to_owned(), node: 0, channel })
    }

    /// Makes every daemon but this one refuse the requests.
    #[must_use]
    pub fn of_node(self, node: u64) -> Self {
        Self { node, ..self }
    }

    /// Fails with `ERROR_NOT_SUPPORTED` if the daemon is older than 0.3.0.
    pub async fn execute(&self, key: Option<BackupKey>, op: Op) -> FsResult<BackupStoreReply> {
        let content = BackupStoreRequest { key, node: self.node, op: Some(op) };
        let request = SignedBackupStoreRequest::new(&content, &self.key);
        let mut client = BackupStoreClient::new(self.channel.clone());

        match timeout(REQUEST_TIMEOUT, client.execute(request)).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) => Err(failure(&self.address, rpc::root_cause(&status))),
            Err(_) => Err(failure(&self.address, format_args!("no answer within {REQUEST_TIMEOUT:?}"))),
        }
    }

    pub async fn list(&self) -> FsResult<Vec<Found>> {
        let reply = self.execute(None, Op::List(true)).await?;
        let found = reply.backups.into_iter().map(|stored| {
            let key = stored.key.unwrap_or_default();
            let manifest = AutomaticBackup::from_manifest(&stored.manifest, &self.key);
            Found { key, bytes: stored.bytes, manifest: manifest.filter(|backup| backup.key() == key) }
        });
        Ok(found.collect())
    }

    pub async fn put_manifest(&self, backup: &AutomaticBackup) -> FsResult<()> {
        self.execute(Some(backup.key()), Op::PutManifest(backup.to_manifest(&self.key))).await.map(drop)
    }

    /// Reads and checks this daemon's copy. The header ties it to the manifest, and decryption later
    /// authenticates the rest, so a daemon cannot substitute another file.
    pub async fn read(&self, backup: &AutomaticBackup, out: Option<&Arc<File>>) -> FsResult<()> {
        let mut offset = 0;
        let mut checksum = 0;
        while offset < backup.bytes {
            let data = self.execute(Some(backup.key()), Op::ReadAt(offset)).await?.data;
            let end = offset + data.len() as u64;
            let is_another_file = offset == 0 && !data.starts_with(&backup.header);
            if data.is_empty() || end > backup.bytes || is_another_file {
                break;
            }

            checksum = crc32c_append(checksum, &data);
            if let Some(file) = out {
                write_at(&self.env, file, data, offset).await?;
            }
            offset = end;
        }

        if offset != backup.bytes || checksum != backup.checksum {
            return Err(failure(&self.address, "its copy is damaged"));
        }
        Ok(())
    }
}

/// Writes the first intact copy that one of these daemons has to a file.
pub async fn download(
    env: &Env,
    key: &ClusterKey,
    backup: &AutomaticBackup,
    addresses: &[String],
    out: &Arc<File>,
) -> FsResult<()> {
    let mut lines = vec![format!("no copy of backup {} can be read", backup.id)];
    for address in addresses {
        let attempt = async { Store::connect(env, key, address).await?.read(backup, Some(out)).await };
        let Err(error) = attempt.await else { return Ok(()) };
        tracing::warn!(backup = backup.id, error = error.message, "a copy of a backup cannot be read");
        lines.push(error.message);
    }
    Err(FsError::new(ErrorCode::ErrorIo, lines.join("; ")))
}
