//! The settings that must be equal on all masters. The leader compares them in its survey.

use crate::config::Config;
use std::collections::{BTreeMap, BTreeSet};

/// Their values as text, by their keys in `master.toml`. Later releases must write a value the same way.
pub fn of(config: &Config) -> BTreeMap<&'static str, String> {
    let audit = &config.audit;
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
        ("audit.enabled", audit.enabled.to_string()),
        ("audit.keep_s", audit.keep_s.to_string()),
        ("audit.max_size", audit.max_size.get().to_string()),
        ("audit.mass_change_files", audit.mass_change_files.to_string()),
        ("audit.new_file_s", audit.new_file_s.to_string()),
        ("audit.hold_s", audit.hold_s.to_string()),
        ("audit.make_read_only", audit.make_read_only.to_string()),
    ])
}
