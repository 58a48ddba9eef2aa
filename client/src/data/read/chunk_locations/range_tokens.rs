//! Range tokens: a restricted identity gets a token for each stretch of its files' bytes, and none for the
//! whole chunk.

use bytes::Bytes;
use dfs_proto::ChunkId;
use dfs_proto::v1::RangeToken;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// The most tokens. A reader fetches a dropped one again.
const TOKENS_MAX: usize = 1 << 18;
/// How many ranges before an offset are searched. Ranges overlap when the leader has answered for a part of
/// an earlier one.
const SEARCHED: usize = 64;

/// The tokens and the times of their arrival, by chunk, start and end.
#[derive(Default)]
pub struct RangeTokens(BTreeMap<(ChunkId, u64, u64), (Bytes, Duration)>);

impl RangeTokens {
    pub fn learn(&mut self, chunk: ChunkId, tokens: &[RangeToken], now: Duration) {
        if self.0.len() >= TOKENS_MAX {
            self.0.clear();
        }
        for RangeToken { start, end, token } in tokens.iter().filter(|token| token.start < token.end) {
            self.0
                .extract_if((chunk, *start, 0)..(chunk, *end, 0), |older, _| older.2 <= *end)
                .for_each(drop);
            // A copy does not pin the network buffer.
            self.0.insert((chunk, *start, *end), (Bytes::copy_from_slice(token), now));
        }
    }

    /// The newest token that opens a range, unless it arrived before `since`.
    pub fn covering(&self, chunk: ChunkId, range: &Range<u64>, since: Duration) -> Option<Bytes> {
        let before = self.0.range((chunk, 0, 0)..=(chunk, range.start, u64::MAX)).rev().take(SEARCHED);
        let (_, (token, arrived)) =
            before.filter(|(key, _)| key.2 >= range.end).max_by_key(|(_, (_, arrived))| *arrived)?;
        (*arrived >= since).then(|| token.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_token_that_covers_a_range_is_used() {
        let mut tokens = RangeTokens::default();
        let chunk = ChunkId(1);
        let at = Duration::from_secs;
        tokens.learn(chunk, &[RangeToken { start: 10, end: 90, token: "wide".into() }], at(1));
        tokens.learn(chunk, &[RangeToken { start: 20, end: 30, token: "part".into() }], at(2));
        let found = [(20..30, 0), (25..90, 0), (25..91, 0), (9..20, 0), (40..50, 2)]
            .map(|(range, since)| tokens.covering(chunk, &range, at(since)).unwrap_or_default());
        assert_eq!(found, ["part", "wide", "", "", ""]);
    }
}
