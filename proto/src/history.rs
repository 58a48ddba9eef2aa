//! The identity of a cluster history: everything that follows from one `Init` command, across restores and
//! recoveries.
//!
//! The cluster id comes from the cluster key, so a master that starts on an empty directory has the same one,
//! and numbers its chunks from 1 again. The history identity differs. It is a one-way digest of the random
//! hash key that every cluster has had since its first command, so existing clusters have one without a new
//! row.

use sha2::{Digest, Sha256};

/// A restore or recovery sets the term to the time in milliseconds, which is above this.
const RESTORED_TERMS_FROM: u64 = 1_000_000_000_000;
/// Terms that are closer than this come from the elections of one group.
const ELECTIONS_MAX: u64 = 1_000;

/// Whether a restore or recovery lies between two Raft terms.
#[must_use]
pub fn is_restored_since(earlier: u64, term: u64) -> bool {
    term >= RESTORED_TERMS_FROM && term.saturating_sub(earlier) >= ELECTIONS_MAX
}

/// The identity of the history that has this hash key: 16 hex digits.
#[must_use]
pub fn of_hash_key(hash_key: &[u8]) -> String {
    let digest = Sha256::digest([b"dfs history\0".as_slice(), hash_key].concat());
    digest[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The line that explains why a chunk daemon or client (`peer`) and a master refuse each other.
#[must_use]
pub fn mismatch(peer: &str, recorded: &str, masters: &str) -> String {
    format!(
        "the {peer} belongs to cluster history {recorded}, but the master has history {masters}: the master \
         may have started on an empty or wrong data directory; start it on the right one, \
         or restore a backup"
    )
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_restore_is_told_from_elections() {
        use super::is_restored_since;

        let restored = 1_800_000_000_000;
        assert!(is_restored_since(7, restored));
        assert!(is_restored_since(restored + 3, restored + 60_000));
        assert!(!is_restored_since(7, 5_000_000));
        assert!(!is_restored_since(restored, restored + 3));
        assert!(!is_restored_since(restored + 60_000, restored));
    }

    #[test]
    fn the_identity_is_a_stored_format() {
        assert_eq!(super::of_hash_key(b"0123456789abcdef"), "c43b41b7cd755fb4");
    }
}
