//! The HTTP/1.1 listeners, and the limits on connections and headers.
//!
//! Each protocol has a port of its own, and all three share the limits. Every listener, connection and
//! request is a task. On a stop the listeners close, and each connection ends after its current response.

use crate::config::{Config, OFF};
use crate::http::proxy::Sender;
use crate::http::{Failure, Request, Response};
use crate::tenants::Caller;
use crate::{Gateway, StartError, console, request_body, s3, webdav};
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
const TOO_MANY: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\n\
    Retry-After: 1\r\nConnection: close\r\nContent-Length: 21\r\n\r\n\
    too many connections\n";

#[derive(Clone, Copy, Debug)]
enum Protocol {
    Console,
    S3,
    WebDav,
}

/// The number of connections from each address that has any.
#[derive(Default)]
struct OpenConnections(HashMap<IpAddr, usize>);

impl OpenConnections {
    fn try_add(&mut self, address: IpAddr, config: &Config) -> bool {
        let gateway_is_full = self.0.values().sum::<usize>() >= config.connections;
        let address_is_full = self.0.get(&address) >= Some(&config.connections_per_address)
            && !config.proxies.contains(address);
        if gateway_is_full || address_is_full {
            return false;
        }

        *self.0.entry(address).or_default() += 1;
        true
    }

    fn remove(&mut self, address: IpAddr) {
        if let Some(count @ 2..) = self.0.remove(&address) {
            self.0.insert(address, count - 1);
        }
    }
}

/// The address under which limits count a peer. One host can use all addresses of its IPv6 network.
fn counted_address(peer: IpAddr) -> IpAddr {
    match peer.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

/// The size of a request's target and headers.
fn head_bytes(request: &Request) -> usize {
    let target = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
    let headers = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len());
    target + headers.sum::<usize>()
}

pub struct Server {
    gateway: Arc<Gateway>,
    connections: Mutex<OpenConnections>,
    /// Each listener and connection holds a receiver.
    stopping: watch::Sender<bool>,
}

/// An admitted connection. It counts until its last request has ended.
struct Connection {
    server: Arc<Server>,
    peer: IpAddr,
    /// As counted.
    address: IpAddr,
    protocol: Protocol,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.server.connections.lock().remove(self.address);
    }
}

impl Server {
    pub async fn start(gateway: &Arc<Gateway>) -> Result<Arc<Self>, StartError> {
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
                .map_err(|source| StartError::Listen { address: address.clone(), source })?;
            let address = listener.local_addr()?;
            tracing::info!(?protocol, %address, "listening");

            let is_exposed = config.tls.is_none() && !address.ip().is_loopback();
            if is_exposed {
                tracing::warn!(
                    %address,
                    "keys and data cross the network unencrypted: set tls_certificate and tls_key"
                );
            }
            tokio::spawn(Arc::clone(&server).listen(listener, protocol));
        }

        if let Some(certificate) = &config.tls {
            tokio::spawn(Arc::clone(certificate).watch());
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

    fn admit(self: &Arc<Self>, peer: IpAddr, protocol: Protocol) -> Option<Arc<Connection>> {
        let config = &self.gateway.config;
        let address = if config.proxies.contains(peer) { peer } else { counted_address(peer) };
        let is_admitted = self.connections.lock().try_add(address, config);
        is_admitted.then(|| Arc::new(Connection { server: Arc::clone(self), peer, address, protocol }))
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
            Some(tls) => Box::new(timeout(HEADER_TIMEOUT, tls.acceptor().accept(stream)).await??),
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

    async fn respond(self: Arc<Self>, mut request: hyper::Request<Incoming>) -> Response {
        let gateway = &self.server.gateway;
        let is_head = request.method() == Method::HEAD;
        let awaits_continue = request.headers().contains_key(header::EXPECT);
        let is_empty = request.body().is_end_stream();

        let peer = Sender { address: self.peer, uses_tls: gateway.config.tls.is_some() };
        let sender = gateway.config.proxies.resolve(peer, request.headers_mut());
        let caller =
            Arc::new(Caller::new(Arc::clone(gateway), counted_address(sender.address), sender.uses_tls));
        let request = request.map(|body| request_body::watch(body, gateway, awaits_continue));
        let (mut head, body) = self.dispatch(&caller, request).await.into_parts();
        gateway.metrics.count_response(head.status);

        // Without a 100 Continue, the two sides may disagree on whether a body follows.
        let body_may_be_unread = is_empty || !head.status.is_success();
        if awaits_continue && body_may_be_unread {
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

        // The caller moves into the body, and keeps its tenant's session open.
        let counted = body.map_frame(move |frame| {
            caller.gateway.metrics.sent_bytes.add(frame.data_ref().map_or(0, |data| data.len() as u64));
            frame
        });
        Response::from_parts(head, Body::http_body_unsync(counted))
    }

    async fn dispatch(&self, caller: &Arc<Caller>, request: Request) -> Response {
        if head_bytes(&request) > HEADER_BYTES_MAX {
            let line = "the URL and the headers may have at most 32 KiB";
            return Failure::new(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, line).into();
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::request;

    #[test]
    fn connections_are_limited_for_each_address_and_in_all() {
        let mut config = Config::default();
        config.connections = 3;
        config.connections_per_address = 2;
        let address = |host: u8| IpAddr::from([127, 0, 0, host]);

        let mut open = OpenConnections::default();
        let admitted = [1, 1, 1, 2, 3].map(|host| open.try_add(address(host), &config));
        assert_eq!(admitted, [true, true, false, true, false]);

        open.remove(address(1));
        open.remove(address(2));
        assert_eq!(open.0, HashMap::from([(address(1), 1)]));
    }

    #[test]
    fn an_ipv6_network_counts_as_one_address() {
        let counted = |text: &str| counted_address(text.parse().unwrap()).to_string();
        assert_eq!(counted("2001:db8:0:1:2:3:4:5"), "2001:db8:0:1::");
        assert_eq!(counted("::ffff:192.0.2.1"), "192.0.2.1");
    }

    #[test]
    fn the_query_and_repeated_headers_count_towards_the_limit() {
        assert_eq!(head_bytes(&request("GET /a?b\nc: de\nc: f").unwrap()), 9);
    }
}
