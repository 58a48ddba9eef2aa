//! The `confined` table of `master.toml`.

use dfs_proto::units::ByteSize;
use serde::Deserialize;

/// The bounds of the policies that a confined identity may set. `deploy/master.toml` explains each.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ConfinedSettings {
    pub replicas_min: u32,
    pub replicas_max: u32,
    pub chunk_size_min: ByteSize,
    pub chunk_size_max: ByteSize,
    pub fragments_max: usize,
    pub trash_max_s: u64,
    pub versions_max: u32,
    pub scheduled_max: u32,
    #[serde(deserialize_with = "dfs_env::settings::one_or_many")]
    pub tiers: Vec<String>,
    #[serde(deserialize_with = "dfs_env::settings::one_or_many")]
    pub classes: Vec<String>,
}

impl Default for ConfinedSettings {
    fn default() -> Self {
        Self {
            replicas_min: 1,
            replicas_max: 0,
            chunk_size_min: ByteSize(1 << 20),
            chunk_size_max: ByteSize(64 << 20),
            fragments_max: 0,
            trash_max_s: 31 * 86_400,
            versions_max: 100,
            scheduled_max: 366,
            tiers: Vec::new(),
            classes: Vec::new(),
        }
    }
}
