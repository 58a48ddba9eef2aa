//! The export of spans over OTLP/HTTP, in batches. Spans are dropped when the collector is slow or absent.

use crate::{Counter, Program};
use bytes::Bytes;
use dfs_env::LogRateLimit;
use dfs_proto::v1::{ErrorCode, TraceContext};
use http_body_util::Full;
use hyper::{Request, Uri, header};
use hyper_util::rt::TokioIo;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue, any_value};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, Status, span, status};
use prost::Message;
use std::error::Error;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

const QUEUE_MAX: usize = 8192;
const INTERVAL: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(10);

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

pub struct Queue(mpsc::Sender<Span>);

impl Queue {
    pub fn push(&self, ended: Ended) {
        let Ended { name, context, parent, is_phase, took, error } = ended;
        let end = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(0);
        let span = Span {
            trace_id: [context.trace_high, context.trace_low].map(u64::to_be_bytes).concat(),
            span_id: context.span.to_be_bytes().into(),
            parent_span_id: parent.into_iter().flat_map(u64::to_be_bytes).collect(),
            name: name.to_owned(),
            kind: if is_phase { span::SpanKind::Internal } else { span::SpanKind::Server }.into(),
            start_time_unix_nano: nanos(end.saturating_sub(took)),
            end_time_unix_nano: nanos(end),
            status: error
                .map(|error| Status { message: error.name(), code: status::StatusCode::Error.into() }),
            ..Span::default()
        };
        DROPPED.add(self.0.try_send(span).is_err().into());
    }
}

/// The queue, and the task that empties it.
pub fn exporter(url: Uri, program: Program, instance: String) -> (Queue, impl Future<Output = ()>) {
    let attribute = |(key, text): (&str, String)| KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue { value: Some(any_value::Value::StringValue(text)) }),
        ..KeyValue::default()
    };
    let attributes = [("service.name", format!("dfs-{}", program.name())), ("service.instance.id", instance)]
        .map(attribute)
        .into();
    let (sender, receiver) = mpsc::channel(QUEUE_MAX);
    (Queue(sender), export(url, Resource { attributes, ..Resource::default() }, receiver))
}

async fn export(url: Uri, resource: Resource, mut queue: mpsc::Receiver<Span>) {
    static FAILED: LogRateLimit = LogRateLimit::new();

    let mut spans = Vec::new();
    while let count @ 1.. = queue.recv_many(&mut spans, QUEUE_MAX).await {
        let scope_spans = vec![ScopeSpans { spans: std::mem::take(&mut spans), ..ScopeSpans::default() }];
        let resource_spans =
            vec![ResourceSpans { resource: Some(resource.clone()), scope_spans, ..ResourceSpans::default() }];
        let posted = post(&url, ExportTraceServiceRequest { resource_spans }.encode_to_vec().into());
        if let Err(error) =
            tokio::time::timeout(TIMEOUT, posted).await.unwrap_or_else(|late| Err(late.into()))
        {
            DROPPED.add(count as u64);
            if let Some(suppressed) = FAILED.now() {
                tracing::warn!(%url, %error, suppressed, "cannot export traces");
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn post(url: &Uri, body: Bytes) -> Result<(), Box<dyn Error + Send + Sync>> {
    let address = format!("{}:{}", url.host().unwrap_or_default(), url.port_u16().unwrap_or(80));
    let stream = TokioIo::new(TcpStream::connect(&address).await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
    let request = Request::post(url.path())
        .header(header::HOST, address)
        .header(header::CONTENT_TYPE, "application/x-protobuf")
        .body(Full::new(body))?;

    // The connection ends when the sender is dropped.
    let (status, _) = tokio::join!(
        async move { sender.send_request(request).await.map(|response| response.status()) },
        connection
    );
    match status? {
        status if status.is_success() => Ok(()),
        status => Err(format!("the collector responded {status}").into()),
    }
}
