//! JSON about stored data: space, forms, tiers, backups, keys and checks.

use super::values::{Time, if_set, list};
use crate::cluster_status;
use dfs_client::v1;
use dfs_proto::monitor::status::{tier_error, tier_state};
use dfs_proto::storage::StorageClass;
use schemars::JsonSchema;
use serde::Serialize;

/// The used and free space. Disk space is divided by the default replication factor.
#[derive(Serialize, JsonSchema)]
pub struct Space {
    /// The cluster's id.
    pub cluster_id: String,
    /// The capacity.
    pub total_bytes: u64,
    /// The used space: `dfs_bytes` plus `other_bytes`.
    pub used_bytes: u64,
    /// The free space, which includes what the trash and automatic backups give up for writes.
    pub free_bytes: u64,
    /// The data of files, snapshots and the trash, without replication.
    pub live_bytes: u64,
    /// The data of the files in the trash, including what they share with others.
    pub trash_bytes: u64,
    /// The used space that chunks take.
    pub dfs_bytes: u64,
    /// The disks' other contents, and their reserve.
    pub other_bytes: u64,
    /// The number of inodes.
    pub files: u64,
    /// The number of chunks.
    pub chunks: u64,
    /// The file data by storage form.
    pub forms: Vec<Form>,
    /// The space of each storage class.
    pub classes: Vec<ClassSpace>,
    /// Every stored byte by its use. Null without the admin role, and until a new leader has counted.
    pub uses: Option<Vec<SpaceUse>>,
}

/// The space of a storage class, for files with the default replication factor.
#[derive(Serialize, JsonSchema)]
pub struct ClassSpace {
    /// Its name.
    pub class: String,
    /// The hosts with working disks of it.
    pub hosts: u32,
    /// Its capacity.
    pub total_bytes: u64,
    /// Its free space; 0 if it is on too few hosts.
    pub free_bytes: u64,
}

impl From<&v1::ClassSpace> for ClassSpace {
    fn from(space: &v1::ClassSpace) -> Self {
        let v1::ClassSpace { class, hosts, total_bytes, free_bytes } = *space;
        Self { class: StorageClass(class).to_string(), hosts, total_bytes, free_bytes }
    }
}

/// The bytes that are stored for one purpose.
#[derive(Serialize, JsonSchema)]
pub struct SpaceUse {
    /// `live`, `trash`, `versions`, `snapshots`, `backups`, `automatic_backups`, `awaiting_compaction`,
    /// `awaiting_deletion` or `overhead`.
    pub name: String,
    /// Without replication.
    pub logical_bytes: u64,
    /// On all chunk daemons.
    pub local_bytes: u64,
    /// In buckets.
    pub tier_bytes: u64,
}

impl SpaceUse {
    pub fn list(report: &v1::SpaceReport) -> Vec<Self> {
        let of = |(name, bytes): (&str, v1::StoredBytes)| Self {
            name: name.to_owned(),
            logical_bytes: bytes.logical,
            local_bytes: bytes.local,
            tier_bytes: bytes.tier,
        };
        report.uses().map(of).collect()
    }
}

/// The data in one storage form.
#[derive(Serialize, JsonSchema)]
pub struct Form {
    /// The form's name, as in the table of `dfs df`.
    pub form: String,
    /// The storage class of its disks, if it has one.
    pub class: Option<String>,
    /// The file data.
    pub logical_bytes: u64,
    /// Its space on the chunk daemons, with all replicas or fragments.
    pub local_bytes: u64,
    /// Its space in a bucket.
    pub tier_bytes: u64,
    /// `local_bytes` plus `tier_bytes`.
    pub stored_bytes: u64,
}

impl From<&v1::FormUsage> for Form {
    fn from(usage: &v1::FormUsage) -> Self {
        Self {
            form: usage.name(),
            class: StorageClass(usage.class).name(),
            logical_bytes: usage.logical_bytes,
            local_bytes: usage.local_bytes,
            tier_bytes: usage.tier_bytes,
            stored_bytes: usage.local_bytes + usage.tier_bytes,
        }
    }
}

/// The progress of erasure coding or tiering. Totals count from the leader's election.
#[derive(Serialize, JsonSchema)]
pub struct Conversion {
    /// The bytes still to convert.
    pub waiting_bytes: u64,
    /// The conversions in progress.
    pub running: u64,
    /// The completed conversions.
    pub converted: u64,
    /// The bytes of the completed conversions.
    pub converted_bytes: u64,
    /// The failed conversions.
    pub failed: u64,
    /// Why conversions fail, if they do.
    pub error: Option<String>,
}

impl From<v1::ConversionStatus> for Conversion {
    fn from(job: v1::ConversionStatus) -> Self {
        Self {
            waiting_bytes: job.waiting_bytes,
            running: job.running,
            converted: job.converted,
            converted_bytes: job.converted_bytes,
            failed: job.failed,
            error: if_set(&job.error),
        }
    }
}

/// A bucket for cold data and metadata backups.
#[derive(Serialize, JsonSchema)]
pub struct Tier {
    /// The tier's name.
    pub name: String,
    /// Its bucket and prefix.
    pub url: String,
    /// The S3 endpoint.
    pub endpoint: String,
    /// The S3 region.
    pub region: String,
    /// `up`, `not adopted`, `failing` or `unreachable`.
    pub state: &'static str,
    /// Why it is failing or unreachable.
    pub error: Option<String>,
    /// The file data in this tier.
    pub logical_bytes: u64,
    /// Its space in the bucket.
    pub stored_bytes: u64,
    /// The bandwidth limit; 0 if it has none of its own.
    pub bytes_per_second: u64,
    /// The size of each chunk daemon's cache.
    pub cache_bytes: u64,
    /// The interval between backups; 0 if they are taken only on request.
    pub backup_every_s: u64,
    /// How many backups stay in the bucket.
    pub backups_kept: u32,
    /// The complete backups, oldest first.
    pub backups: Vec<TierBackup>,
}

impl Tier {
    pub fn new(status: &v1::StorageStatus, tier: &v1::TierStatus) -> Self {
        let settings = tier.settings.clone().unwrap_or_default();
        let location = settings.location();
        let forms = || status.forms.iter().filter(|usage| usage.tier == tier.name);

        Self {
            name: tier.name.clone(),
            url: location.to_string(),
            endpoint: location.endpoint,
            region: location.region,
            state: tier_state(tier),
            error: tier_error(tier).map(str::to_owned),
            logical_bytes: forms().map(|usage| usage.logical_bytes).sum(),
            stored_bytes: forms().map(|usage| usage.tier_bytes).sum(),
            bytes_per_second: settings.bytes_per_second,
            cache_bytes: settings.cache_bytes,
            backup_every_s: settings.backup_every_s,
            backups_kept: settings.backups_kept,
            backups: list(&tier.backups),
        }
    }
}

pub fn tiers(status: &v1::StorageStatus) -> Vec<Tier> {
    status.tiers.iter().map(|tier| Tier::new(status, tier)).collect()
}

/// A metadata backup in a bucket.
#[derive(Serialize, JsonSchema)]
pub struct TierBackup {
    /// The id for `dfs-master restore --backup`.
    pub id: u64,
    /// When it was taken.
    pub taken: Time,
}

impl From<&v1::TierBackup> for TierBackup {
    fn from(backup: &v1::TierBackup) -> Self {
        Self { id: backup.id, taken: Time::new(cluster_status::backup_time(backup)) }
    }
}

/// The tier that was changed.
#[derive(Serialize, JsonSchema)]
pub struct TierChange {
    /// Its name.
    pub name: String,
    /// From `dfs tier backup`: the id of the new backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<u64>,
}

/// The result of `dfs warm`.
#[derive(Serialize, JsonSchema)]
pub struct Warmed {
    /// The number of files with a tier policy that are now kept locally.
    pub files: usize,
}

/// A backup whose chunks the cluster keeps.
#[derive(Serialize, JsonSchema)]
pub struct BackupHold {
    /// The id for `dfs backup release`.
    pub backup: u64,
    /// When it was taken.
    pub taken: Time,
    /// When the hold ends.
    pub until: Time,
}

impl From<&v1::BackupHold> for BackupHold {
    fn from(hold: &v1::BackupHold) -> Self {
        Self { backup: hold.id, taken: Time::new(hold.taken), until: Time::new(hold.until) }
    }
}

/// The result of releasing backups.
#[derive(Serialize, JsonSchema)]
pub struct Released {
    /// Their ids.
    pub released: Vec<u64>,
}

/// The state of encryption at rest.
#[derive(Serialize, JsonSchema)]
pub struct Keys {
    /// Whether new data is encrypted.
    pub encrypted: bool,
    /// Whether this command changed a key.
    pub changed: bool,
    /// The id of the data key for new data. Null without encryption.
    pub current: Option<u32>,
    /// The wrapping key's fingerprint. Null without encryption.
    pub wrapping_key: Option<String>,
    /// Where the leader reads that key. Null without encryption.
    pub wrapping_key_source: Option<String>,
    /// The data keys, by id.
    pub keys: Vec<DataKey>,
}

/// The data under one key. Sizes count one replica.
#[derive(Serialize, JsonSchema)]
pub struct DataKey {
    /// The key's id; 0 stands for unencrypted data.
    pub id: u32,
    /// `current`, `retiring`, `unused` or `retired`.
    pub state: &'static str,
    /// The bytes that files use.
    pub bytes: u64,
    /// The bytes that chunks hold.
    pub stored_bytes: u64,
    /// The number of chunks.
    pub chunks: u64,
    /// When the key was created. Null for id 0.
    pub created: Option<Time>,
}

/// The result of a consistency check.
#[derive(Serialize, JsonSchema)]
pub struct Fsck {
    /// Whether `--deep` was given.
    pub deep: bool,
    /// Whether `--repair` was given.
    pub repair: bool,
    /// The number of inodes.
    pub files: u64,
    /// The number of chunks.
    pub chunks: u64,
    /// The number of replicas.
    pub replicas: u64,
    /// The replicas that were checked.
    pub replicas_checked: u64,
    /// The replicas on unavailable chunk daemons.
    pub away: u64,
    /// The under-replicated chunks.
    pub lacking: u64,
    /// A message for each remaining problem.
    pub problems: Vec<String>,
    /// A message for each repair.
    pub mended: Vec<String>,
}

/// The reclaimable space when the command began.
#[derive(Serialize, JsonSchema)]
pub struct Gc {
    /// Whether `--dry-run` was given.
    pub dry_run: bool,
    /// The chunks that no file uses.
    pub dead_chunks: u64,
    /// The space that the deletion of `dead_chunks` frees.
    pub dead_bytes: u64,
    /// The sparse chunks.
    pub half_dead_chunks: u64,
    /// The space that the compaction of the sparse chunks frees.
    pub half_dead_bytes: u64,
    /// The bytes that the compaction of the sparse chunks copies.
    pub copied_bytes: u64,
    /// The removed files that are still open.
    pub orphans: u64,
}

impl Gc {
    pub fn new(reply: &v1::GcReply, dry_run: bool) -> Self {
        Self {
            dry_run,
            dead_chunks: reply.dead_chunks,
            dead_bytes: reply.dead_bytes,
            half_dead_chunks: reply.half_dead_chunks,
            half_dead_bytes: reply.half_dead_bytes,
            copied_bytes: reply.copied_bytes,
            orphans: reply.orphans,
        }
    }
}
