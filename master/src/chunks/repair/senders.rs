//! Spreads the copies in flight over the daemons that send them.

use dfs_proto::NodeId;
use std::collections::BTreeMap;

/// How many copies each daemon is the first source of.
#[derive(Default)]
pub(super) struct Senders(BTreeMap<NodeId, usize>);

impl Senders {
    /// Puts the least busy of the sources with the lowest `rank` first, and returns it.
    pub fn begin<R: Ord>(&mut self, sources: &mut [NodeId], rank: impl Fn(NodeId) -> R) -> Option<NodeId> {
        sources.sort_by_cached_key(|node| (rank(*node), self.0.get(node).copied().unwrap_or(0)));

        let first = *sources.first()?;
        *self.0.entry(first).or_default() += 1;
        Some(first)
    }

    pub fn end(&mut self, sender: NodeId) {
        self.0.entry(sender).and_modify(|copies| *copies -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equally_good_sources_take_turns() {
        let is_damaged = |node: NodeId| node.get() == 3;
        let mut senders = Senders::default();
        let mut begin = || senders.begin(&mut [1, 2, 3].map(NodeId), is_damaged).unwrap().get();
        assert_eq!([begin(), begin(), begin(), begin()], [1, 2, 1, 2]);

        senders.end(NodeId(2));
        assert_eq!(senders.begin(&mut [1, 2].map(NodeId), is_damaged), Some(NodeId(2)));
    }
}
