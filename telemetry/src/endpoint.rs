//! The HTTP endpoint: `/metrics`, `/healthz` and `/readyz`.

use crate::{Program, Scrape, Source, otlp, trace};
use hyper::server::conn::http1;
use hyper::{Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// The limits of connections, and of the time and the request of each. At the first limit, the oldest
/// connection is closed.
const CONNECTIONS_MAX: usize = 32;
const TIME_MAX: Duration = Duration::from_secs(10);
const REQUEST_BYTES_MAX: usize = 16 << 10;
const RETRY: Duration = Duration::from_secs(1);

pub async fn serve(address: SocketAddr, program: Program, source: Arc<dyn Source>) {
    let listener = listen(address).await;
    let mut connections = VecDeque::<JoinHandle<_>>::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(RETRY).await;
            continue;
        };

        connections.retain(|connection| !connection.is_finished());
        if connections.len() == CONNECTIONS_MAX
            && let Some(oldest) = connections.pop_front()
        {
            oldest.abort();
        }

        let source = Arc::clone(&source);
        let service = hyper::service::service_fn(move |request| {
            let (status, body) = respond(&request, program, &*source);
            std::future::ready(
                Response::builder()
                    .status(status)
                    .header(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")
                    .body(body),
            )
        });

        let connection = http1::Builder::new()
            .keep_alive(false)
            .max_buf_size(REQUEST_BYTES_MAX)
            .serve_connection(TokioIo::new(stream), service);
        connections.push_back(tokio::spawn(timeout(TIME_MAX, connection)));
    }
}

/// Tries until the port is free. After a takeover, the mount's previous process still has it for a moment.
async fn listen(address: SocketAddr) -> TcpListener {
    let mut failures = 0_u64;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => {
                tracing::info!(endpoint = %listener.local_addr().unwrap_or(address), "metrics are available");
                return listener;
            }
            Err(error) if failures == 2 => {
                tracing::warn!(%address, %error, "cannot listen for metrics; set another address");
            }
            Err(_) => {}
        }

        failures += 1;
        sleep(RETRY).await;
    }
}

fn respond<B>(request: &Request<B>, program: Program, source: &dyn Source) -> (StatusCode, String) {
    let (status, line) = match request.uri().path() {
        _ if !matches!(*request.method(), Method::GET | Method::HEAD) => {
            (StatusCode::METHOD_NOT_ALLOWED, "use GET")
        }
        "/metrics" => return (StatusCode::OK, exposition(program, source)),
        "/healthz" | "/health" => (StatusCode::OK, "ok"),
        "/readyz" | "/ready" => source
            .ready()
            .map_or_else(|cause| (StatusCode::SERVICE_UNAVAILABLE, cause), |()| (StatusCode::OK, "ready")),
        _ => (StatusCode::NOT_FOUND, "the paths are /metrics, /healthz and /readyz"),
    };
    (status, format!("{line}\n"))
}

fn exposition(program: Program, source: &dyn Source) -> String {
    let mut scrape = Scrape::new();
    scrape.gauges(
        "build_info",
        "The version of this program",
        "version",
        [(env!("CARGO_PKG_VERSION"), true)],
    );

    scrape.gauges(
        "ready",
        "Whether this process can serve requests",
        "program",
        [(program.name(), source.ready().is_ok())],
    );

    scrape.counter("dropped_spans", "Spans that did not reach the collector", otlp::DROPPED.get());
    trace::scrape(&mut scrape);
    source.scrape(&mut scrape);
    scrape.into_text()
}
