//! JSON of the chunk daemons' disks.

use super::values::if_set;
use crate::format;
use dfs_client::v1;
use dfs_proto::storage::StorageClass;
use schemars::JsonSchema;
use serde::Serialize;

/// A data directory of a chunk daemon.
#[derive(Serialize, JsonSchema)]
pub struct Disk {
    /// Its daemon's id, as 16 hexadecimal digits.
    pub node: String,
    /// Its daemon's host.
    pub host: String,
    /// The directory.
    pub path: String,
    /// Its storage class, if it has one.
    pub class: Option<String>,
    /// `in use`, `draining`, `drained`, `failed`, or `unknown` while its daemon is silent.
    pub state: &'static str,
    /// Why it has failed, or what its drain waits for.
    pub problem: Option<String>,
    /// The size of its file system.
    pub total_bytes: u64,
    /// The size of its chunk files.
    pub used_bytes: u64,
    /// The space for new chunks.
    pub free_bytes: u64,
    /// Its errors and damaged replicas since the daemon's start.
    pub errors: u64,
    /// The recent mean time of a read. Null if there were too few.
    pub read_micros: Option<u64>,
    /// The recent mean time of a write or a sync. Null if there were too few.
    pub write_micros: Option<u64>,
}

impl From<&v1::Disk> for Disk {
    fn from(disk: &v1::Disk) -> Self {
        let dir = disk.dir.clone().unwrap_or_default();
        Self {
            node: format::node_id(disk.node),
            host: disk.host.clone(),
            state: disk.state(),
            problem: if_set(&dir.problem),
            path: dir.path,
            class: StorageClass(dir.class).name(),
            total_bytes: dir.total_bytes,
            used_bytes: dir.used_bytes,
            free_bytes: dir.free_bytes,
            errors: dir.errors,
            read_micros: dir.read_micros,
            write_micros: dir.write_micros,
        }
    }
}

/// A disk that the daemon on this machine now uses.
#[derive(Serialize, JsonSchema)]
pub struct DiskAdded {
    /// The directory, as the settings list it.
    pub path: String,
}

/// A changed disk.
#[derive(Serialize, JsonSchema)]
pub struct DiskChange {
    /// Its daemon's id.
    pub node: String,
    /// The directory.
    pub path: String,
    /// `in use`, `draining`, `drained` or `removed`.
    pub state: &'static str,
}

/// A disk whose class was set.
#[derive(Serialize, JsonSchema)]
pub struct DiskClass {
    /// Its daemon's id.
    pub node: String,
    /// The directory.
    pub path: String,
    /// Its storage class, if it has one.
    pub class: Option<String>,
}
