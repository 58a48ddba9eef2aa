//! JSON of the commands that set up and examine this machine.

use super::values::Name;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// What was written for this machine. A single value is that of its first role: master, chunkd or client.
#[derive(Serialize, JsonSchema)]
pub struct Setup {
    /// The cluster's id.
    pub cluster_id: String,
    /// The name of the credential's identity.
    pub identity: String,
    /// The credential file.
    pub credential: PathBuf,
    /// The settings file of the role's program.
    pub settings: PathBuf,
    /// All files that were written.
    pub files: Vec<PathBuf>,
    /// The keys of which you must keep a copy.
    pub keep_safe: Vec<PathBuf>,
    /// The TCP port to open. Null for a client.
    pub port: Option<u16>,
    /// The TCP ports of all roles.
    pub ports: Vec<u16>,
    /// The command that starts the programs.
    pub start: String,
}

/// A running local cluster.
#[derive(Serialize, JsonSchema)]
pub struct LocalUp {
    /// Its directory.
    pub home: PathBuf,
    /// Where it is mounted. Null with `--no-mount`.
    pub mountpoint: Option<Name>,
    /// The number of masters.
    pub masters: u32,
    /// The number of chunk daemons.
    pub chunkds: u32,
    /// The replication factor.
    pub replicas: u32,
    /// The processes that this command started.
    pub started: Vec<String>,
    /// The variables of `cluster.env`, by name.
    pub environment: BTreeMap<&'static str, String>,
    /// A link that signs the admin in to the console once. Null without a console.
    pub sign_in: Option<String>,
}

/// A stopped local cluster.
#[derive(Serialize, JsonSchema)]
pub struct LocalDown {
    /// Its directory.
    pub home: PathBuf,
    /// The former mount point, if any.
    pub unmounted: Option<String>,
    /// The servers that were running.
    pub stopped: Vec<String>,
}

/// The result of `dfs doctor`.
#[derive(Serialize, JsonSchema)]
pub struct Diagnosis {
    /// Whether no check failed. Warnings do not count.
    pub ok: bool,
    /// The findings. One check can have several.
    pub checks: Vec<Finding>,
}

/// One result of a check.
#[derive(Serialize, JsonSchema)]
pub struct Finding {
    /// What was checked, such as `kernel`, `ports` or `clocks`.
    pub check: &'static str,
    /// `ok`, `warning` or `failed`.
    pub status: &'static str,
    /// What was found.
    pub detail: String,
    /// The remedy. Null if the status is `ok`.
    pub fix: Option<String>,
}

/// The result of one test of `dfs bench`.
#[derive(Serialize, JsonSchema)]
pub struct Measurement {
    /// Its name, such as `stream write`.
    pub test: &'static str,
    /// The speed.
    pub rate: f64,
    /// `MiB/s` or `files/s`.
    pub unit: &'static str,
}

/// The result of `dfs sync`.
#[derive(Serialize, JsonSchema)]
pub struct Synced {
    /// The mount points that were flushed.
    pub synced: Vec<Name>,
}

/// Shell completions.
#[derive(Serialize, JsonSchema)]
pub struct Completions {
    /// The script for the shell.
    pub script: String,
}

/// The result of `dfs cache warm`.
#[derive(Serialize, JsonSchema)]
pub struct CacheWarmed {
    /// The number of files that could be read.
    pub files: u64,
    /// Their data, without holes.
    pub bytes: u64,
    /// How much of it is in the disk cache now.
    pub cached_bytes: u64,
    /// How much was fetched from the cluster.
    pub fetched_bytes: u64,
    /// The mount's `cache_size`, in bytes.
    pub cache_size: u64,
}
