//! The ioctl for a personal credential: establishes who asks, and with which rights.
//!
//! The kernel checks nothing that the holder does afterwards. So a caller whose rights on this mount are not
//! known, or are less than a user and a directory can express, gets none.

use crate::fuse::caller::Caller;
use crate::fuse::reply::Responder;
use crate::fuse::state::MountState;
use crate::procfs::{self, MountTable, View};
use dfs_client::mount_ioctl::{AccessReply, AccessRequest};
use dfs_proto::v1::{Cred, PersonalRequest};
use dfs_proto::{FsError, InodeNo};
use fuser::{Errno, ReplyIoctl};
use prost::Message;
use std::sync::Arc;

#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("the mount cannot inspect your process")]
    Unknown,
    #[error("the mount is idmapped")]
    Idmapped,
    #[error("other mounts cover a part of it")]
    Masked,
    #[error("you are root without all of its capabilities")]
    PartialRoot,
    #[error("{}", .0.message)]
    Cluster(#[from] FsError),
}

impl MountState {
    /// `st_ino`: the number of `dir` in the kernel.
    pub async fn access_ioctl(
        &self,
        caller: Caller,
        (dir, st_ino): (InodeNo, u64),
        input: &[u8],
        answer: Responder<ReplyIoctl>,
    ) {
        let Ok(request) = AccessRequest::decode_length_delimited(input) else {
            return answer.refuse(Errno::EINVAL);
        };

        let access = match Box::pin(self.give_access(caller, dir, st_ino, request)).await {
            Ok(access) => access,
            Err(refusal) => AccessReply {
                is_masked: matches!(refusal, Refusal::Masked),
                problem: Some(refusal.to_string()),
                ..AccessReply::default()
            },
        };
        answer.send_result(Ok(access), |reply, access| {
            reply.ioctl(0, &access.encode_length_delimited_to_vec());
        });
    }

    async fn give_access(
        &self,
        caller: Caller,
        dir: InodeNo,
        st_ino: u64,
        request: AccessRequest,
    ) -> Result<AccessReply, Refusal> {
        let mounts = Arc::clone(&self.mounts);
        let inspection =
            self.runtime.spawn_blocking(move || inspect(&mounts, caller, request.descriptor, st_ino));
        let (user, view) = inspection.await.map_err(|_| Refusal::Unknown)??;

        let request = PersonalRequest {
            user: Some(user),
            root: dir.get(),
            read_only: view.is_read_only,
            public_key: request.public_key.into(),
        };
        Ok(self.client.give_access(request).await?)
    }
}

fn inspect(
    mounts: &MountTable,
    caller: Caller,
    descriptor: u32,
    st_ino: u64,
) -> Result<(Cred, View), Refusal> {
    let rights = procfs::rights(caller.thread);
    let (uid, gid) = rights.ids.ok_or(Refusal::Unknown)?;
    if caller.has_ids() && (uid, gid) != (caller.uid, caller.gid) {
        return Err(Refusal::Unknown);
    }
    if uid == 0 && !procfs::has_all_of_root(caller.thread) {
        return Err(Refusal::PartialRoot);
    }

    let view = mounts.view(caller.thread, descriptor, st_ino).ok_or(Refusal::Unknown)?;
    if view.is_idmapped {
        return Err(Refusal::Idmapped);
    }
    if view.is_masked {
        return Err(Refusal::Masked);
    }
    Ok((Cred { uid, gid, groups: rights.groups }, view))
}
