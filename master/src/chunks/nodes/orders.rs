//! Orders to a chunk daemon, and its responses.

use super::Nodes;
use dfs_proto::v1::{ErrorCode, Order, OrderDone, order};
use dfs_proto::{FsError, NodeId};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// Why an order was not carried out.
#[derive(Debug, thiserror::Error)]
pub enum OrderError {
    #[error("the daemon is unavailable")]
    Away,
    #[error("the daemon did not answer in time")]
    TimedOut,
    #[error("the daemon refused: {0}")]
    Refused(FsError),
    /// The daemon timed out waiting for its disk, which says nothing about the replica. If the disk stays
    /// slow, the daemon reports it as failed, with all its replicas.
    #[error("the daemon's disk is too slow: {0}")]
    Slow(FsError),
}

impl Nodes {
    /// Delivers a daemon's response to an order.
    pub fn done(&self, node: NodeId, generation: u64, done: OrderDone) {
        let waiting = self
            .table()
            .nodes
            .get_mut(&node)
            .and_then(|node| node.link.as_mut())
            .filter(|link| link.generation == generation)
            .and_then(|link| link.pending.remove(&done.id));
        if let Some(waiting) = waiting {
            // The caller may have stopped waiting.
            let _late = waiting.send(done);
        }
    }

    /// Sends an order and waits for the result. Waits for a detached daemon to return, unless it is gone. If
    /// the stream breaks, the order is sent again: all orders are idempotent.
    pub async fn order(
        &self,
        term: u64,
        node: NodeId,
        op: &order::Op,
        deadline: Instant,
    ) -> Result<OrderDone, OrderError> {
        let mut links = self.links.subscribe();
        loop {
            links.borrow_and_update();
            let Some((orders, order, answer)) = self.prepare(term, node, op) else {
                if self.is_gone(node) {
                    return Err(OrderError::Away);
                }

                // Poll once a second: no event signals that a daemon is gone.
                let look = deadline.min(Instant::now() + Duration::from_secs(1));
                match tokio::time::timeout_at(look, links.changed()).await {
                    Ok(_) => {}
                    Err(_) if look < deadline => {}
                    Err(_) => return Err(OrderError::Away),
                }
                continue;
            };

            let id = order.id;
            let result = tokio::time::timeout_at(deadline, async {
                orders.send(order).await.ok()?;
                answer.await.ok()
            })
            .await;

            match result {
                Ok(Some(OrderDone { failure: Some(failure), .. })) => {
                    let error = FsError::from(failure);
                    let is_slow = error.code == ErrorCode::ErrorTimedOut;
                    return Err(if is_slow { OrderError::Slow(error) } else { OrderError::Refused(error) });
                }
                Ok(Some(done)) => return Ok(done),
                Ok(None) => {
                    // The stream broke and will be detached in a moment. Do not spin until then.
                    let soon = deadline.min(Instant::now() + Duration::from_millis(50));
                    let _noted_or_not = tokio::time::timeout_at(soon, links.changed()).await;
                }
                Err(_) => {
                    self.forget_order(node, id);
                    return Err(OrderError::TimedOut);
                }
            }
        }
    }

    fn prepare(
        &self,
        term: u64,
        node: NodeId,
        op: &order::Op,
    ) -> Option<(mpsc::Sender<Order>, Order, oneshot::Receiver<OrderDone>)> {
        let mut table = self.table();
        let id = table.next_order;
        table.next_order += 1;
        let link = table.nodes.get_mut(&node)?.link.as_mut()?;
        let (sender, answer) = oneshot::channel();
        link.pending.insert(id, sender);
        Some((link.orders.clone(), Order { id, term, op: Some(op.clone()) }, answer))
    }

    fn forget_order(&self, node: NodeId, id: u64) {
        if let Some(link) = self.table().nodes.get_mut(&node).and_then(|node| node.link.as_mut()) {
            link.pending.remove(&id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunks::nodes::tests::{DEAD, Stopped, seconds};
    use crate::chunks::placement::Health;
    use dfs_proto::FeatureLevel;
    use dfs_proto::v1::{self, NodeRow};
    use std::sync::Arc;

    #[tokio::test]
    async fn what_a_silent_daemon_has_counts_for_as_long_as_is_set_but_no_order_waits_for_it() {
        let row = NodeRow { node: 1, ..NodeRow::default() };
        let nodes = Nodes::new(Arc::new(Stopped), vec![row], seconds(40.0), seconds(61.0));
        assert_eq!(nodes.health(NodeId(1)), Health::Suspect);
        let op = order::Op::Delete(v1::DeleteOrder { chunk: 5 });
        let later = Instant::now() + seconds(60.0);
        assert!(matches!(nodes.order(1, NodeId(1), &op, later).await, Err(OrderError::Away)));
        assert!(Instant::now() < later);
        nodes.table().nodes.values_mut().for_each(|node| node.seen = seconds(39.0));
        assert_eq!(nodes.health(NodeId(1)), Health::Dead);
    }

    #[tokio::test]
    async fn orders_wait_for_daemons_that_are_away_but_not_for_dead_ones() {
        let row = NodeRow { node: 1, ..NodeRow::default() };
        let nodes = Nodes::new(Arc::new(Stopped), vec![row.clone()], seconds(100.0), DEAD);
        let op = order::Op::Delete(v1::DeleteOrder { chunk: 5 });
        let deadline = Instant::now() + seconds(0.3);
        let away = nodes.order(1, NodeId(1), &op, deadline).await;
        assert!(matches!(away, Err(OrderError::Away)) && Instant::now() >= deadline, "{away:?}");
        let later = Instant::now() + seconds(60.0);
        assert!(matches!(nodes.order(1, NodeId(2), &op, later).await, Err(OrderError::Away)));
        assert!(Instant::now() < later);

        let daemon = async {
            tokio::time::sleep(seconds(0.1)).await;
            let mut attached = nodes.attach(row, 1, FeatureLevel::NEWEST);
            let order = attached.orders.recv().await.expect("an order");
            assert_eq!((order.term, order.op), (1, Some(op.clone())));
            nodes.done(
                NodeId(1),
                attached.generation,
                OrderDone { id: order.id, length: 7, ..OrderDone::default() },
            );
        };
        let (done, ()) = tokio::join!(nodes.order(1, NodeId(1), &op, Instant::now() + seconds(30.0)), daemon);
        assert_eq!(done.expect("carried out").length, 7);
    }
}
