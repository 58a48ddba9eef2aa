//! The chunk daemons' disks, as in `dfs disk`.

use super::daemons::parse_id;
use crate::console::messages::{Form, Json, Reply};
use crate::console::request::request;
use crate::console::user::User;
use dfs_client::v1::{self, DiskChange};
use dfs_proto::storage::StorageClass;
use schemars::JsonSchema;
use serde::Serialize;

#[derive(Serialize, JsonSchema)]
pub struct Disks {
    disks: Vec<Disk>,
}

/// Sizes are in bytes, and latencies in microseconds.
#[derive(Serialize, JsonSchema)]
struct Disk {
    /// Its daemon's, in hexadecimal.
    id: String,
    host: String,
    path: String,
    class: Option<String>,
    /// `in use`, `draining`, `drained`, `failed` or `unknown`.
    state: &'static str,
    /// Why it has failed, or what its drain waits for.
    problem: String,
    total: u64,
    used: u64,
    free: u64,
    errors: u64,
    read_latency: Option<u64>,
    write_latency: Option<u64>,
}

impl From<v1::Disk> for Disk {
    fn from(disk: v1::Disk) -> Self {
        let state = disk.state();
        let dir = disk.dir.unwrap_or_default();
        Self {
            id: format!("{:016x}", disk.node),
            host: disk.host,
            path: dir.path,
            class: StorageClass(dir.class).name(),
            state,
            problem: dir.problem,
            total: dir.total_bytes,
            used: dir.used_bytes,
            free: dir.free_bytes,
            errors: dir.errors,
            read_latency: dir.read_micros,
            write_latency: dir.write_micros,
        }
    }
}

pub async fn list(user: User) -> Reply<Disks> {
    let reply = user.admin()?.ask(v1::ListDisksRequest {}).await?;
    Ok(Json(Disks { disks: reply.disks.into_iter().map(Disk::from).collect() }))
}

request! {
    pub struct DiskRequest {
        /// The chunk daemon's id, in hexadecimal.
        id: String,
        /// The data directory.
        path: String,
    }
}

async fn change(user: User, DiskRequest { id, path }: DiskRequest, change: DiskChange) -> Reply {
    let admin = user.admin()?;
    let node = parse_id(&id)?;
    admin.ask(v1::ChangeDiskRequest { node, path, change: change.into(), ..Default::default() }).await?;
    Ok(Json(()))
}

pub async fn drain(user: User, Form(request): Form<DiskRequest>) -> Reply {
    change(user, request, DiskChange::Drain).await
}

pub async fn undrain(user: User, Form(request): Form<DiskRequest>) -> Reply {
    change(user, request, DiskChange::Undrain).await
}

pub async fn remove(user: User, Form(request): Form<DiskRequest>) -> Reply {
    change(user, request, DiskChange::Remove).await
}
