//! Ends the access tokens that an identity got before it lost a root or a group. No I/O.
//!
//! A token has no time of issue, but all last equally long. So the daemons refuse those that expire no later
//! than one issued just after the old sessions were ended. A new leader does not know that moment and takes
//! the start of its term, which costs the identity's clients one request for each open file.

use dfs_proto::limits::TOKEN_TTL_MS;
use dfs_proto::v1::{IdentityRow, TokenCutoff};
use std::collections::BTreeMap;

/// How long after a change its tokens can be valid, with room for clocks that differ.
const RELEVANT_MS: u64 = 2 * TOKEN_TTL_MS;

/// By identity and its first session: the expiry time of the last token of earlier sessions.
#[derive(Default)]
pub struct Cutoffs(BTreeMap<(u64, u64), u64>);

impl Cutoffs {
    /// Call it when the sessions that these rows end get no more tokens.
    pub fn update(
        &mut self,
        identities: &[IdentityRow],
        now_ms: u64,
        token_time_ms: u64,
    ) -> Vec<TokenCutoff> {
        let latest_ms = token_time_ms + TOKEN_TTL_MS;
        let known = std::mem::take(&mut self.0);

        for row in identities {
            let is_recent = row.changed_ms != 0 && now_ms < row.changed_ms + RELEVANT_MS;
            if is_recent && row.first_session != 0 {
                let key = (row.id, row.first_session);
                // If the time has stepped back, new tokens must still work.
                self.0.insert(key, known.get(&key).copied().unwrap_or(latest_ms).min(latest_ms));
            }
        }
        self.0.iter().map(|(&(identity, _), &expiry_ms)| TokenCutoff { identity, expiry_ms }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pending_step_of_the_time_does_not_end_a_cutoff() {
        let rows = [IdentityRow { first_session: 7, changed_ms: 100, ..IdentityRow::default() }];
        assert_eq!(Cutoffs::default().update(&rows, 110, 10 * RELEVANT_MS).len(), 1);
    }

    #[test]
    fn only_a_further_loss_moves_a_cutoff_forward() {
        let mut cutoffs = Cutoffs::default();
        let mut issued_before = |first_session, now_ms| {
            let rows = [IdentityRow { first_session, changed_ms: 100, ..IdentityRow::default() }];
            cutoffs.update(&rows, now_ms, now_ms).pop().map(|cutoff| cutoff.expiry_ms - TOKEN_TTL_MS)
        };

        assert_eq!(issued_before(0, 100), None);
        assert_eq!(issued_before(7, 110), Some(110));
        assert_eq!(issued_before(7, 120), Some(110));
        assert_eq!(issued_before(8, 130), Some(130));
        assert_eq!(issued_before(8, 50), Some(50));
        assert_eq!(issued_before(8, 100 + RELEVANT_MS), None);
    }
}
