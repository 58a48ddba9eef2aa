//! Proposals that race with a change of leadership, while the state store is cold.

use super::{init_command, leads, single_master};
use crate::state::Applied;
use crate::{Leadership, Node, NotLeader};
use dfs_env::Env;
use std::time::Duration;

/// The runtime has one thread, so any sleep is long enough.
async fn let_the_proposer_run() {
    tokio::time::sleep(Duration::from_millis(10)).await;
}

/// The outcome of a command that reaches the proposer before the notification of its term. `in_channel` and
/// `in_prefetch` change the leadership while the command waits there; only the second notifies.
async fn outcome(
    in_channel: fn(&mut Leadership),
    in_prefetch: fn(&mut Leadership),
) -> Result<Applied, NotLeader> {
    let home = tempfile::tempdir().unwrap();
    let node = Node::start(Env::real(), single_master(home.path())).await.unwrap();
    leads(&node).await;

    // After a redirection, only this test publishes the leadership.
    let elected = node.leadership().borrow().clone();
    node.lead.redirect_to("localhost:2".to_owned());
    let_the_proposer_run().await;

    let stalled = node.shared.cold_reads.stall();
    change_silently(&node, |leadership| *leadership = elected);
    let queued = node.enqueue(Box::new(init_command())).await.unwrap();
    change_silently(&node, in_channel);
    let_the_proposer_run().await;
    node.lead.leads.send_modify(in_prefetch);
    drop(stalled);

    let outcome = node.applied(queued).await;
    node.shutdown().await;
    outcome
}

fn change_silently(node: &Node, change: impl FnOnce(&mut Leadership)) {
    node.lead.leads.send_if_modified(|leadership| {
        change(leadership);
        false
    });
}

#[tokio::test]
async fn the_late_notification_of_a_term_keeps_its_first_command() {
    let outcome = outcome(|_| {}, |_| {}).await;
    assert!(matches!(outcome, Ok(Applied::System(_))), "{outcome:?}");
}

#[tokio::test]
async fn a_new_term_drops_the_waiting_commands() {
    let outcome = outcome(|_| {}, |leadership| leadership.term += 1).await;
    assert!(matches!(outcome, Err(NotLeader { unknown: true, .. })), "{outcome:?}");
}

#[tokio::test]
async fn a_command_that_arrives_during_an_election_is_refused() {
    let outcome =
        outcome(|leadership| leadership.leading = false, |leadership| leadership.leading = true).await;
    assert!(matches!(outcome, Err(NotLeader { unknown: false, .. })), "{outcome:?}");
}
