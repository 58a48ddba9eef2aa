//! The settings that must be equal on all masters. The leader compares them in its survey.

use crate::config::Config;
use std::collections::{BTreeMap, BTreeSet};

/// Their values as text, by their keys in `master.toml`. Later releases must write a value the same way.
pub fn of(config: &Config) -> BTreeMap<&'static str, String> {
    let audit = &config.audit;
    let confined = &config.confined;
    let tiers: BTreeSet<&str> = confined.tiers.iter().map(String::as_str).collect();
    let networks: BTreeSet<String> = config.root_squash.iter().map(ToString::to_string).collect();

    BTreeMap::from([
        ("min_replicas", config.min_replicas.to_string()),
        ("session_ttl_s", (config.session_ttl_ms / 1000).to_string()),
        ("dormant_s", config.dormant.as_secs().to_string()),
        ("root_squash", Vec::from_iter(networks).join(",")),
        ("dead_after_s", config.dead_after.as_secs().to_string()),
        ("keep_deleted_s", config.keep_deleted.as_secs().to_string()),
        ("raft_heartbeat_ms", config.raft_heartbeat_ms.to_string()),
        ("raft_election_ms", config.raft_election_ms.to_string()),
        ("protected_hardlinks", config.protected_hardlinks.to_string()),
        ("confined.replicas_min", confined.replicas_min.to_string()),
        ("confined.replicas_max", confined.replicas_max.to_string()),
        ("confined.chunk_size_min", confined.chunk_size_min.get().to_string()),
        ("confined.chunk_size_max", confined.chunk_size_max.get().to_string()),
        ("confined.fragments_max", confined.fragments_max.to_string()),
        ("confined.trash_max_s", confined.trash_max_s.to_string()),
        ("confined.versions_max", confined.versions_max.to_string()),
        ("confined.scheduled_max", confined.scheduled_max.to_string()),
        ("confined.tiers", Vec::from_iter(tiers).join(",")),
        ("audit.enabled", audit.enabled.to_string()),
        ("audit.keep_s", audit.keep_s.to_string()),
        ("audit.max_size", audit.max_size.get().to_string()),
        ("audit.mass_change_files", audit.mass_change_files.to_string()),
        ("audit.new_file_s", audit.new_file_s.to_string()),
        ("audit.hold_s", audit.hold_s.to_string()),
        ("audit.make_read_only", audit.make_read_only.to_string()),
    ])
}
