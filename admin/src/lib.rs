//! The admin client of the `dfs` command, the client library and the subcommands of `dfs-master`.
//!
//! [`Client`] finds the leader, signs a [`Request`], sends it, and repeats it as its [`Policy`] allows.
//! This crate is internal. Other programs use `dfs_client::Admin`.

mod client;
mod discovery;
mod error;
mod join;
mod policy;
mod requests;
mod signer;
mod verify_backup;

pub use client::{Answer, Client};
pub use error::{Error, NoLeader, ProbeError, describe};
pub use join::{JoinError, join};
pub use policy::Policy;
pub use requests::Request;
pub use signer::Signer;
pub use verify_backup::VerifyBackup;
