//! The BackupStore service: masters store, find and verify backups through it. Nobody else may call it.

use super::Context;
use crate::access::Caller;
use crate::data_dir::backup_files::BackupFiles;
use dfs_env::disk::OpenMode;
use dfs_proto::ChunkId;
use dfs_proto::v1::backup_store_request::Op;
use dfs_proto::v1::backup_store_server::{BackupStore, BackupStoreServer};
use dfs_proto::v1::{BackupKey, BackupStoreReply, BackupStoreRequest, SignedBackupStoreRequest};
use dfs_transport::rpc::IdentifiedPeer;
use std::io;
use std::sync::Arc;
use tokio::sync::Mutex;
use tonic::{Request, Response, Status};

#[derive(Clone)]
pub(crate) struct BackupStoreService {
    context: Arc<Context>,
    reserve_bytes: u64,
    /// Held by the thread that executes a request, so a disk that hangs blocks only one thread.
    turn: Arc<Mutex<()>>,
}

pub(crate) fn service(context: &Arc<Context>, reserve_bytes: u64) -> BackupStoreServer<BackupStoreService> {
    let context = Arc::clone(context);
    BackupStoreServer::new(BackupStoreService { context, reserve_bytes, turn: Arc::default() })
}

#[tonic::async_trait]
impl BackupStore for BackupStoreService {
    async fn execute(
        &self,
        request: Request<SignedBackupStoreRequest>,
    ) -> Result<Response<BackupStoreReply>, Status> {
        let access = &self.context.access;
        let caller = access.caller(&IdentifiedPeer::of(request.extensions()))?;
        let signed = request.into_inner();
        let is_master = matches!(caller, Caller::Master)
            || access.cluster_key.as_ref().is_some_and(|key| signed.is_signed_with(key));
        if !is_master {
            let text = "backups need this cluster's key, or a credential with the master role";
            return Err(Status::permission_denied(text));
        }

        let Some(BackupStoreRequest { key, node, op: Some(op) }) = signed.into_content() else {
            let text = "this daemon does not support the command: upgrade dfs-chunkd";
            return Err(Status::invalid_argument(text));
        };
        self.context.check_recipient(node).map_err(|error| Status::unavailable(error.message))?;

        let this = self.clone();
        let turn = Arc::clone(&self.turn).lock_owned().await;
        let reply = self.context.env.blocking(move || {
            let _turn = turn;
            this.dispatch(key.unwrap_or_default(), op)
        });
        reply.await.map(Response::new).map_err(|error| Status::failed_precondition(error.to_string()))
    }
}

impl BackupStoreService {
    fn dispatch(&self, key: BackupKey, op: Op) -> io::Result<BackupStoreReply> {
        let Context { env, store, .. } = &*self.context;
        let files = BackupFiles { disk: &*env.disk, dirs: &store.0.dirs, reserve_bytes: self.reserve_bytes };

        let mut reply = BackupStoreReply::default();
        match op {
            Op::List(_) => reply.backups = files.list()?,
            Op::Append(append) => files.append(key, append.offset, &append.data)?,
            Op::ReadAt(offset) => reply.data = files.read(key, offset)?.into(),
            Op::PutManifest(manifest) => files.put_manifest(key, &manifest)?,
            Op::Delete(_) => files.delete(key)?,
            Op::FindChunks(wanted) => {
                for (chunk, length) in wanted.chunks.into_iter().zip(wanted.lengths) {
                    reply.chunks.extend(self.has_chunk(ChunkId(chunk), length).then_some(chunk));
                }
            }
        }
        Ok(reply)
    }

    /// Reopens the chunk's file: a read would succeed on the cached descriptor of a file that was deleted.
    fn has_chunk(&self, chunk: ChunkId, length: u64) -> bool {
        let Context { env, store, .. } = &*self.context;
        let is_known = store.found(chunk).is_some_and(|found| !found.damaged && found.length >= length);

        let dirs = store.0.dirs.all().filter(|dir| !dir.hangs());
        let mut files = dirs.filter_map(|dir| env.disk.open(&dir.chunk_path(chunk), OpenMode::Read).ok());
        is_known && files.any(|file| file.len().is_ok_and(|bytes| bytes >= length))
    }
}
