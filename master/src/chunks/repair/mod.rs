//! Repair and rebalancing: re-replicates chunks with missing or corrupt replicas, drops surplus replicas, and
//! evens out the daemons.

pub(crate) mod drain;
mod forecast;
mod members;
mod obstacle;
pub mod plan;
pub(crate) mod queue;
mod run;
mod senders;
pub(crate) mod targets;

pub(crate) use run::{
    Repairer, consider, consider_state, consider_stripe, copy, is_disk_fault, order_within, transfer_timeout,
};
