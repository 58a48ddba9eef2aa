//! Which pod of a StatefulSet an upgrade replaces next.

use serde_json::Value;
use std::time::Duration;

/// A server that has been unready for this long is not just starting, or waiting for an election.
const STUCK_AFTER: Duration = Duration::from_secs(60);
/// kubelet restarts a container after 10 s at first.
const RESTARTED_WITHIN: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum State {
    /// It is missing, is being deleted, or has the new revision and is not ready.
    Arriving,
    Updated,
    OldStopped,
    OldUnready,
    OldReady,
}

impl State {
    /// `pod`: null if there is none.
    pub fn of(pod: &Value, new_revision: &Value) -> Self {
        if pod.is_null() || !pod["metadata"]["deletionTimestamp"].is_null() {
            return Self::Arriving;
        }

        let list = |name: &str| pod["status"][name].as_array().into_iter().flatten();
        let is_new = pod["metadata"]["labels"]["controller-revision-hash"] == *new_revision;
        let is_ready = list("conditions").any(|one| one["type"] == "Ready" && one["status"] == "True");
        let is_running = list("containerStatuses").any(|one| one["state"]["running"].is_object());
        match (is_new, is_ready) {
            (true, true) => Self::Updated,
            (true, false) => Self::Arriving,
            (false, true) => Self::OldReady,
            (false, false) if is_running => Self::OldUnready,
            (false, false) => Self::OldStopped,
        }
    }
}

/// Each names a pod by its index.
#[derive(Debug, PartialEq)]
pub enum Step {
    Await(usize),
    Replace(usize),
    ReplaceIfOkToStop(usize),
}

/// None when all are updated. `unchanged`: for how long the pods have had these states.
pub fn next_step(pods: &[State], unchanged: Duration) -> Option<Step> {
    let last = |state| pods.iter().rposition(|pod| *pod == state);

    // These serve nothing, and the new revision may be their remedy.
    let stuck = last(State::OldUnready).filter(|_| unchanged >= STUCK_AFTER);
    let may_be_faulty = pods.contains(&State::Arriving) && unchanged < RESTARTED_WITHIN;
    if let Some(pod) = last(State::OldStopped).filter(|_| !may_be_faulty).or(stuck) {
        return Some(Step::Replace(pod));
    }

    // A revision that does not work must not reach a second server.
    if let Some(pod) = last(State::Arriving).or(last(State::OldUnready)) {
        return Some(Step::Await(pod));
    }

    // The only server of its kind is never ok to stop. Clients wait for it.
    last(State::OldReady).map(if pods.len() == 1 { Step::Replace } else { Step::ReplaceIfOkToStop })
}

#[cfg(test)]
mod tests {
    use super::State::*;
    use super::*;
    use serde_json::json;

    fn at_once(pods: &[State]) -> Option<Step> {
        next_step(pods, Duration::ZERO)
    }

    #[test]
    fn a_working_server_stops_only_with_consent_and_while_all_others_are_ready() {
        assert_eq!(at_once(&[OldReady, OldReady, Updated]), Some(Step::ReplaceIfOkToStop(1)));
        assert_eq!(next_step(&[OldReady, OldReady, Arriving], Duration::MAX), Some(Step::Await(2)));
        assert_eq!(at_once(&[Updated, Updated, Arriving]), Some(Step::Await(2)));
        assert_eq!(at_once(&[Updated; 3]), None);
    }

    #[test]
    fn a_single_server_needs_no_consent() {
        assert_eq!(at_once(&[OldReady]), Some(Step::Replace(0)));
    }

    #[test]
    fn a_server_that_is_down_comes_first() {
        assert_eq!(at_once(&[OldStopped, OldReady, Arriving]), Some(Step::Await(2)));
        assert_eq!(next_step(&[OldStopped, OldReady, Arriving], RESTARTED_WITHIN), Some(Step::Replace(0)));
        assert_eq!(at_once(&[OldStopped, OldReady, OldReady]), Some(Step::Replace(0)));
        assert_eq!(at_once(&[OldUnready, OldReady, OldReady]), Some(Step::Await(0)));
        assert_eq!(next_step(&[OldUnready, OldUnready, Arriving], STUCK_AFTER), Some(Step::Replace(1)));
    }

    #[test]
    fn a_pod_that_is_being_deleted_does_not_count_as_ready() {
        let mut pod = json!({
            "metadata": {"labels": {"controller-revision-hash": "a"}},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]},
        });
        assert_eq!(["a", "b"].map(|new| State::of(&pod, &json!(new))), [Updated, OldReady]);

        pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        assert_eq!(["a", "b"].map(|new| State::of(&pod, &json!(new))), [Arriving; 2]);
    }
}
