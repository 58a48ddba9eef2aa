//! The HTTP/1.1 listeners, and the limits on connections and headers.

use crate::config::OFF;
use crate::http::{Failure, Request, Response};
use crate::tenants::Caller;
use crate::{Gateway, console, request_body, s3, webdav};
use dfs_telemetry::trace::Operation;
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::server::conn::http1;
use hyper::{Method, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use nix::sys::socket::{setsockopt, sockopt};
use parking_lot::Mutex;
use s3s::Body;
use std::collections::HashMap;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// For the TLS handshake, for a request's headers, and between two requests.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
const HEADER_BYTES_MAX: usize = 32 << 10;
/// How long a client may accept no byte of a response.
const SEND_TIMEOUT_MS: u32 = 120_000;
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
const TOO_MANY: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\nConnection: close\r\nContent-Length: 21\r\n\r\ntoo many connections\n";

#[derive(Clone, Copy, Debug)]
enum Protocol {
    Console,
    S3,
    WebDav,
}

pub struct Server {
    gateway: Arc<Gateway>,
    connections: Mutex<HashMap<IpAddr, usize>>,
    /// Each listener and connection holds a receiver.
    stopping: watch::Sender<bool>,
}

/// An admitted connection. It counts until its last request has ended.
struct Connection {
    server: Arc<Server>,
    address: IpAddr,
    protocol: Protocol,
}

impl Drop for Connection {
    fn drop(&mut self) {
        let mut connections = self.server.connections.lock();
        if let Some(count @ 2..) = connections.remove(&self.address) {
            connections.insert(self.address, count - 1);
        }
    }
}

impl Server {
    pub async fn start(gateway: &Arc<Gateway>) -> io::Result<Arc<Self>> {
        let server = Arc::new(Self {
            gateway: Arc::clone(gateway),
            connections: Mutex::default(),
            stopping: watch::Sender::new(false),
        });

        let config = &gateway.config;
        let listeners = [
            (Protocol::Console, &config.console),
            (Protocol::S3, &config.s3),
            (Protocol::WebDav, &config.webdav),
        ];

        for (protocol, address) in listeners.into_iter().filter(|(_, address)| *address != OFF) {
            let listener = TcpListener::bind(address)
                .await
                .map_err(|error| io::Error::other(format!("cannot listen on {address}: {error}")))?;
            let address = listener.local_addr()?;
            tracing::info!(?protocol, %address, "listening");
            if config.tls.is_none() && !address.ip().is_loopback() {
                tracing::warn!(%address, "keys and data cross the network unencrypted: set tls_certificate and tls_key");
            }
            tokio::spawn(Arc::clone(&server).listen(listener, protocol));
        }

        Ok(server)
    }

    /// Accepts no more requests, and waits for those in progress.
    pub async fn stop(&self) {
        self.stopping.send_replace(true);
        if timeout(STOP_TIMEOUT, self.stopping.closed()).await.is_err() {
            tracing::warn!("requests in progress were cut off");
        }
    }

    async fn listen(self: Arc<Self>, listener: TcpListener, protocol: Protocol) {
        let mut stopping = self.stopping.subscribe();
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                _ = stopping.changed() => return,
            };
            let Ok((stream, peer)) = accepted else {
                sleep(ACCEPT_RETRY).await;
                continue;
            };

            if let Some(connection) = self.admit(peer.ip(), protocol) {
                tokio::spawn(connection.run(stream));
            } else {
                self.gateway.metrics.refused_connections.add(1);
                let _best_effort = stream.into_std().and_then(|mut stream| stream.write(TOO_MANY));
            }
        }
    }

    fn admit(self: &Arc<Self>, address: IpAddr, protocol: Protocol) -> Option<Arc<Connection>> {
        // One host can use all addresses of its IPv6 network.
        let address = match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        };
        let mut open = self.connections.lock();
        let config = &self.gateway.config;
        if open.values().sum::<usize>() >= config.connections
            || open.get(&address) >= Some(&config.connections_per_address)
        {
            return None;
        }

        *open.entry(address).or_default() += 1;
        Some(Arc::new(Connection { server: Arc::clone(self), address, protocol }))
    }
}

trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Transport for T {}

impl Connection {
    async fn run(self: Arc<Self>, stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        setsockopt(&stream, sockopt::TcpUserTimeout, &SEND_TIMEOUT_MS)?;
        let mut stopping = self.server.stopping.subscribe();
        let stream: Box<dyn Transport> = match &self.server.gateway.config.tls {
            Some(tls) => Box::new(timeout(HEADER_TIMEOUT, tls.accept(stream)).await??),
            None => Box::new(stream),
        };

        // As a task, a request is not cancelled between two of its changes when the client disconnects.
        let service =
            hyper::service::service_fn(move |request| tokio::spawn(Arc::clone(&self).respond(request)));
        let serving = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .serve_connection(TokioIo::new(stream), service);

        let mut serving = std::pin::pin!(serving);
        tokio::select! {
            ended = serving.as_mut() => return ended.map_err(io::Error::other),
            _ = stopping.changed() => serving.as_mut().graceful_shutdown(),
        }
        serving.await.map_err(io::Error::other)
    }

    async fn respond(self: Arc<Self>, request: hyper::Request<Incoming>) -> Response {
        let gateway = &self.server.gateway;
        let is_head = request.method() == Method::HEAD;
        let expects = request.headers().contains_key(header::EXPECT);
        let is_empty = request.body().is_end_stream();
        let caller = Caller::new(Arc::clone(gateway), self.address);
        let request = request.map(|body| request_body::watched(body, gateway, expects));
        let (mut head, body) = self.dispatch(&caller, request).await.into_parts();
        gateway.metrics.responses[usize::from(head.status.as_u16() / 100).clamp(2, 5) - 2].add(1);

        // Without a 100 Continue, the two sides may disagree on whether a body follows.
        if expects && (is_empty || !head.status.is_success()) {
            head.headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }

        // Browsers send cookies to all ports of a host, so no listener may let a user's file run scripts.
        head.headers
            .entry(header::CONTENT_SECURITY_POLICY)
            .or_insert(HeaderValue::from_static("sandbox; default-src 'none'"));
        head.headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        if let Some(length) = body.size_hint().exact() {
            gateway.metrics.sent_bytes.add(if is_head { 0 } else { length });
            return Response::from_parts(head, body);
        }

        let counted = body.map_frame(move |frame| {
            // The whole caller moves here, and keeps its tenant's session open.
            let caller = &caller;
            caller.gateway.metrics.sent_bytes.add(frame.data_ref().map_or(0, |data| data.len() as u64));
            frame
        });
        Response::from_parts(head, Body::http_body_unsync(counted))
    }

    async fn dispatch(&self, caller: &Caller, request: Request) -> Response {
        let target = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
        if target
            + request.headers().iter().map(|(name, value)| name.as_str().len() + value.len()).sum::<usize>()
            > HEADER_BYTES_MAX
        {
            return Failure::new(
                StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
                "the URL and the headers may have at most 32 KiB",
            )
            .into();
        }

        let reads = request.method().is_safe() || request.method() == "PROPFIND";
        match self.protocol {
            // Its live charts wait on purpose, and would fill the log of slow operations.
            Protocol::Console => Box::pin(console::respond(caller, request)).await,
            Protocol::S3 => {
                Operation::root(if reads { "s3_read" } else { "s3_write" })
                    .finish_with(Box::pin(s3::respond(caller, request)))
                    .await
            }
            Protocol::WebDav => {
                Operation::root(if reads { "webdav_read" } else { "webdav_write" })
                    .finish_with(Box::pin(webdav::respond(caller, request)))
                    .await
            }
        }
    }
}
