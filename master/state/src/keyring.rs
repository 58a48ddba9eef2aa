//! The keyring: the wrapped data keys of encryption at rest. The state machine never sees a key in the clear.
//!
//! A chunk has one data key for life, and every new chunk gets the current one. So the chunks of an earlier
//! key only become fewer, and the leader may remove a key once a scan has found none.

use super::context::ApplyContext;
use super::feature_level::require_clients;
use super::keys::tag;
use super::kv::{Kv, Tx};
use super::rows::{OpResult, refused};
use dfs_proto::FeatureLevel;
use dfs_proto::encryption::FEATURE;
use dfs_proto::limits::DATA_KEYS_MAX;
use dfs_proto::v1::system_answer::Body;
use dfs_proto::v1::{self, ErrorCode, KeyringRow};
use std::io;

const KEY: [u8; 1] = [tag::KEYRING];

/// The keyring; None while encryption is off.
pub fn read(kv: &dyn Kv) -> io::Result<Option<KeyringRow>> {
    Tx::new(kv).row(&KEY)
}

/// The id of the key for new chunks; 0 for an empty keyring.
#[must_use]
pub fn current(keyring: &KeyringRow) -> u32 {
    keyring.keys.last().map_or(0, |key| key.id)
}

/// Replaces the keyring.
pub(super) fn set(s: &mut ApplyContext<'_>, op: &v1::SetKeyring) -> OpResult<Body> {
    let old: KeyringRow = s.tx.row(&KEY)?.unwrap_or_default();
    let Some(new) = op.keyring.as_ref().filter(|new| new.version == old.version + 1) else {
        return refused(ErrorCode::ErrorConflict, "another command has changed the keys: try again");
    };

    if new.keys.len() > DATA_KEYS_MAX {
        let text = format!(
            "{DATA_KEYS_MAX} data keys still have chunks: wait until `dfs keys ls` shows some as retired"
        );
        return refused(ErrorCode::ErrorBusy, text);
    }

    let ascends = new.keys.first().is_some_and(|key| key.id > 0) && new.keys.is_sorted_by(|a, b| a.id < b.id);
    let keeps_current = s.cluster.data_key == 0 || new.keys.iter().any(|key| key.id == s.cluster.data_key);
    if !ascends || !keeps_current {
        return refused(ErrorCode::ErrorInvalid, "a keyring that is out of order or lacks the current key");
    }

    s.tx.put_row(KEY.to_vec(), new);
    s.cluster.data_key = current(new);
    require_clients(
        &mut s.cluster,
        &v1::RequireClients { feature: FEATURE.to_owned(), level: FeatureLevel::V3.get() },
    );
    Ok(Body::Empty(v1::Empty {}))
}
