//! The listeners' TLS certificate. Certificate tools replace its files while the gateway runs, so the gateway
//! reads them again each second.

use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{self, ServerConfig};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Why a pair of files is unusable.
#[derive(Debug, thiserror::Error)]
pub enum Unusable {
    #[error("{}: {source}", path.display())]
    Pem { path: PathBuf, source: pem::Error },
    #[error("{}: {source}", path.display())]
    Certificate { path: PathBuf, source: rustls::Error },
}

#[derive(PartialEq)]
struct Contents {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

pub struct Certificate {
    chain_path: PathBuf,
    key_path: PathBuf,
    in_use: Mutex<(Contents, TlsAcceptor)>,
}

impl Certificate {
    pub fn load(chain_path: &Path, key_path: &Path) -> Result<Self, Unusable> {
        let contents = read(chain_path, key_path)?;
        let acceptor = build_acceptor(&contents, chain_path)?;
        Ok(Self {
            chain_path: chain_path.into(),
            key_path: key_path.into(),
            in_use: Mutex::new((contents, acceptor)),
        })
    }

    pub fn acceptor(&self) -> TlsAcceptor {
        self.in_use.lock().1.clone()
    }

    /// Returns whether the files have changed. While only one of them has, the pair is unusable.
    fn reload(&self) -> Result<bool, Unusable> {
        let contents = read(&self.chain_path, &self.key_path)?;
        if contents == self.in_use.lock().0 {
            return Ok(false);
        }

        let acceptor = build_acceptor(&contents, &self.chain_path)?;
        *self.in_use.lock() = (contents, acceptor);
        Ok(true)
    }

    /// Follows the files. It never returns.
    pub async fn watch(self: Arc<Self>) {
        let mut reported = String::new();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let certificate = Arc::clone(&self);
            let Ok(outcome) = tokio::task::spawn_blocking(move || certificate.reload()).await else {
                continue;
            };

            let problem = outcome.as_ref().err().map(Unusable::to_string).unwrap_or_default();
            match outcome {
                Ok(true) => tracing::info!("the new TLS certificate is in use"),
                Err(error) if problem != reported => {
                    tracing::warn!(%error, "the old TLS certificate stays in use");
                }
                _ => {}
            }
            reported = problem;
        }
    }
}

fn read(chain_path: &Path, key_path: &Path) -> Result<Contents, Unusable> {
    let chain = CertificateDer::pem_file_iter(chain_path)
        .and_then(Iterator::collect)
        .map_err(|source| Unusable::Pem { path: chain_path.into(), source })?;
    let key = PrivateKeyDer::from_pem_file(key_path)
        .map_err(|source| Unusable::Pem { path: key_path.into(), source })?;
    Ok(Contents { chain, key })
}

/// rustls checks that the key belongs to the certificate.
fn build_acceptor(contents: &Contents, chain_path: &Path) -> Result<TlsAcceptor, Unusable> {
    let chain = contents.chain.clone();
    let config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, contents.key.clone_key()))
        .map_err(|source| Unusable::Certificate { path: chain_path.into(), source })?;
    Ok(Arc::new(config).into())
}
