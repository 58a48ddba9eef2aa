//! The fields of the messages that are parts of what the calls of release 0.2.0 return.
//! Compiling is the test: never change a line.

use super::api_0_1::any;
use dfs_proto::{takeover, v1};

macro_rules! full_literals {
    ($($module:ident::$message:ident { $($field:ident)* })*) => {
        $(const _: fn() -> $module::$message = || $module::$message { $($field: any()),* };)*
    };
}

full_literals! {
    takeover::ClientSnapshot { session open_chunks write_back_errors removed }
    takeover::DeferredErrors { changes syncs sync_of_all unreported }
    takeover::InodeError { inos error }
    takeover::Leases { deadline_ms inos versions }
    takeover::OpenFile { ino read write append exec sync noatime unlinked attr policy needs_credit modified }
    takeover::Policy { replicas chunk_size min_replicas }
    takeover::Session {
        id nonce next_seq cluster_id history newest_term leader user ttl_ms replicas chunk_size root_squash
        prepares hash_key now opens locks leases deferred_errors level
    }
    takeover::WriteBackError { ino unreported reported_to_sync reported_to_write }
    v1::AccessKey { access_key secret_key }
    v1::Activity { operations micros read_bytes written_bytes }
    v1::Actor { identity address uid }
    v1::Alert { id rule actor count path raised_ms until_ms open read_only snapshot snapshot_taken }
    v1::AuditBlock { first time_ms previous records }
    v1::AuditRecord { actor op path new_path detail error ino repeats loss request }
    v1::BackupHold { id taken until chunk_bound }
    v1::BucketLocation { bucket prefix endpoint region }
    v1::CompactionStatus { waiting waiting_bytes running compacted moved_bytes failed defragmented }
    v1::ConversionStatus { waiting_bytes running converted converted_bytes failed error }
    v1::Cred { uid gid groups }
    v1::DaemonLoad { node address state load slow }
    v1::DiskLoad {
        read_micros write_micros queue_thousandths read_bytes_per_second written_bytes_per_second
    }
    v1::ErasurePolicy { data parity after_s }
    v1::Failure { code message }
    v1::Form { data parity tier tier_only }
    v1::FormUsage { form tier logical_bytes local_bytes tier_bytes }
    v1::HeldLock { ino owner start end r#type pid }
    v1::Loss { cause ino age_s }
    v1::OpenFile { ino count reader writer }
    v1::Quota { bytes files }
    v1::RepairStatus { waiting copying copied copied_bytes failed bytes_per_second flawed }
    v1::Schedule { hourly daily weekly uid }
    v1::SessionStatus {
        session client host last_seen_ms opens locks leases requests identity max_level clock_offset_ms
    }
    v1::StateCacheStatus { watched hits }
    v1::StorageReport { forms tiers pending_bytes shared_bytes pending_chunks delay }
    v1::StorageStatus { forms coding tiering tiers }
    v1::TierBackup { id taken_ms owner chunk_bound is_interim }
    v1::TierName { id name }
    v1::TierPolicy { tier after_s keep_local warm_until_s }
    v1::TierSettings { location bytes_per_second cache_bytes backup_every_s backups_kept }
    v1::TierStatus { name settings error upkeep_error backups awaits_adoption }
    v1::Timestamp { seconds nanos }
    v1::TopReply { elapsed_ms total clients users directories daemons }
    v1::TopRow { id name host identity activity }
    v1::TrashKey { retention_s number }
    v1::TreeUsage { path usage quota trash_s }
    v1::Usage { bytes stored_bytes files directories }
}
