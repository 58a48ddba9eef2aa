//! The few calls to Kubernetes: those of the Jobs, in their own namespace, and that of a node's plugin.

use super::error::{Error, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use reqwest::header::CONTENT_TYPE;
use reqwest::{Certificate, Client, Method, StatusCode};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// Kubernetes sets them in every pod. Unlike the Service's name, they need no DNS.
pub const HOST_VARIABLE: &str = "KUBERNETES_SERVICE_HOST";
const PORT_VARIABLE: &str = "KUBERNETES_SERVICE_PORT";
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const CORE: &str = "api/v1";
const APPS: &str = "apis/apps/v1";
const TIMEOUT: Duration = Duration::from_secs(30);

pub struct Api {
    client: Client,
    server: String,
    namespace: String,
}

pub struct Secret(Value);

impl Secret {
    pub fn get(&self, key: &'static str) -> Result<Vec<u8>> {
        let value = self.0["data"][key].as_str().and_then(|text| BASE64_STANDARD.decode(text).ok());
        value.ok_or_else(|| Error::IncompleteSecret { secret: self.0["metadata"]["name"].to_string(), key })
    }
}

fn read_account(file: &str) -> Result<String> {
    std::fs::read_to_string(format!("{ACCOUNT}/{file}")).map_err(Error::NoAccount)
}

fn server() -> Result<String> {
    let variable = |name| std::env::var(name).map_err(|_| Error::NoVariable(name));
    let host = variable(HOST_VARIABLE)?;
    let port = variable(PORT_VARIABLE)?;
    Ok(if host.contains(':') { format!("https://[{host}]:{port}") } else { format!("https://{host}:{port}") })
}

fn found(answer: Result<Value>) -> Result<Option<Value>> {
    match answer {
        Err(Error::Refused { status: StatusCode::NOT_FOUND, .. }) => Ok(None),
        answer => answer.map(Some),
    }
}

impl Api {
    pub fn of_this_pod() -> Result<Self> {
        let authorities = Certificate::from_pem_bundle(read_account("ca.crt")?.as_bytes())?;
        let client = Client::builder().no_proxy().timeout(TIMEOUT).tls_certs_only(authorities).build()?;
        Ok(Self { client, server: server()?, namespace: read_account("namespace")? })
    }

    async fn call(&self, method: Method, group: &str, path: &str, body: Option<Value>) -> Result<Value> {
        self.request(method, &format!("{group}/namespaces/{}/{path}", self.namespace), body).await
    }

    async fn request(&self, method: Method, path: &str, body: Option<Value>) -> Result<Value> {
        let url = format!("{}/{path}", self.server);
        let format =
            if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        // kubelet replaces the token while the pod runs.
        let mut request = self.client.request(method, url).bearer_auth(read_account("token")?);
        if let Some(body) = body {
            request = request.header(CONTENT_TYPE, format).body(body.to_string());
        }

        let response = request.send().await?;
        let status = response.status();
        let answer: serde_json::Result<Value> = serde_json::from_slice(&response.bytes().await?);
        if status.is_success() {
            return Ok(answer?);
        }

        let message = answer.unwrap_or_default()["message"].as_str().unwrap_or(path).to_owned();
        Err(Error::Refused { status, message })
    }

    pub async fn persistent_volume(&self, name: &str) -> Result<Value> {
        self.request(Method::GET, &format!("{CORE}/persistentvolumes/{name}"), None).await
    }

    pub async fn secret(&self, name: &str) -> Result<Option<Secret>> {
        Ok(found(self.call(Method::GET, CORE, &format!("secrets/{name}"), None).await)?.map(Secret))
    }

    /// It fails if the Secret exists.
    pub async fn create_secret(&self, name: &str, data: BTreeMap<&str, String>) -> Result<Secret> {
        let metadata = json!({"name": name, "labels": {"app.kubernetes.io/name": "dfs"}});
        let body = json!({"metadata": metadata, "stringData": data});
        let secret = self.call(Method::POST, CORE, "secrets", Some(body)).await?;

        tracing::info!(name, "created a Secret");
        Ok(Secret(secret))
    }

    pub async fn set_in_secret(&self, name: &str, key: &str, value: &str) -> Result<()> {
        let body = json!({"stringData": {key: value}});
        self.call(Method::PATCH, CORE, &format!("secrets/{name}"), Some(body)).await.map(drop)
    }

    pub async fn stateful_set(&self, name: &str) -> Result<Value> {
        self.call(Method::GET, APPS, &format!("statefulsets/{name}"), None).await
    }

    pub async fn pod(&self, name: &str) -> Result<Option<Value>> {
        found(self.call(Method::GET, CORE, &format!("pods/{name}"), None).await)
    }

    /// It fails if the pod has changed since that version.
    pub async fn delete_pod(&self, name: &str, version: &str) -> Result<()> {
        let body = json!({"preconditions": {"resourceVersion": version}});
        self.call(Method::DELETE, CORE, &format!("pods/{name}"), Some(body)).await.map(drop)
    }
}
