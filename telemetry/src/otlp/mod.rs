//! The export of spans over OTLP/HTTP, in batches. Spans are dropped when the collector is slow or absent.
//!
//! `opentelemetry-otlp` encodes, sends and retries. The queue is not the SDK's batch processor, because
//! `dfs_dropped_spans_total` needs the number of spans that a full queue or a failed export has lost.

mod exporter;
#[cfg(test)]
mod tests;

use crate::{Counter, Program, Settings};
use dfs_env::LogRateLimit;
use dfs_proto::v1::{ErrorCode, TraceContext};
use exporter::Exporter;
use opentelemetry::trace::{SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanLinks};
use std::time::{Duration, SystemTime};
use tokio::sync::mpsc;

const QUEUE_MAX: usize = 8192;
/// The pause after each batch, in which the next one accumulates.
const INTERVAL: Duration = Duration::from_millis(250);

pub static DROPPED: Counter = Counter::new();

/// A span that has just ended.
#[derive(Clone, Copy)]
pub struct Ended {
    pub name: &'static str,
    pub context: TraceContext,
    pub parent: Option<u64>,
    pub is_phase: bool,
    pub took: Duration,
    pub error: Option<ErrorCode>,
}

impl Ended {
    fn into_span(self, end_time: SystemTime) -> SpanData {
        let trace_id = (u128::from(self.context.trace_high) << 64) | u128::from(self.context.trace_low);
        let span_id = SpanId::from(self.context.span);

        SpanData {
            span_context: SpanContext::new(
                trace_id.into(),
                span_id,
                TraceFlags::SAMPLED,
                false,
                TraceState::NONE,
            ),
            parent_span_id: self.parent.map_or(SpanId::INVALID, SpanId::from),
            parent_span_is_remote: self.parent.is_some() && !self.is_phase,
            span_kind: if self.is_phase { SpanKind::Internal } else { SpanKind::Server },
            name: self.name.into(),
            start_time: end_time.checked_sub(self.took).unwrap_or(end_time),
            end_time,
            attributes: Vec::new(),
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: self.error.map_or(Status::Unset, |error| Status::error(error.name())),
            instrumentation_scope: InstrumentationScope::default(),
        }
    }
}

/// The spans that await export, each with the time of its end.
pub struct Queue {
    sender: mpsc::Sender<(Ended, SystemTime)>,
    dropped: &'static Counter,
}

impl Queue {
    /// Never waits: a full queue drops the span.
    pub fn push(&self, ended: Ended) {
        if self.sender.try_send((ended, SystemTime::now())).is_err() {
            self.dropped.add(1);
        }
    }
}

/// The queue, and the task that empties it. None: the settings name no collector.
pub fn pipeline(
    settings: &Settings,
    program: Program,
    instance: &str,
    dropped: &'static Counter,
) -> Option<(Queue, impl Future<Output = ()> + use<>)> {
    let url = settings.otlp_endpoint.0.clone()?;
    crate::settings::warn_of_invalid_header_variables();

    let resource = Resource::builder_empty()
        .with_service_name(format!("dfs-{}", program.name()))
        .with_attribute(KeyValue::new("service.instance.id", instance.to_owned()))
        .build();
    let exporter = Exporter::new(url, settings, resource);

    let (sender, receiver) = mpsc::channel(QUEUE_MAX);
    Some((Queue { sender, dropped }, export_batches(exporter, receiver, dropped)))
}

async fn export_batches(
    mut exporter: Exporter,
    mut queue: mpsc::Receiver<(Ended, SystemTime)>,
    dropped: &Counter,
) {
    static FAILED: LogRateLimit = LogRateLimit::new();

    let mut batch = Vec::new();
    while let count @ 1.. = queue.recv_many(&mut batch, QUEUE_MAX).await {
        let spans = batch.drain(..).map(|(ended, end_time)| ended.into_span(end_time)).collect();
        if let Err(error) = exporter.export(spans).await {
            dropped.add(count as u64);
            if let Some(suppressed) = FAILED.now() {
                tracing::warn!(url = %exporter.url(), %error, suppressed, "cannot export traces");
            }
        }

        tokio::time::sleep(INTERVAL).await;
    }
}

impl Settings {
    /// Reads the certificates that the export of traces needs. A start does not depend on them.
    ///
    /// # Errors
    /// They are missing or invalid.
    pub fn check_certificates(&self) -> Result<(), impl std::error::Error + use<>> {
        let Some(url) = self.otlp_endpoint.0.clone() else { return Ok(()) };
        Exporter::new(url, self, Resource::builder_empty().build()).build_client().map(drop)
    }
}
