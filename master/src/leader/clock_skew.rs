//! Clock skew: how far the clocks of masters, chunk daemons and clients are from the leader's.
//!
//! An offset is measured one way, when a message arrives, so it includes the message's delay. That is small
//! against [`CLOCK_WARNING_MS`].

use dfs_env::Clock;
use dfs_proto::limits::CLOCK_WARNING_MS;
use dfs_proto::time::skew_warning;
use dfs_proto::v1::{MasterStatus, NodeStatus, SessionStatus};

/// The most clients that get a warning each; the others are counted.
const CLIENTS_NAMED: usize = 5;

/// How far a peer's clock, read just now, is ahead of this machine's. None: the peer does not report its
/// clock.
pub fn offset_ms(peer_ms: u64, clock: &dyn Clock) -> Option<i64> {
    (peer_ms != 0).then(|| peer_ms.checked_signed_diff(clock.system_ms()).unwrap_or(i64::MAX))
}

/// Whether an offset deserves a warning.
pub fn is_skewed(offset_ms: Option<i64>) -> bool {
    offset_ms.is_some_and(|offset| offset.unsigned_abs() >= CLOCK_WARNING_MS)
}

/// The warnings for `dfs status`.
pub fn warnings(masters: &[MasterStatus], nodes: &[NodeStatus], sessions: &[SessionStatus]) -> Vec<String> {
    let masters = masters.iter().filter_map(|master| {
        skew_warning(&format!("master {} at {}", master.id, master.address), master.clock_offset_ms?)
    });
    let nodes = nodes.iter().filter_map(|node| {
        skew_warning(&format!("chunk daemon {:016x} at {}", node.node, node.address), node.clock_offset_ms?)
    });
    let mut clients = sessions.iter().filter_map(|session| {
        // The client chooses its host name, so it is escaped.
        let client = format!("client {} on {}", session.session, session.host.escape_debug());
        skew_warning(&client, session.clock_offset_ms?)
    });

    let mut lines: Vec<String> = masters.chain(nodes).chain(clients.by_ref().take(CLIENTS_NAMED)).collect();
    let more = clients.count();
    if more > 0 {
        lines.push(format!("the clocks of {more} more clients differ from the leader's"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skewed_clocks_are_named_and_many_clients_are_counted() {
        let master = |id, clock_offset_ms| MasterStatus { id, clock_offset_ms, ..MasterStatus::default() };
        let masters = [master(1, None), master(2, Some(59_999)), master(3, Some(-60_000))];
        let client = SessionStatus {
            host: "a\nb".to_owned(),
            clock_offset_ms: Some(i64::MIN),
            ..SessionStatus::default()
        };
        let lines = warnings(&masters, &[], &vec![client; CLIENTS_NAMED + 2]);
        assert_eq!(lines.len(), 1 + CLIENTS_NAMED + 1, "{lines:?}");
        assert!(lines[0].contains("master 3") && lines[0].contains("60 s behind"), "{lines:?}");
        assert!(lines.iter().all(|line| !line.contains('\n')) && lines[6].contains("2 more clients"));
    }
}
