//! Clock skew: how far the clocks of masters, chunk daemons and clients are from the cluster time.
//!
//! An offset is measured one way, when a message arrives, so it includes the message's delay. That is small
//! against [`CLOCK_WARNING_MS`].

use super::context::MasterContext;
use dfs_env::Clock;
use dfs_proto::limits::CLOCK_WARNING_MS;
use dfs_proto::posix::time::skew_warning;
use dfs_proto::v1::{MasterStatus, NodeStatus, SessionStatus};
use std::time::Duration;

/// The most clients that get a warning each; the others are counted.
const CLIENTS_NAMED: usize = 5;

/// How far a peer's clock, read just now, is ahead of the given one. None: the peer does not report its
/// clock.
pub fn offset_ms(peer_ms: u64, clock: &dyn Clock) -> Option<i64> {
    (peer_ms != 0).then(|| peer_ms.checked_signed_diff(clock.system_ms()).unwrap_or(i64::MAX))
}

/// Whether an offset deserves a warning.
pub fn is_skewed(offset_ms: Option<i64>) -> bool {
    offset_ms.is_some_and(|offset| offset.unsigned_abs() >= CLOCK_WARNING_MS)
}

/// Whether valid certificates may look expired on a clock with this offset. Renewal leaves them more than
/// half of their lifetime.
pub fn outruns_certificates(offset_ms: Option<i64>, lifetime: Duration) -> bool {
    offset_ms.is_some_and(|offset| Duration::from_millis(offset.max(0).cast_unsigned()) > lifetime / 2)
}

/// The warnings about the leader's own clock.
pub fn own_warnings(master: &MasterContext) -> Vec<String> {
    let mut lines = Vec::new();
    let now_ms = master.clock.system_ms();

    let machine_ms = master.clock.machine_ms();
    if machine_ms.abs_diff(now_ms) >= CLOCK_WARNING_MS {
        let side = if machine_ms > now_ms { "ahead of" } else { "behind" };
        lines.push(format!(
            "the leader at {} distrusts its clock, which is {} s {side} the cluster time: \
             synchronise the clocks",
            master.address,
            machine_ms.abs_diff(now_ms) / 1000
        ));
    }
    lines
}

/// The warnings about all other clocks.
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
    fn only_a_clock_that_is_far_ahead_outruns_certificates() {
        let outruns = |offset_ms| outruns_certificates(offset_ms, Duration::from_secs(10));
        assert_eq!([None, Some(-9000), Some(5000), Some(5001)].map(outruns), [false, false, false, true]);
    }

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
