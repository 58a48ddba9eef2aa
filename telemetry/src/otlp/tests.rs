//! The export against a mock collector on loopback.

use super::exporter::ExportError;
use super::*;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::{span, status};
use parking_lot::Mutex;
use prost::Message;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_rustls::{TlsAcceptor, rustls};

const FSYNC: Ended = Ended {
    name: "fsync",
    context: TraceContext { trace_high: 1, trace_low: 2, span: 3 },
    parent: None,
    is_phase: false,
    took: Duration::from_millis(5),
    error: None,
};
/// In place of a status: the collector closes the connection without a response.
const HANG_UP: u16 = 0;

struct MockCollector {
    url: String,
    /// The statuses of the first responses. All later ones are 200.
    statuses: &'static [u16],
    requests: Mutex<Vec<(Parts, ExportTraceServiceRequest)>>,
}

impl MockCollector {
    async fn start(statuses: &'static [u16], tls: Option<TlsAcceptor>) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", listener.local_addr().unwrap());
        let collector = Arc::new(Self { url, statuses, requests: Mutex::default() });

        tokio::spawn(Arc::clone(&collector).accept(listener, tls));
        collector
    }

    async fn accept(self: Arc<Self>, listener: TcpListener, tls: Option<TlsAcceptor>) {
        while let Ok((stream, _)) = listener.accept().await {
            let Some(tls) = &tls else {
                tokio::spawn(Arc::clone(&self).serve(stream));
                continue;
            };
            if let Ok(stream) = tls.accept(stream).await {
                tokio::spawn(Arc::clone(&self).serve(stream));
            }
        }
    }

    async fn serve(self: Arc<Self>, stream: impl AsyncRead + AsyncWrite + Unpin) -> hyper::Result<()> {
        let service = hyper::service::service_fn(|request| self.respond(request));
        hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await
    }

    async fn respond(&self, request: Request<Incoming>) -> hyper::http::Result<Response<String>> {
        let (head, body) = request.into_parts();
        let body = Message::decode(body.collect().await.unwrap().to_bytes()).unwrap();
        let echo = format!("{:?}", head.headers);

        let mut requests = self.requests.lock();
        let status = self.statuses.get(requests.len()).unwrap_or(&200);
        requests.push((head, body));
        Response::builder().status(*status).header("location", "/elsewhere").body(echo)
    }
}

/// A new authority's certificate, and a server that it has certified for `name`.
fn private_authority(name: &str) -> (String, TlsAcceptor) {
    let mut parameters = rcgen::CertificateParams::default();
    parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let authority =
        rcgen::CertifiedIssuer::self_signed(parameters, rcgen::KeyPair::generate().unwrap()).unwrap();

    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = rcgen::CertificateParams::new([name.to_owned()]).unwrap().signed_by(&key, &authority);
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let server = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.unwrap().into()], key.serialize_der().try_into().unwrap());

    (authority.pem(), Arc::new(server.unwrap()).into())
}

fn settings(url: &str, more: &str) -> Settings {
    toml::from_str(&format!("otlp_endpoint = '{url}'\n{more}")).unwrap()
}

/// Queues the spans, exports them, and returns how many were dropped.
async fn run_pipeline(settings: &Settings, spans: &[Ended]) -> u64 {
    let dropped = &*Box::leak(Box::default());
    let (queue, task) = pipeline(settings, Program::Mount, "host:/mnt", dropped).unwrap();
    for span in spans {
        queue.push(*span);
    }

    drop(queue);
    task.await;
    dropped.get()
}

fn exporter(url: &str, more: &str) -> Exporter {
    Exporter::new(url.parse().unwrap(), &settings(url, more), Resource::builder_empty().build())
}

fn one_span() -> Vec<SpanData> {
    vec![FSYNC.into_span(SystemTime::now())]
}

#[test]
fn nothing_is_set_up_without_an_endpoint() {
    assert!(pipeline(&Settings::default(), Program::Mount, "", &DROPPED).is_none());
}

#[tokio::test]
async fn spans_arrive_with_their_ids_times_and_status() {
    let collector = MockCollector::start(&[], None).await;
    let phase = Ended { parent: Some(9), is_phase: true, error: Some(ErrorCode::ErrorIo), ..FSYNC };
    assert_eq!(run_pipeline(&settings(&collector.url, ""), &[FSYNC, phase]).await, 0);

    let (head, body) = collector.requests.lock().remove(0);
    assert_eq!(head.uri, "/v1/traces");
    assert_eq!(head.headers["content-type"], "application/x-protobuf");

    let attributes = &body.resource_spans[0].resource.as_ref().unwrap().attributes;
    for (key, text) in [("service.name", "dfs-mount"), ("service.instance.id", "host:/mnt")] {
        let attribute = attributes.iter().find(|attribute| attribute.key == key).unwrap();
        assert_eq!(attribute.value.clone().unwrap().value, Some(Value::StringValue(text.to_owned())));
    }

    let [root, phase] = &body.resource_spans[0].scope_spans[0].spans[..] else { panic!("{body:?}") };
    assert_eq!((root.name.as_str(), root.kind()), ("fsync", span::SpanKind::Server));
    assert_eq!(root.trace_id, [1, 2].map(u64::to_be_bytes).concat());
    assert_eq!(root.span_id, 3_u64.to_be_bytes());
    assert!(root.parent_span_id.is_empty());
    assert_eq!(root.end_time_unix_nano - root.start_time_unix_nano, 5_000_000);

    let failure = phase.status.as_ref().unwrap();
    assert_eq!((failure.code(), failure.message.as_str()), (status::StatusCode::Error, "io"));
    assert_eq!(phase.kind(), span::SpanKind::Internal);
    assert_eq!(phase.parent_span_id, 9_u64.to_be_bytes());
}

#[tokio::test]
async fn a_full_queue_drops_and_counts_the_surplus() {
    let collector = MockCollector::start(&[], None).await;
    assert_eq!(run_pipeline(&settings(&collector.url, ""), &vec![FSYNC; QUEUE_MAX + 3]).await, 3);
}

#[tokio::test]
async fn temporary_failures_are_retried() {
    let collector = MockCollector::start(&[503, HANG_UP, 429], None).await;
    assert_eq!(run_pipeline(&settings(&collector.url, ""), &[FSYNC]).await, 0);

    let requests = collector.requests.lock();
    assert_eq!(requests.len(), 4);
    assert_eq!(requests[0].1, requests[3].1);
}

#[tokio::test]
async fn a_refusal_or_redirect_drops_the_batch_at_once() {
    for statuses in [&[401], &[307]] {
        let collector = MockCollector::start(statuses, None).await;
        assert_eq!(run_pipeline(&settings(&collector.url, ""), &[FSYNC; 2]).await, 2);
        assert_eq!(collector.requests.lock().len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_collector_times_out() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut exporter = exporter(&format!("http://{}", listener.local_addr().unwrap()), "");
    assert!(matches!(exporter.export(one_span()).await, Err(ExportError::TimedOut)));
}

#[tokio::test]
async fn https_works_as_soon_as_the_authority_file_is_valid() {
    let (authority, tls) = private_authority("127.0.0.1");
    let collector = MockCollector::start(&[], Some(tls)).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("authority.pem");
    let mut exporter = exporter(&collector.url, &format!("otlp_authority_file = '{}'", path.display()));

    assert!(matches!(exporter.export(one_span()).await, Err(ExportError::UnreadableAuthority { .. })));

    std::fs::write(&path, "no certificate").unwrap();
    assert!(matches!(exporter.export(one_span()).await, Err(ExportError::InvalidAuthority { .. })));

    std::fs::write(&path, format!("\u{feff}{}", authority.replace('\n', "\r\n"))).unwrap();
    exporter.export(one_span()).await.unwrap();
    assert_eq!(collector.requests.lock().len(), 1);
}

#[tokio::test]
async fn a_collector_with_a_wrong_certificate_gets_nothing() {
    let (authority, wrong_name) = private_authority("collector.invalid");
    let (_, wrong_authority) = private_authority("127.0.0.1");
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, authority).unwrap();
    let setting = format!("otlp_authority_file = '{}'", file.path().display());

    let assert_refused = async |tls| {
        let collector = MockCollector::start(&[], Some(tls)).await;
        let error = exporter(&collector.url, &setting).export(one_span()).await.unwrap_err();
        assert!(error.to_string().contains("invalid peer certificate"), "{error}");
        assert!(collector.requests.lock().is_empty());
    };
    tokio::join!(assert_refused(wrong_name), assert_refused(wrong_authority));
}

/// The environment and the log belong to the process, so the test runs itself in another.
#[tokio::test]
async fn headers_are_sent_and_never_logged() {
    if let Ok(url) = std::env::var("MOCK_COLLECTOR") {
        tracing_subscriber::fmt().with_max_level(tracing::Level::TRACE).init();
        let settings = settings(&url, "otlp_headers = { file = 'secret-1', both = 'secret-2' }");
        tracing::info!(?settings);
        run_pipeline(&settings, &[FSYNC]).await;
        return;
    }

    let collector = MockCollector::start(&[401], None).await;
    let child = tokio::process::Command::new(std::env::current_exe().unwrap())
        .args(["headers_are_sent_and_never_logged", "--nocapture"])
        .env_clear()
        .env("MOCK_COLLECTOR", &collector.url)
        .env("OTEL_EXPORTER_OTLP_HEADERS", "Both=Bearer%20secret-3,secret-4")
        .output();
    let log = String::from_utf8(child.await.unwrap().stdout).unwrap();

    let (head, _) = collector.requests.lock().remove(0);
    assert_eq!(head.headers["file"], "secret-1");
    assert_eq!(head.headers["both"], "Bearer secret-3");
    assert!(log.contains("the collector responded 401"), "{log}");
    assert!(log.contains("OTEL_EXPORTER_OTLP_HEADERS: expected"), "{log}");
    assert!(!log.contains("secret-"), "{log}");
}
