//! Metrics, traces and logs of a master, a chunk daemon, a mount or a gateway.
//!
//! All state here belongs to the process, and nothing reads it back into a decision. Until [`start`] is
//! called, as in the simulator and in programs that use the client library, operations are not measured.
//!
//! Each request is timed once, for histograms, the slow operation log and traces. With
//! `tracing-opentelemetry`, every request would pass through the subscriber's registry, sampled or not.

mod endpoint;
pub mod log_service;
pub mod logging;
pub mod metrics;
mod otlp;
pub mod settings;
pub mod trace;

pub use metrics::{Counter, Lookups, Scrape};
pub use settings::Settings;

use std::sync::Arc;
use tokio::signal::unix::{SignalKind, signal};

/// A running program, as its endpoint shows it.
pub trait Source: Send + Sync + 'static {
    /// Adds the program's own metrics.
    fn scrape(&self, scrape: &mut Scrape);

    /// Whether it can serve requests.
    ///
    /// # Errors
    /// Why it cannot.
    fn ready(&self) -> Result<(), &'static str>;
}

/// The programs that have telemetry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    Master,
    Chunkd,
    Mount,
    Gateway,
}

impl Program {
    const fn name(self) -> &'static str {
        match self {
            Self::Master => "master",
            Self::Chunkd => "chunkd",
            Self::Mount => "mount",
            Self::Gateway => "gateway",
        }
    }
}

/// Starts to measure operations, and a thread for the endpoint and the export of traces. `instance` names the
/// process in traces. A failure is logged: telemetry never stops a file system.
pub fn start(program: Program, instance: &str, settings: &Settings, source: Arc<dyn Source>) {
    let address = settings.metrics_address(program);
    let (queue, export) = otlp::pipeline(settings, program, instance, &otlp::DROPPED).unzip();
    let timings_are_used = address.is_some() || queue.is_some() || settings.slow_ms > 0;
    if timings_are_used {
        trace::enable(program, settings, queue);
    }

    let thread = tokio::runtime::Builder::new_current_thread().enable_all().build().and_then(|runtime| {
        if let Some(address) = address {
            runtime.spawn(endpoint::serve(address, program, source));
        }
        if let Some(export) = export {
            runtime.spawn(export);
        }

        let signal = {
            let _context = runtime.enter();
            signal(SignalKind::user_defined2())?
        };
        std::thread::Builder::new()
            .name("telemetry".to_owned())
            .spawn(move || runtime.block_on(logging::toggle_debug(signal)))
    });

    if let Err(error) = thread {
        tracing::error!(%error, "cannot start the telemetry thread");
    }
}
