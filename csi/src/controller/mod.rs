//! The controller service. Every call can be interrupted at any step, and then be repeated.

mod creation;
mod deletion;
mod identities;
mod mark;
mod parameters;
mod queries;
mod records;
mod snapshots;
mod store;
mod upkeep;

pub use store::CREDENTIALS;

use crate::busy::Busy;
use crate::error::Result;
use dfs_client::ClientConfig;
use store::Store;
use tokio::sync::{Notify, OnceCell};

pub struct Controller {
    config: ClientConfig,
    directory: String,
    store: OnceCell<Store>,
    volumes: Busy,
    /// Locked before `volumes`.
    snapshots: Busy,
    has_deletions: Notify,
}

impl Controller {
    pub fn new(config: ClientConfig, directory: String) -> Self {
        Self {
            config,
            directory,
            store: OnceCell::new(),
            volumes: Busy::default(),
            snapshots: Busy::default(),
            has_deletions: Notify::new(),
        }
    }

    /// It connects at the first use, because the cluster may start after the driver.
    async fn store(&self) -> Result<&Store> {
        self.store.get_or_try_init(|| Store::open(&self.config, &self.directory)).await
    }

    /// Ends the session, so that the next controller does not wait for its leases.
    pub async fn close(&self) {
        if let Some(store) = self.store.get() {
            let _answered_calls_are_durable = store.fs.shutdown().await;
        }
    }
}
