//! Replay protection for request signatures: the leader accepts each signature of an administrative request
//! once.
//!
//! A signature covers the challenge of one term of one leader, so it is void for any other term or after a
//! restart. Within a term the leader remembers used signatures. The table is bounded and keeps the newest:
//! a signature no newer than an evicted one is refused as used.

use bytes::Bytes;
use dfs_proto::limits::{PROOF_MS, PROOFS_MAX};
use std::collections::BTreeSet;

/// The request signatures that were used in a term.
#[derive(Default)]
pub struct UsedSignatures {
    /// Ordered by timestamp.
    used: BTreeSet<(u64, Bytes)>,
    /// Signatures with this timestamp or an earlier one are refused.
    floor_ms: u64,
}

/// Why an authentic signature is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignatureError {
    /// Its timestamp is further from the leader's time than the allowed clock skew.
    OutsideWindow,
    /// It was used, or cannot be distinguished from one that was.
    Used,
}

impl UsedSignatures {
    /// Consumes a signature with timestamp `at_ms` at the leader's time `now_ms`; both in milliseconds
    /// since 1970.
    ///
    /// # Errors
    /// The signature is outside its time window, or counts as used.
    pub fn take(&mut self, now_ms: u64, at_ms: u64, proof: Bytes) -> Result<(), SignatureError> {
        if now_ms.abs_diff(at_ms) > PROOF_MS {
            return Err(SignatureError::OutsideWindow);
        }

        // Evicting by age would leave the floor in the future after a step back, and refuse every request.
        while let Some((oldest, _)) = self.used.first()
            && self.used.len() >= PROOFS_MAX
        {
            self.floor_ms = self.floor_ms.max(*oldest);
            self.used.pop_first();
        }

        if at_ms <= self.floor_ms || !self.used.insert((at_ms, proof)) {
            return Err(SignatureError::Used);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_000_000_000;

    fn proof(number: usize) -> Bytes {
        Bytes::from(number.to_le_bytes().to_vec())
    }

    #[test]
    fn a_signature_is_valid_once_and_only_near_its_time() {
        let mut signatures = UsedSignatures::default();
        assert_eq!(signatures.take(NOW, NOW, proof(1)), Ok(()));
        assert_eq!(signatures.take(NOW, NOW, proof(1)), Err(SignatureError::Used));
        assert_eq!(signatures.take(NOW + 5, NOW, proof(2)), Ok(()), "another order in the same moment");
        for at in [NOW - PROOF_MS - 1, NOW + PROOF_MS + 1, 0, u64::MAX] {
            assert_eq!(signatures.take(NOW, at, proof(3)), Err(SignatureError::OutsideWindow));
        }
        assert_eq!(signatures.take(NOW, NOW - PROOF_MS, proof(4)), Ok(()));
        assert_eq!(signatures.take(NOW, NOW + PROOF_MS, proof(5)), Ok(()));
    }

    #[test]
    fn after_a_step_back_new_signatures_are_valid_and_used_ones_are_not() {
        let mut signatures = UsedSignatures::default();
        assert_eq!(signatures.take(NOW, NOW, proof(1)), Ok(()));
        let later = NOW + PROOF_MS + 1;
        assert_eq!(signatures.take(later, later, proof(2)), Ok(()));
        assert_eq!(signatures.take(2 * later, 2 * later, proof(4)), Ok(()));
        assert_eq!(signatures.take(NOW, NOW, proof(1)), Err(SignatureError::Used));
        assert_eq!(signatures.take(NOW, NOW + 1, proof(3)), Ok(()));
    }

    #[test]
    fn they_are_bounded_in_number_and_the_oldest_go_first() {
        let mut signatures = UsedSignatures::default();
        for number in 0..PROOFS_MAX + 10 {
            assert_eq!(signatures.take(NOW, NOW + number as u64, proof(number)), Ok(()));
            assert!(signatures.used.len() <= PROOFS_MAX);
        }
        for number in 0..PROOFS_MAX + 10 {
            assert_eq!(
                signatures.take(NOW, NOW + number as u64, proof(number)),
                Err(SignatureError::Used),
                "{number}"
            );
        }
    }
}
