//! The gateway: serves a cluster's files as a web console, over S3 and over WebDAV.
//!
//! ```text
//! server (connections, limits) ──▶ console/ ─┐
//!                              ──▶ s3/ ──────┼─▶ tenants (a session for each identity) ──▶ dfs_client
//!                              ──▶ webdav/ ──┘
//! ```
//!
//! The gateway only authenticates. The masters authorise each request, because a tenant's session has that
//! identity's certificate.
//!
//! This library serves the program `dfs-gateway` and the fuzz targets. It is not a stable interface.

// The proof that a request's future is `Send` descends through the whole write path of the client.
#![recursion_limit = "256"]

mod attributes;
mod certificate;
mod config;
mod console;
mod files;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod http;
mod identities;
mod metrics;
mod placement;
mod request_body;
mod s3;
mod server;
mod sorted_dirs;
mod tenants;
mod throttle;
mod webdav;

pub use config::{Config, ConfigError};
pub use console::describe_api;

use dfs_telemetry::Program;
use std::io;
use std::sync::Arc;
use tokio::signal::unix::{SignalKind, signal};

/// The WebDAV library recurses into directories.
const STACK_BYTES: usize = 16 << 20;

/// Why the gateway did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    #[error("cannot listen on {address}: {source}")]
    Listen { address: String, source: io::Error },
    #[error(transparent)]
    Client(#[from] dfs_client::FsError),
    #[error(transparent)]
    System(#[from] io::Error),
}

/// What all requests share. None of it needs to survive a restart.
struct Gateway {
    config: Config,
    tenants: tenants::Tenants,
    sign_ins: console::SignIns,
    link_passwords: console::LinkPasswords,
    metrics: metrics::Metrics,
}

/// Serves on a runtime of its own until SIGTERM or SIGINT, and then finishes the requests in progress.
///
/// # Errors
/// An address is in use, or the credential is unusable. An unreachable cluster is no error here: requests
/// fail until it is back.
pub fn run(config: Config) -> Result<(), StartError> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().thread_stack_size(STACK_BYTES).enable_all().build()?;
    runtime.block_on(serve(config))
}

async fn serve(config: Config) -> Result<(), StartError> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;

    let gateway = Arc::new(Gateway {
        tenants: tenants::Tenants::new(&config)?,
        config,
        sign_ins: console::SignIns::new(now_ms()),
        link_passwords: console::LinkPasswords::new(),
        metrics: metrics::Metrics::default(),
    });
    let server = server::Server::start(&gateway).await?;

    let config = &gateway.config;
    dfs_telemetry::start(Program::Gateway, &config.console, &config.telemetry, gateway.clone());
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "cannot notify systemd");
    }

    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
        () = gateway.tenants.maintain() => {}
        () = s3::sweep(&gateway) => {}
    }

    tracing::info!("stopping");
    server.stop().await;
    gateway.tenants.close().await;
    Ok(())
}

fn now_ms() -> u64 {
    dfs_env::Clock::system_ms(&dfs_env::clock::SystemClock)
}
