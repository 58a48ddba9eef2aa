//! The Raft transport: authenticated connections to the other masters, and the messages sent over them.

pub(crate) mod address_book;
pub(crate) mod auth;
pub(crate) mod checkpoint_sender;
pub(crate) mod history;
pub(crate) mod log_position;
pub(crate) mod network;
mod replication;
