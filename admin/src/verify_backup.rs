//! The request of `dfs backup verify`, which streams a file to the leader.

use crate::requests::Request;
use crate::signer::Signer;
use dfs_env::disk::DiskFile;
use dfs_proto::storage::backups::PART_BYTES;
use dfs_proto::v1::backups_client::BackupsClient;
use dfs_proto::v1::{VerifyBackupReply, VerifyBackupRequest};
use futures::future::BoxFuture;
use std::io;
use std::sync::{Arc, OnceLock};
use tonic::transport::Channel;
use tonic::{Status, Streaming};

/// The default verifies the newest automatic backup.
#[derive(Clone, Default)]
pub struct VerifyBackup {
    first: VerifyBackupRequest,
    file: Option<Arc<dyn DiskFile>>,
    read_error: Arc<OnceLock<io::Error>>,
}

impl VerifyBackup {
    pub fn of_file(file: Arc<dyn DiskFile>) -> io::Result<Self> {
        let first = VerifyBackupRequest { file_bytes: Some(file.len()?), ..Default::default() };
        Ok(Self { first, file: Some(file), ..Self::default() })
    }

    /// Why this request, or a clone of it, could not send the whole file.
    pub fn read_error(&self) -> Option<&io::Error> {
        self.read_error.get()
    }

    fn read_part(&self, offset: u64) -> Option<VerifyBackupRequest> {
        let mut data = vec![0; (self.first.file_bytes? - offset).min(PART_BYTES as u64) as usize];
        if let Err(error) = self.file.as_ref()?.read_exact_at(&mut data, offset) {
            self.read_error.get_or_init(|| error);
            return None;
        }
        Some(VerifyBackupRequest { data: data.into(), ..Default::default() })
    }
}

impl Request for VerifyBackup {
    type Reply = Streaming<VerifyBackupReply>;

    fn sign(&mut self, signer: &Signer<'_>) {
        self.first.proof = signer.sign("verify backup", 0);
        self.first.now_ms = signer.now_ms;
    }

    fn send(self, channel: Channel) -> BoxFuture<'static, Result<Self::Reply, Status>> {
        let first = self.first.clone();
        let offsets = (0..first.file_bytes.unwrap_or(0)).step_by(PART_BYTES);
        let parts = offsets.map_while(move |offset| self.read_part(offset));
        let messages = futures::stream::iter(std::iter::once(first).chain(parts));

        Box::pin(async move { Ok(BackupsClient::new(channel).verify(messages).await?.into_inner()) })
    }
}
