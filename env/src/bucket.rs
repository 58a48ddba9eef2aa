//! Object storage abstraction, and the sources of its keys. The crate `dfs-bucket` implements it for S3.

use crate::{Env, settings};
use async_trait::async_trait;
use bytes::Bytes;
use dfs_proto::FsResult;
use dfs_proto::v1::{BucketAuthorities, BucketConnection, BucketKeys, BucketLocation};
use std::ops::Range;
use std::path::{Path, PathBuf};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

/// The most names in one page of a listing.
pub const PAGE: usize = 1000;

/// Single attempts at requests to a bucket; the caller bounds the wait. Errors: `ErrorNotFound` for a missing
/// object, `ErrorAccess` for refused keys, and `ErrorUnavailable` where a retry may help.
#[async_trait]
pub trait ObjectStore: Send + Sync + 'static {
    async fn put(&self, name: &str, bytes: Bytes) -> FsResult<()>;
    /// A range of an object, or all of it.
    async fn get(&self, name: &str, range: Option<Range<u64>>) -> FsResult<Bytes>;
    async fn delete(&self, name: &str) -> FsResult<()>;
    /// A page of the sorted names in a directory that follow `after`; both are relative to it.
    async fn list(&self, directory: &str, after: &str) -> FsResult<Vec<String>>;
}

// The options of `dfs tier add` and `dfs-master restore`.
#[derive(clap::Args, Debug)]
pub struct BucketOptions {
    /// The S3 server, such as `https://s3.example.net` (default: Amazon's for the region)
    #[arg(long, value_name = "URL", env = "AWS_ENDPOINT_URL", hide_env_values = true)]
    endpoint: Option<String>,
    /// The bucket's region (default: AWS_REGION, AWS_DEFAULT_REGION, or us-east-1)
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
    /// A file with aws_access_key_id and aws_secret_access_key (default: the variables AWS_ACCESS_KEY_ID and
    /// AWS_SECRET_ACCESS_KEY)
    #[arg(long, value_name = "FILE")]
    keys_file: Option<PathBuf>,
    /// Use no keys: each server asks its cloud's instance metadata service
    #[arg(long, conflicts_with = "keys_file")]
    instance_credentials: bool,
    /// Where requests name the bucket: in the path, as HOST/BUCKET (the default), or in a virtual host, as
    /// BUCKET.HOST
    #[arg(long, value_name = "STYLE")]
    addressing: Option<Addressing>,
    /// Trust the CA certificates in this PEM file for the endpoint, instead of the system's
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Trust the system's CA certificates (the default), and no longer a tier's CA file
    #[arg(long, conflicts_with = "ca_file")]
    system_ca: bool,
}

#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Addressing {
    Path,
    Virtual,
}

impl BucketOptions {
    /// Takes the server and the region from a known location, unless they are given.
    pub fn default_to(&mut self, known: BucketLocation) {
        self.endpoint.get_or_insert(known.endpoint);
        self.region.get_or_insert(known.region);
    }

    /// # Errors
    /// One line that says what is invalid or missing.
    pub fn resolve(&self, env: &Env, url: &str) -> Result<(BucketLocation, BucketKeys), String> {
        let region =
            self.region.clone().or_else(|| variable("AWS_REGION")).or_else(|| variable("AWS_DEFAULT_REGION"));
        let location = BucketLocation::parse(
            url,
            self.endpoint.as_deref().unwrap_or_default(),
            region.as_deref().unwrap_or("us-east-1"),
        )?;
        let keys = self.load_keys(env).map_err(|error| error.to_string())?;
        Ok((location, keys))
    }

    /// The addressing and the CA certificates, as far as they are given.
    ///
    /// # Errors
    /// One line that says what is invalid.
    pub fn connection(&self, env: &Env, location: &BucketLocation) -> Result<BucketConnection, String> {
        let authorities = match &self.ca_file {
            Some(path) => {
                Some(read_ca_file(env, path).map_err(|error| format!("{}: {error}", path.display()))?)
            }
            None => self.system_ca.then(BucketAuthorities::default),
        };

        let is_virtual_host = self.addressing.map(|style| style == Addressing::Virtual);
        let connection = BucketConnection { is_virtual_host, authorities };
        connection.check(location)?;
        Ok(connection)
    }

    fn load_keys(&self, env: &Env) -> Result<BucketKeys, KeysError> {
        match &self.keys_file {
            _ if self.instance_credentials => Ok(BucketKeys { instance: true, ..BucketKeys::default() }),
            Some(path) => read_keys_file(env, path),
            None => read_key_variables(),
        }
    }
}

/// Takes only the certificates: the file may also have a private key.
fn read_ca_file(env: &Env, path: &Path) -> std::io::Result<BucketAuthorities> {
    let text = settings::read(env, path)?;
    let certificates: Option<Vec<Bytes>> =
        CertificateDer::pem_slice_iter(text.trim_start_matches('\u{feff}').as_bytes())
            .map(|parsed| parsed.ok().filter(|der| webpki::anchor_from_trusted_cert(der).is_ok()))
            .map(|valid| valid.map(|der| der.to_vec().into()))
            .collect();

    match certificates {
        Some(certificates) if !certificates.is_empty() => Ok(BucketAuthorities { certificates }),
        _ => Err(std::io::Error::other("expected CA certificates in PEM format")),
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

#[derive(Debug, thiserror::Error)]
enum KeysError {
    #[error("{}: {source}", path.display())]
    Unreadable { path: PathBuf, source: std::io::Error },
    #[error("{}: expected the lines aws_access_key_id = KEY and aws_secret_access_key = KEY", .0.display())]
    NotInFile(PathBuf),
    #[error(
        "the bucket's keys are missing or invalid: give --keys-file, \
         or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
    )]
    NotInVariables,
}

fn read_keys_file(env: &Env, path: &Path) -> Result<BucketKeys, KeysError> {
    let text = settings::read(env, path)
        .map_err(|source| KeysError::Unreadable { path: path.to_owned(), source })?;
    let keys = BucketKeys::parse(&text, variable("AWS_PROFILE").as_deref());
    if keys.is_usable() { Ok(keys) } else { Err(KeysError::NotInFile(path.to_owned())) }
}

fn read_key_variables() -> Result<BucketKeys, KeysError> {
    let keys = BucketKeys {
        access_key: variable("AWS_ACCESS_KEY_ID").unwrap_or_default(),
        secret_key: variable("AWS_SECRET_ACCESS_KEY").unwrap_or_default(),
        session_token: variable("AWS_SESSION_TOKEN").unwrap_or_default(),
        instance: false,
    };
    if keys.is_usable() { Ok(keys) } else { Err(KeysError::NotInVariables) }
}
