//! `dfs-gateway`: serves a cluster's files as a web console, over S3 and over WebDAV.
//!
//! ```text
//! server (connections, limits) ──▶ console/ ─┐
//!                              ──▶ s3/ ──────┼─▶ tenants (one session for each identity) ──▶ dfs_client's facade
//!                              ──▶ webdav/ ──┘
//! ```
//!
//! The gateway only authenticates. The masters authorise each request, because a tenant's session has that
//! identity's certificate.

mod config;
mod console;
mod files;
mod http;
mod metrics;
mod request_body;
mod s3;
mod server;
mod sorted_dirs;
mod tenants;
mod throttle;
mod webdav;

use clap::Parser;
use config::Config;
use dfs_telemetry::Program;
use dfs_telemetry::logging::{self, Destination, Filter};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use tokio::signal::unix::{SignalKind, signal};

/// The WebDAV library recurses into directories.
const STACK_BYTES: usize = 16 << 20;

/// The gateway of dfs: a web console, S3 and WebDAV.
#[derive(Parser)]
#[command(
    name = "dfs-gateway",
    version,
    after_help = "Every setting is described in /etc/dfs/gateway.toml.example."
)]
struct Options {
    /// The settings file
    #[arg(long, value_name = "FILE", default_value = Config::DEFAULT_PATH)]
    config: PathBuf,
    /// Check the settings and the files that they name, then exit
    #[arg(long)]
    check_config: bool,
}

/// What all requests share. None of it needs to survive a restart.
struct Gateway {
    config: Config,
    tenants: tenants::Tenants,
    sign_ins: console::SignIns,
    metrics: metrics::Metrics,
}

fn main() -> ExitCode {
    dfs_env::runtime::ignore_hangup();

    let fail = |status: u8, line: &str| {
        eprintln!("dfs-gateway: {}", logging::escape(line));
        ExitCode::from(status)
    };
    let options = match Options::try_parse() {
        Ok(options) => options,
        Err(error) if error.use_stderr() => {
            return fail(
                2,
                error.to_string().lines().next().unwrap_or_default().trim_start_matches("error: "),
            );
        }
        Err(help) => help.exit(),
    };
    let config = match Config::load(&options.config) {
        Ok(config) => config,
        Err(cause) => return fail(2, &format!("{}: {cause}", options.config.display())),
    };
    if options.check_config {
        println!("{}: valid", options.config.display());
        return ExitCode::SUCCESS;
    }
    // These libraries log every 404 as an error, and valid signatures at the debug level.
    let level = std::env::var("RUST_LOG").unwrap_or_else(|_| "info".to_owned());
    match Filter::parse(&format!("{level},s3s=off,dav_server=off")) {
        Ok(filter) => logging::start(Program::Gateway, &config.telemetry, filter, Destination::Stderr),
        Err(cause) => return fail(2, &format!("RUST_LOG: {cause}")),
    }
    let runtime =
        tokio::runtime::Builder::new_multi_thread().thread_stack_size(STACK_BYTES).enable_all().build();
    match runtime.and_then(|runtime| runtime.block_on(serve(config))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(1, &error.to_string()),
    }
}

async fn serve(config: Config) -> std::io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let tenants = tenants::Tenants::new(&config).map_err(std::io::Error::other)?;
    let gateway = Arc::new(Gateway {
        config,
        tenants,
        sign_ins: console::SignIns::new(),
        metrics: metrics::Metrics::default(),
    });

    let server = server::Server::start(&gateway).await?;
    dfs_telemetry::start(
        Program::Gateway,
        &gateway.config.console,
        &gateway.config.telemetry,
        gateway.clone(),
    );

    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "cannot notify systemd");
    }
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
        () = gateway.tenants.maintain() => {}
        () = s3::expire_uploads(&gateway) => {}
    }

    tracing::info!("stopping");
    server.stop().await;
    gateway.tenants.close().await;
    Ok(())
}

fn now_ms() -> u64 {
    dfs_env::Clock::system_ms(&dfs_env::clock::SystemClock)
}
