//! The HTTP client below the S3 library. It reports progress, reads the headers that the library drops, and
//! loads the system's CA certificates again after a failed connection.

use crate::clock_skew::ClockSkew;
use crate::progress::Attempt;
use crate::{Policies, trust};
use async_trait::async_trait;
use bytes::Bytes;
use chrono::Utc;
use http_body_util::BodyExt;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use parking_lot::Mutex;
use reqwest::{Body, Client, Method, Response};
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A client is kept at least this long: loading the system's certificates takes milliseconds.
const CLIENT_LIFE_MIN: Duration = Duration::from_secs(1);
/// An upload advances whenever the connection takes this many bytes.
const UPLOAD_PIECE: usize = 16 << 10;

#[derive(Clone, Debug)]
pub struct Connector {
    pub region: String,
    pub is_plain: bool,
    /// In DER. Empty: the system's.
    pub certificates: Vec<Bytes>,
    /// A leaf lock.
    pub policies: Arc<Mutex<Policies>>,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // The library allows HTTP for the instance metadata service.
        let allows_http = options.get_config_value(&ClientConfigKey::AllowHttp).as_deref() == Some("true");
        let connector = Self { is_plain: self.is_plain || allows_http, ..self.clone() };
        Ok(HttpClient::new(Transport { connector, pooled: Slot::default(), unpooled: Slot::default() }))
    }
}

impl Connector {
    fn build_client(&self, is_pooled: bool) -> Result<Client, HttpError> {
        let builder = Client::builder()
            .user_agent(concat!("dfs/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_TIMEOUT)
            .http1_only()
            .https_only(!self.is_plain)
            .pool_max_idle_per_host(if is_pooled { usize::MAX } else { 0 });

        let builder = if self.is_plain {
            builder.tls_certs_only([])
        } else if self.certificates.is_empty() {
            builder
        } else {
            builder.tls_backend_preconfigured(trust::client_config(&self.certificates).map_err(failed)?)
        };
        builder.build().map_err(failed)
    }

    /// Notes the bucket's policies, and explains a failure that a wrong region caused.
    fn inspect(&self, method: &Method, attempt: &Attempt, response: &Response) -> Result<(), HttpError> {
        let header = |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok());
        let status = response.status();

        // The library signs with the machine's clock, whatever the cluster time is.
        self.policies.lock().clock_skew = ClockSkew::of_response(status.as_u16(), header("date"), Utc::now());

        let other_region = header("x-amz-bucket-region").filter(|region| *region != self.region);
        if let Some(region) = other_region.filter(|_| matches!(status.as_u16(), 301 | 400)) {
            return Err(failed(io::Error::other(format!("it is in another region: give --region {region}"))));
        }

        if status.is_success() && *method == Method::DELETE {
            // While versioning is suspended, a delete marker has the version "null" and replaces the object.
            self.policies.lock().keeps_versions =
                header("x-amz-delete-marker") == Some("true") && header("x-amz-version-id") != Some("null");
        } else if status.is_success() && attempt.needs_new_connection {
            self.policies.lock().expires_objects =
                header("x-amz-expiration").is_some_and(|rule| rule.contains("expiry-date"));
        }
        Ok(())
    }
}

/// A client and when it was built. The lock is held while it is built.
type Slot = tokio::sync::Mutex<Option<(Client, Instant)>>;

#[derive(Debug)]
struct Transport {
    connector: Connector,
    pooled: Slot,
    unpooled: Slot,
}

impl Transport {
    fn slot(&self, is_pooled: bool) -> &Slot {
        if is_pooled { &self.pooled } else { &self.unpooled }
    }

    async fn client(&self, is_pooled: bool) -> Result<Client, HttpError> {
        let mut slot = self.slot(is_pooled).lock().await;
        if let Some((client, _)) = &*slot {
            return Ok(client.clone());
        }

        let connector = self.connector.clone();
        let built = tokio::task::spawn_blocking(move || connector.build_client(is_pooled)).await;
        let client = built.map_err(failed)??;
        *slot = Some((client.clone(), Instant::now()));
        Ok(client)
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let attempt = Attempt::current();
        let is_pooled = !attempt.needs_new_connection;
        let client = self.client(is_pooled).await?;

        let (head, body) = request.into_parts();
        let body = observed_upload(body.collect().await?.to_bytes(), attempt.clone());
        let request = client.request(head.method.clone(), head.uri.to_string()).headers(head.headers);
        let response = request.body(body).send().await;
        if response.as_ref().is_err_and(reqwest::Error::is_connect) {
            self.connector.policies.lock().clock_skew = None;
            self.slot(is_pooled).lock().await.take_if(|(_, built)| built.elapsed() >= CLIENT_LIFE_MIN);
        }

        let response = response.map_err(|error| failed(error.without_url()))?;
        self.connector.inspect(&head.method, &attempt, &response)?;
        Ok(observed_response(response, attempt))
    }
}

/// The kind matters only to the library's retries, which are off.
fn failed(error: impl std::error::Error + Send + Sync + 'static) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, error)
}

fn observed_upload(bytes: Bytes, attempt: Attempt) -> Body {
    if bytes.len() <= UPLOAD_PIECE {
        return bytes.into();
    }

    let pieces = (0..bytes.len()).step_by(UPLOAD_PIECE).map(move |start| {
        attempt.advance();
        Ok::<_, Infallible>(bytes.slice(start..bytes.len().min(start + UPLOAD_PIECE)))
    });
    Body::wrap_stream(futures::stream::iter(pieces))
}

/// The bytes of an error document are no progress.
fn observed_response(mut response: Response, attempt: Attempt) -> HttpResponse {
    let status = response.status();
    let headers = std::mem::take(response.headers_mut());
    let body = Body::from(response).map_err(failed).map_frame(move |frame| {
        if status.is_success() {
            attempt.advance();
        }
        frame
    });

    let mut response = HttpResponse::new(HttpResponseBody::new(body));
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    response
}
