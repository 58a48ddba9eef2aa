//! Personal credentials: a user without a credential reaches a cluster with the help of one of its mounts.
//!
//! ```text
//! user ── ioctl: a new public key ─▶ mount ── who, below where, read-only? ─▶ leader
//!      ◀────────────────────────── a certificate for some minutes ◀──────────
//! ```
//!
//! The private key never leaves the user's process. `master/src/access/personal/` says what the certificate
//! allows.

use crate::mount_ioctl::AccessReply;
use crate::{Client, ClientConfig};
use async_trait::async_trait;
use dfs_admin::Policy;
use dfs_env::Env;
use dfs_proto::v1::{ErrorCode, PersonalRequest};
use dfs_proto::{FsError, FsResult};
use dfs_transport::tls::credential::PrivateKey;
use dfs_transport::tls::{Credential, Issuer, MutualTls, Subject};
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How often a long command checks whether its certificate is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A mount answers within its connect timeout, unless it is stopped.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(30);

/// A way to a mount's cluster.
pub struct PersonalAccess {
    /// With the personal credential, if the mount has a credential itself.
    pub env: Env,
    /// The masters and the cluster id, and otherwise the defaults.
    pub config: ClientConfig,
    /// The cluster refuses clients without a credential.
    pub is_required: bool,
    /// The local directory that is the session's root. None: the root is the cluster's.
    pub root: Option<PathBuf>,
}

impl PersonalAccess {
    /// Asks the mount that holds `dir`, which becomes the root. A task renews the credential there for as long
    /// as the runtime lasts.
    ///
    /// # Errors
    /// One line that says why the mount gives no credential. After `PermissionDenied`, it may give one for a
    /// directory further down.
    pub async fn below(env: Env, dir: &Path) -> io::Result<Self> {
        let key = PrivateKey::generate()?;
        let reply = ask(dir, &key).await?;
        let config = ClientConfig {
            cluster_id: reply.cluster_id,
            host: crate::settings::host_name(),
            authority_file: reply.authority_file.map(|path| OsString::from_vec(path).into()),
            ..ClientConfig::new(reply.masters)
        };
        let Some(personal) = reply.personal else {
            return Ok(Self { env, config, is_required: false, root: None });
        };

        let credential = Credential::new(personal.certificates.unwrap_or_default(), key)?;
        let tls = MutualTls::new(&env, credential, None)?.with_issuer(Mount { dir: dir.to_owned() });
        tokio::spawn(keep_renewed(tls.clone()));
        Ok(Self {
            env: tls.into_env(env),
            config,
            is_required: personal.is_required,
            root: Some(dir.to_owned()),
        })
    }
}

async fn ask(dir: &Path, key: &PrivateKey) -> io::Result<AccessReply> {
    let dir = dir.to_owned();
    let public_key = key.public().to_vec();
    let call = tokio::task::spawn_blocking(move || AccessReply::of(&dir, public_key));
    let Ok(reply) = tokio::time::timeout(MOUNT_TIMEOUT, call).await else {
        return Err(io::Error::new(io::ErrorKind::TimedOut, "the mount does not answer"));
    };

    match reply? {
        Ok(AccessReply { problem: Some(problem), is_masked: true, .. }) => {
            Err(io::Error::new(io::ErrorKind::PermissionDenied, problem))
        }
        Ok(AccessReply { problem: Some(problem), .. }) => Err(io::Error::other(problem)),
        Err(error) if error.raw_os_error() == Some(libc::ENOTTY) => {
            Err(io::Error::other("an earlier release serves the mount"))
        }
        reply => reply,
    }
}

async fn keep_renewed(tls: MutualTls) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if let Err(error) = tls.reissue_if_due().await {
            tracing::warn!(%error, "cannot renew the personal credential");
        }
    }
}

/// The mount that holds a directory. It keeps no descriptor, which would make the mount busy.
struct Mount {
    dir: PathBuf,
}

#[async_trait]
impl Issuer for Mount {
    async fn reissue(&self, current: Credential) -> io::Result<Credential> {
        let Credential { subject, key, .. } = current;
        let reply = ask(&self.dir, &key).await?;
        let issued = reply.personal.and_then(|personal| personal.certificates);
        let renewed = Credential::new(issued.unwrap_or_default(), key)?;

        // With another root, the paths of a running command would lead elsewhere.
        let place = |subject: &Subject| (subject.id, subject.personal.as_ref().map(|personal| personal.root));
        if place(&renewed.subject) != place(&subject) {
            return Err(io::Error::other(format!("{} is another directory now", self.dir.display())));
        }
        Ok(renewed)
    }
}

impl Client {
    /// Whether it authenticates.
    #[must_use]
    pub fn has_credential(&self) -> bool {
        MutualTls::of(self.connection().0).is_some()
    }

    /// The mount's part. It must have established who asks, and with which rights.
    ///
    /// # Errors
    /// The leader refuses, or does not answer within the connect timeout.
    pub async fn give_access(&self, request: PersonalRequest) -> FsResult<AccessReply> {
        let (env, config) = self.connection();
        let mut reply = AccessReply {
            masters: config.masters.clone(),
            cluster_id: self.cluster_id(),
            ..AccessReply::default()
        };

        // The configured masters may all have been replaced.
        let leader = self.leader();
        if !leader.is_empty() && !reply.masters.contains(&leader) {
            reply.masters.push(leader);
        }

        if !self.has_credential() {
            if request.read_only {
                let text = "the mount is read-only, and has no credential that could make a command so";
                return Err(FsError::new(ErrorCode::ErrorReadOnly, text));
            }

            reply.authority_file =
                config.authority_file.as_ref().map(|path| path.as_os_str().as_bytes().to_vec());
            return Ok(reply);
        }

        let policy = Policy::Service { leader_timeout: config.connect_timeout };
        reply.personal =
            Some(dfs_admin::Client::new(env.clone(), &reply.masters, policy).call(request).await?);
        Ok(reply)
    }
}
