//! The web console: the static page in `gateway/assets`, and the JSON calls that it makes. Those calls are
//! not a stable interface.
//!
//! No user's text is ever put into HTML here. The page's scripts insert it only as text nodes.

mod administration;
mod browse;
mod cluster;
mod content;
mod history;
mod session;

pub use session::SignIns;

use crate::http::{self, Failure, Parameters, Request, Response, text_header};
use crate::tenants::{Caller, Tenant};
use dfs_client::v1::{Role, Timestamp};
use dfs_client::{Admin, FileSystem, Inode};
use hyper::{Method, StatusCode, header};
use serde_json::{Value, json};

type Result<T = Value> = std::result::Result<T, Failure>;

const POLICY: &str = "default-src 'self'; object-src 'none'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'; require-trusted-types-for 'script'";
/// A page of another origin cannot send it without a CORS preflight, which is never granted.
const CSRF_HEADER: &str = "x-dfs-console";

macro_rules! assets {
    ($($name:literal),*) => {
        &[$((concat!("/", $name), include_str!(concat!("../../assets/", $name)))),*]
    };
}
const ASSETS: &[(&str, &str)] = assets!(
    "index.html",
    "style.css",
    "icon.svg",
    "app.js",
    "api.js",
    "ui.js",
    "files.js",
    "upload.js",
    "history.js",
    "cluster.js",
    "admin.js"
);

/// A call of a signed-in user.
struct Call<'c> {
    tenant: &'c Tenant,
    fs: &'c FileSystem,
    parameters: Parameters,
}

impl Call<'_> {
    fn path(&self) -> &[u8] {
        self.parameters.bytes("path")
    }

    async fn inode(&self) -> Result<Inode> {
        Ok(self.fs.inode(self.path()).await?)
    }

    /// The masters check the role too. Refusing here keeps a stray click from raising an intrusion alert.
    fn admin(&self) -> Result<&Admin> {
        let delegation = &self.tenant.delegation;
        (delegation.identity.role() == Role::Admin)
            .then_some(&delegation.admin)
            .ok_or_else(|| Failure::new(StatusCode::FORBIDDEN, "This needs the admin role."))
    }
}

fn text(bytes: &[u8]) -> Value {
    String::from_utf8_lossy(bytes).into()
}

fn millis(time: Option<Timestamp>) -> Value {
    json!(time.map(|time| time.seconds.saturating_mul(1000)))
}

fn json_response(value: &Value) -> Response {
    http::response("application/json", value.to_string())
}

pub async fn respond(caller: &Caller, request: Request) -> Response {
    let mut response = route(caller, request).await.unwrap_or_else(Response::from);
    for (name, value) in [
        ("cache-control", "no-store"),
        ("referrer-policy", "no-referrer"),
        ("cross-origin-resource-policy", "same-origin"),
    ] {
        http::set(response.headers_mut(), header::HeaderName::from_static(name), value);
    }
    response
}

async fn route(caller: &Caller, request: Request) -> Result<Response> {
    let (head, mut body) = request.into_parts();
    let method = if head.method == Method::HEAD { "GET" } else { head.method.as_str() };
    let path = head.uri.path();
    if let Some((name, asset)) = ASSETS
        .iter()
        .find(|(name, _)| method == "GET" && *name == if path == "/" { "/index.html" } else { path })
    {
        let mut response = http::response(
            &format!("{}; charset=utf-8", mime_guess::from_path(name).first_or_text_plain()),
            bytes::Bytes::from(*asset),
        );
        http::set(response.headers_mut(), header::CONTENT_SECURITY_POLICY, POLICY);
        return Ok(response);
    }

    let is_foreign = text_header(&head.headers, "sec-fetch-site").is_some_and(|site| site != "same-origin");
    if method != "GET" && (is_foreign || !head.headers.contains_key(CSRF_HEADER)) {
        return Err(Failure::new(StatusCode::FORBIDDEN, "This request did not come from the console."));
    }

    let parameters = match method {
        "POST" => Parameters::parse(&String::from_utf8_lossy(&http::read_small_body(&mut body).await?)),
        _ => Parameters::parse(head.uri.query().unwrap_or_default()),
    };
    match (method, path) {
        ("GET", "/sign-in") => return session::sign_in_by_link(caller, &parameters).await,
        ("POST", "/api/sign-in") => return session::sign_in(caller, &parameters).await,
        ("POST", "/api/sign-out") => return Ok(session::sign_out(caller, &head.headers).await),
        ("GET", "/share") => return content::shared(caller, &parameters, &head.headers).await,
        _ => {}
    }

    let name = path
        .strip_prefix("/api/")
        .ok_or_else(|| Failure::new(StatusCode::NOT_FOUND, "There is no such page."))?;
    let tenant = session::tenant(caller, &head.headers).await?;
    let call = Call { fs: tenant.fs().await?, tenant: &tenant, parameters };

    let value = match (method, name) {
        ("GET", "content") => return call.download(&head.headers).await,
        ("PUT", "content") => call.upload(body).await,
        ("GET", name) => Box::pin(call.query(name)).await,
        ("POST", name) => Box::pin(call.command(name)).await,
        _ => Err(Failure::new(StatusCode::METHOD_NOT_ALLOWED, "Use GET or POST.")),
    };
    Ok(json_response(&value?))
}

impl Call<'_> {
    async fn query(&self, name: &str) -> Result {
        let identity = &self.tenant.delegation.identity;
        match name {
            "session" => Ok(
                json!({"name": identity.name, "admin": self.admin().is_ok(), "read_only": identity.read_only}),
            ),
            "files" => self.list().await,
            "usage" => self.usage().await,
            "trash" => self.trash().await,
            "history" => self.history().await,
            "cluster" => self.cluster().await,
            "activity" => self.activity().await,
            "audit" => self.audit().await,
            "identities" => self.identities().await,
            "storage" => self.storage().await,
            _ => Err(Failure::new(StatusCode::NOT_FOUND, "There is no such call.")),
        }
    }

    async fn command(&self, name: &str) -> Result {
        match name {
            "share" => return self.share().await,
            "create-identity" => return self.create_identity().await,
            "access-key" => return self.access_key().await,
            "mkdir" => self.mkdir().await?,
            "move" => self.fs.rename_new(self.path(), self.new_path("to")?).await?,
            "delete" => self.delete().await?,
            "restore-trash" => self.restore_trash().await?,
            "restore" => self.restore().await?,
            "create-snapshot" | "delete-snapshot" => self.change_snapshot(name == "create-snapshot").await?,
            "revoke" => self.admin()?.revoke_identity(self.parameters.text("name")).await?,
            "quota" => self.set_quota().await?,
            "policy" => self.set_policy().await?,
            "drain" | "undrain" => self.drain(name == "drain").await?,
            "clear-alert" => self.admin()?.clear_alert(self.parameters.number("id")?.unwrap_or(0)).await?,
            _ => return Err(Failure::new(StatusCode::NOT_FOUND, "There is no such call.")),
        }

        Ok(Value::Null)
    }
}
