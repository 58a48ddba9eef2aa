//! The console sessions of one identity that were signed out. A session is named by its expiry time.

use crate::v1::SignOuts;

/// Beyond this many, the oldest sign-out also ends all sessions that began before its own.
const LISTED_MAX: usize = 1024;

impl SignOuts {
    /// Whether the session with this expiry time has ended.
    #[must_use]
    pub fn include(&self, expires_ms: u64) -> bool {
        expires_ms <= self.up_to_ms || self.expiries_ms.binary_search(&expires_ms).is_ok()
    }

    /// Adds other sign-outs. No session that either includes is ever left out.
    pub fn merge(&mut self, other: &Self, now_ms: u64) {
        let expiries = &mut self.expiries_ms;
        expiries.extend(&other.expiries_ms);
        expiries.sort_unstable();
        expiries.dedup();

        let up_to_ms = self.up_to_ms.max(other.up_to_ms);
        let over = expiries.partition_point(|expires_ms| *expires_ms <= up_to_ms.max(now_ms));
        let unlisted = over.max(expiries.len().saturating_sub(LISTED_MAX));
        self.up_to_ms = expiries.drain(..unlisted).fold(up_to_ms, u64::max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(expiries_ms: impl IntoIterator<Item = u64>) -> SignOuts {
        SignOuts { up_to_ms: 0, expiries_ms: expiries_ms.into_iter().collect() }
    }

    #[test]
    fn a_sign_out_ends_no_other_valid_session() {
        let mut ended = listing([10, 30]);
        ended.merge(&listing([30, 50]), 20);
        assert_eq!(ended, SignOuts { up_to_ms: 10, expiries_ms: vec![30, 50] });
        assert_eq!([10, 29, 30, 40].map(|session| ended.include(session)), [true, false, true, false]);
    }

    #[test]
    fn the_limit_revives_no_session() {
        let all = 100..100 + 2 * LISTED_MAX as u64;
        let mut ended = SignOuts::default();
        ended.merge(&listing(all.clone()), 0);
        assert_eq!(ended.expiries_ms.len(), LISTED_MAX);
        assert!(all.into_iter().all(|session| ended.include(session)));
    }
}
