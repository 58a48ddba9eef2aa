//! Decides whether a mount stands in for a user's settings and credential, and which.

use super::{Choices, Unusable, mount_table, with_timeouts};
use crate::ClientConfig;
use crate::mount_ioctl::Description;
use crate::personal::PersonalAccess;
use crate::settings::parse_masters;
use dfs_env::Env;
use dfs_transport::tls::MutualTls;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::timeout;

/// How long a command with settings that may work waits for a mount's description.
const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(1);

/// A mount that stands in for the settings and the credential.
pub struct StandIn {
    pub point: PathBuf,
    /// The session's root is below the mount's top.
    pub is_partial: bool,
    /// With the personal credential.
    pub env: Env,
    pub config: ClientConfig,
}

/// Why a user who needs a mount's help gets none.
#[derive(Debug, thiserror::Error)]
pub enum StandInError {
    #[error("without a credential, give a path in a mount, or change to one, such as {} or {}", shown(.0), shown(.1))]
    SeveralMounts(PathBuf, PathBuf),
    #[error("you have no credential, and {} gives you none: {cause}", shown(point))]
    Refused { point: PathBuf, cause: String },
}

type Result<T> = std::result::Result<T, StandInError>;

impl Choices {
    /// None: this user has what the cluster needs, or no mount can help. `operands`: those that may be paths of
    /// the cluster.
    pub async fn stand_in(&self, env: &Env, operands: &[OsString]) -> Result<Option<StandIn>> {
        if self.has_credential() {
            return Ok(None);
        }

        let named = operands.iter().map(Path::new).filter(|path| path.is_absolute()).find_map(InMount::of);
        let found = match self.load_settings(env) {
            Ok(config) => self.for_missing_credential(env, &config, named).await,
            Err(Unusable { is_closed: true, masters, .. }) => {
                self.for_missing_settings(env, &masters, named).await?
            }
            Err(Unusable { is_empty: true, .. }) => self.for_missing_settings(env, &[], named).await?,
            Err(_) => None,
        };

        Ok(found.map(|(mount, access)| StandIn {
            is_partial: access.root.is_some_and(|root| root != mount.point),
            point: mount.point,
            env: access.env,
            config: with_timeouts(access.config, self.timeout_s),
        }))
    }

    /// These settings may well work, so a mount's failure is none of the command.
    async fn for_missing_credential(
        &self,
        env: &Env,
        config: &ClientConfig,
        named: Option<InMount>,
    ) -> Option<(InMount, PersonalAccess)> {
        if MutualTls::of(&config.secured(env.clone()).ok()?).is_some() {
            return None;
        }

        let mount = named.or_else(InMount::of_working_dir)?;
        if !mount.has_credential().await {
            return None;
        }

        let access = mount.access(env, self.timeout_s).await.ok()?;
        (access.is_required && shares_master(&access, &config.masters)).then_some((mount, access))
    }

    /// `configured`: the masters that the settings name, as far as they can be read.
    async fn for_missing_settings(
        &self,
        env: &Env,
        configured: &[String],
        named: Option<InMount>,
    ) -> Result<Option<(InMount, PersonalAccess)>> {
        // A path in a mount says more than the settings which cluster is meant.
        let mut meant = parse_masters(&self.masters().unwrap_or_default(), "").unwrap_or_default();
        if meant.is_empty() && named.is_none() {
            meant = configured.to_vec();
        }

        let mount = match named.or_else(InMount::of_working_dir).or_else(InMount::of_home) {
            Some(mount) => mount,
            None if let Some(mount) = InMount::only()? => mount,
            None => return Ok(None),
        };
        let access = mount.access(env, self.timeout_s).await?;
        Ok((meant.is_empty() || shares_master(&access, &meant)).then_some((mount, access)))
    }
}

fn shares_master(access: &PersonalAccess, masters: &[String]) -> bool {
    access.config.masters.iter().any(|master| masters.contains(master))
}

/// A path in a mount of dfs.
struct InMount {
    point: PathBuf,
    path: PathBuf,
}

impl InMount {
    fn of(path: &Path) -> Option<Self> {
        let path = mount_table::resolve_outside_mounts(path);
        Some(Self { point: mount_table::dfs_mount_of(&path)?, path })
    }

    fn of_working_dir() -> Option<Self> {
        Self::of(&std::env::current_dir().ok()?)
    }

    fn of_home() -> Option<Self> {
        Self::of(&std::env::home_dir()?)
    }

    fn only() -> Result<Option<Self>> {
        let mut points = mount_table::dfs_mounts().unwrap_or_default();
        points.sort();
        points.dedup();

        if let [first, second, ..] = &points[..] {
            return Err(StandInError::SeveralMounts(first.clone(), second.clone()));
        }
        Ok(points.first().and_then(|point| Self::of(point)))
    }

    /// The directories from the mount's top down to the path.
    fn dirs(&self) -> Vec<PathBuf> {
        let up = self.path.ancestors().take_while(|dir| dir.starts_with(&self.point));
        up.map(Path::to_owned).collect::<Vec<_>>().into_iter().rev().collect()
    }

    async fn has_credential(&self) -> bool {
        let dirs = self.dirs();
        let describe =
            move || dirs.iter().filter(|dir| dir.is_dir()).find_map(|dir| Description::of(dir).ok());
        let answer = timeout(DESCRIPTION_TIMEOUT, tokio::task::spawn_blocking(describe)).await;
        matches!(answer, Ok(Ok(Some(Description { has_credential: true, .. }))))
    }

    /// The root is the highest directory on the way for which the mount gives a credential.
    async fn access(&self, env: &Env, timeout_s: Option<u64>) -> Result<PersonalAccess> {
        let limit = timeout_s.map_or(Duration::MAX, Duration::from_secs);
        let mut cause = "the mount does not answer".to_owned();

        for dir in self.dirs() {
            match timeout(limit, PersonalAccess::below(env.clone(), &dir)).await {
                Ok(Ok(access)) => return Ok(access),
                Ok(Err(error)) if error.kind() == ErrorKind::PermissionDenied => cause = error.to_string(),
                Ok(Err(error)) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                    cause = error.to_string();
                    break;
                }
                Ok(Err(_)) | Err(_) => break,
            }
        }

        Err(StandInError::Refused { point: self.point.clone(), cause })
    }
}

fn shown(path: &Path) -> String {
    dfs_telemetry::logging::escape(&path.to_string_lossy())
}
