//! The maintenance windows in the daemon registry. Within a term they run on the time since boot.

use super::{Node, Nodes, millis};
use dfs_proto::NodeId;
use dfs_proto::limits::MAINTENANCE_MAX_S;
use dfs_proto::v1::{MaintenanceWindow, SetMaintenance};
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Clone, Copy)]
pub(super) struct Window {
    stored: MaintenanceWindow,
    /// Time since boot.
    ends: Duration,
    /// An earlier leader opened it.
    is_inherited: bool,
}

impl Window {
    /// A beginning in the future counts as one equally far in the past, so a clock that was set back cannot
    /// renew the window at every election.
    pub(super) fn of(stored: MaintenanceWindow, system_ms: u64, now: Duration) -> Self {
        let length = Duration::from_secs(stored.seconds.min(MAINTENANCE_MAX_S));
        let elapsed = Duration::from_millis(system_ms.abs_diff(stored.began_ms));
        Self { stored, ends: now + length.saturating_sub(elapsed), is_inherited: true }
    }

    fn align(&mut self, system_ms: u64, now: Duration) {
        if self.is_inherited {
            self.ends = self.ends.min(Self::of(self.stored, system_ms, now).ends);
        } else {
            let elapsed = (now + Duration::from_secs(self.stored.seconds)).saturating_sub(self.ends);
            self.stored.began_ms = system_ms.saturating_sub(millis(elapsed));
        }
    }
}

impl Node {
    /// None: it is not under maintenance. A drain overrides a window.
    pub(super) fn maintenance_left(&self, now: Duration) -> Option<Duration> {
        let window = self.maintenance?;
        (now < window.ends && !self.row.draining).then(|| window.ends - now)
    }

    /// Ends the window of a clean stop, if another process is attached by now.
    pub(super) fn note_return(&mut self) {
        if let (Some(window), Some(link)) = (&mut self.maintenance, &self.link)
            && window.stored.instance.is_some_and(|stopped| stopped != link.instance)
        {
            window.ends = Duration::ZERO;
        }
    }
}

impl Nodes {
    /// Replaces a daemon's window. `instance`: the stopping process that asks, which cannot shorten an
    /// admin's.
    pub fn set_window(&self, node: NodeId, seconds: u64, instance: Option<u64>) {
        let now = self.clock.boot();
        let began_ms = self.clock.system_ms();
        let mut table = self.table();
        let Some(node) = table.nodes.get_mut(&node) else { return };

        let is_covered = |window: Window| {
            window.stored.instance.is_none() && window.ends.saturating_sub(now).as_secs() >= seconds
        };
        if instance.is_none() || !node.maintenance.is_some_and(is_covered) {
            let stored = MaintenanceWindow { began_ms, seconds: seconds.min(MAINTENANCE_MAX_S), instance };
            node.maintenance = Some(Window { is_inherited: false, ..Window::of(stored, began_ms, now) });
        }
    }

    /// Corrects the windows once the term has decided the cluster time, which may have lagged until then.
    pub fn align_windows(&self) {
        let now = self.clock.boot();
        let system_ms = self.clock.system_ms();
        for window in self.table().nodes.values_mut().filter_map(|node| node.maintenance.as_mut()) {
            window.align(system_ms, now);
        }
    }

    /// The daemons under maintenance, with the time that each has left.
    pub fn windows(&self) -> BTreeMap<NodeId, Duration> {
        let now = self.clock.boot();
        self.table().nodes.iter().filter_map(|(id, node)| Some((*id, node.maintenance_left(now)?))).collect()
    }

    /// Removes the windows that are over, and returns their daemons.
    pub fn close_windows(&self) -> Vec<NodeId> {
        let now = self.clock.boot();
        let mut table = self.table();
        let over = table.nodes.iter_mut().filter(|(_, node)| node.maintenance_left(now).is_none());
        over.filter_map(|(id, node)| node.maintenance.take().map(|_| *id)).collect()
    }

    /// The commands that bring the daemons' rows up to date.
    pub fn unstored_windows(&self) -> Vec<SetMaintenance> {
        let change = |node: &Node| {
            let window = node.maintenance.map(|window| window.stored);
            (window != node.row.maintenance).then_some(SetMaintenance { node: node.row.node, window })
        };
        self.table().nodes.values().filter_map(change).collect()
    }

    pub fn note_stored(&self, change: SetMaintenance) {
        if let Some(node) = self.table().nodes.get_mut(&NodeId(change.node)) {
            node.row.maintenance = change.window;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::FeatureLevel;
    use dfs_proto::v1::NodeRow;

    const NODE: NodeId = NodeId(1);

    fn attach(nodes: &Nodes, instance: u64) {
        let attached =
            nodes.attach(NodeRow { node: 1, ..NodeRow::default() }, instance, FeatureLevel::NEWEST);
        nodes.reported(NODE, attached.generation, 0, true);
    }

    fn registry() -> Nodes {
        let nodes = Nodes::new(dfs_env::Env::real().clock, Vec::new(), Duration::ZERO, Duration::MAX);
        attach(&nodes, 7);
        nodes
    }

    #[test]
    fn a_new_leader_takes_over_the_rest_of_a_window_whatever_its_clock_shows() {
        let stored = MaintenanceWindow { began_ms: 1_000_000, seconds: 60, instance: None };
        let left = |system_ms| Window::of(stored, system_ms, Duration::ZERO).ends.as_secs();
        assert_eq!([0, 999_000, 1_020_000, u64::MAX].map(left), [0, 59, 40, 0]);
    }

    #[test]
    fn only_another_process_ends_the_window_of_a_stop() {
        let nodes = registry();
        nodes.set_window(NODE, 600, Some(7));
        attach(&nodes, 7);
        assert_eq!(nodes.close_windows(), []);

        attach(&nodes, 8);
        assert_eq!(nodes.close_windows(), [NODE]);
    }

    #[test]
    fn an_admins_window_outlasts_restarts_but_not_a_drain() {
        let nodes = registry();
        nodes.set_window(NODE, 600, None);
        nodes.set_window(NODE, 60, Some(7));
        attach(&nodes, 8);
        assert!(nodes.windows()[&NODE].as_secs() > 60);

        nodes.set_draining(NODE, true);
        assert_eq!(nodes.close_windows(), [NODE]);
    }

    #[test]
    fn a_time_that_lagged_at_the_election_neither_lengthens_nor_shortens_a_window() {
        let stored = MaintenanceWindow { began_ms: 0, seconds: 60, instance: None };
        let mut inherited = Window::of(stored, 0, Duration::ZERO);
        let mut own = Window { is_inherited: false, ..inherited };

        inherited.align(41_000, Duration::from_secs(1));
        own.align(41_000, Duration::from_secs(1));
        assert_eq!((inherited.ends.as_secs(), own.ends.as_secs(), own.stored.began_ms), (20, 60, 40_000));
    }

    #[test]
    fn a_stop_near_the_end_of_an_admins_window_gets_its_full_time() {
        let nodes = registry();
        nodes.set_window(NODE, 5, None);
        nodes.set_window(NODE, 600, Some(7));
        assert!(nodes.windows()[&NODE].as_secs() > 5);
    }
}
