//! The RevocationStore service: keeps the masters' revocation list in each data directory, so that it outlives
//! them. Nobody else may call it.

use super::Context;
use crate::access::Caller;
use dfs_env::disk::Disk;
use dfs_proto::access::{REVOCATIONS_FILE, REVOCATIONS_MESSAGE_MAX};
use dfs_proto::v1::revocation_store_server::{RevocationStore, RevocationStoreServer};
use dfs_proto::v1::{ReadRevocationsRequest, SharingDone, SignedRevocations};
use dfs_transport::rpc::IdentifiedPeer;
use std::io;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::Mutex;
use tonic::{Request, Response, Status};

pub(crate) struct RevocationStoreService {
    context: Arc<Context>,
    /// Held by the thread that executes a request, so a disk that hangs blocks only one thread.
    turn: Arc<Mutex<()>>,
}

pub(crate) fn service(context: &Arc<Context>) -> RevocationStoreServer<RevocationStoreService> {
    RevocationStoreServer::new(RevocationStoreService { context: Arc::clone(context), turn: Arc::default() })
        .max_decoding_message_size(REVOCATIONS_MESSAGE_MAX)
}

impl RevocationStoreService {
    fn admit<T>(&self, request: &Request<T>) -> Result<(), Status> {
        match self.context.access.caller(&IdentifiedPeer::of(request.extensions()))? {
            Caller::Master => Ok(()),
            _ => Err(Status::permission_denied("revocations need a credential with the master role")),
        }
    }

    /// Does something with the file of each working data directory. One success suffices.
    async fn with_each_file<T: Send + 'static>(
        &self,
        action: impl Fn(&dyn Disk, &Path) -> io::Result<T> + Send + 'static,
    ) -> Result<Vec<T>, Status> {
        let context = Arc::clone(&self.context);
        let turn = Arc::clone(&self.turn).lock_owned().await;

        let results = self.context.env.blocking(move || {
            let _turn = turn;
            let mut results = Vec::new();
            let mut failure = io::Error::other("every data directory has failed");
            for dir in context.store.0.dirs.all().filter(|dir| dir.failure().is_none()) {
                match action(&*context.env.disk, &dir.path.join(REVOCATIONS_FILE)) {
                    Ok(result) => results.push(result),
                    Err(error) => failure = error,
                }
            }
            if results.is_empty() { Err(failure) } else { Ok(results) }
        });
        results.await.map_err(|error| Status::failed_precondition(error.to_string()))
    }
}

#[tonic::async_trait]
impl RevocationStore for RevocationStoreService {
    async fn read(
        &self,
        request: Request<ReadRevocationsRequest>,
    ) -> Result<Response<SignedRevocations>, Status> {
        self.admit(&request)?;
        let read = |disk: &dyn Disk, path: &Path| match disk.read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            result => result,
        };

        let mut lists = self.with_each_file(read).await?;
        lists.dedup();
        Ok(Response::new(SignedRevocations { lists: lists.into_iter().map(Into::into).collect() }))
    }

    async fn replace(&self, request: Request<SignedRevocations>) -> Result<Response<SharingDone>, Status> {
        self.admit(&request)?;
        let Ok([list]) = <[_; 1]>::try_from(request.into_inner().lists) else {
            return Err(Status::invalid_argument("expected one revocation list"));
        };

        self.with_each_file(move |disk, path| disk.replace(path, &list)).await?;
        Ok(Response::new(SharingDone {}))
    }
}
