//! Chooses the mount through which a user without a credential works, and the directory that is the root then.

use crate::error::CliError;
use crate::{Result, format, mount_table};
use dfs_client::personal::PersonalAccess;
use dfs_env::Env;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// A path in a mount of dfs.
pub struct InMount {
    pub point: PathBuf,
    path: PathBuf,
}

impl InMount {
    fn of(path: &Path) -> Option<Self> {
        let path = mount_table::resolve_outside_mounts(path);
        Some(Self { point: mount_table::dfs_mount_of(&path)?, path })
    }

    /// The first absolute path of the command line that is in a mount, or else the working directory.
    pub fn named() -> Option<Self> {
        let arguments = std::env::args_os().skip(1).map(PathBuf::from);
        let mut paths = arguments.filter(|path| path.is_absolute()).chain(std::env::current_dir());
        paths.find_map(|path| Self::of(&path))
    }

    /// For a command that names no mount: the user's home, or the only mount.
    pub fn implied() -> Result<Option<Self>> {
        let mut points = mount_table::dfs_mounts().unwrap_or_default();
        points.sort();
        points.dedup();

        match &points[..] {
            [] => Ok(None),
            [point] => Ok(Self::of(point)),
            [first, second, ..] => {
                let home = std::env::home_dir().and_then(|home| Self::of(&home));
                let advice = format!(
                    "without a credential, give a path in a mount, or change to one, such as {} or {}",
                    shown(first),
                    shown(second)
                );
                home.map(Some).ok_or(CliError::Usage(advice))
            }
        }
    }

    /// The root is the top of the mount, or the highest directory on the way that the user may list.
    pub async fn access(&self, env: &Env) -> Result<PersonalAccess> {
        let mut dirs: Vec<_> = self.path.ancestors().take_while(|dir| dir.starts_with(&self.point)).collect();
        let mut cause = "you may not list it".to_owned();

        while let Some(dir) = dirs.pop() {
            match PersonalAccess::below(env.clone(), dir).await {
                Ok(access) => return Ok(access),
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => break,
                Err(error) => {
                    cause = error.to_string();
                    break;
                }
            }
        }
        Err(CliError::Failed(format!(
            "you have no credential, and {} gives you none: {cause}",
            shown(&self.point)
        )))
    }
}

fn shown(path: &Path) -> String {
    format::name(path.as_os_str().as_bytes())
}
