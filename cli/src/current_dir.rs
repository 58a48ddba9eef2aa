//! The current directory of `dfs cd`: one file for each user, cluster and identity.

use crate::error::{About, CliError};
use crate::{Result, settings};
use dfs_transport::tls::private_file::PrivateFile;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::{fs, io};

/// Replaces the stored directory, and turns off the translation of mount paths.
pub const CWD_VARIABLE: &str = "DFS_CWD";

#[derive(Clone)]
pub struct CurrentDir {
    /// None: the user has no home directory.
    file: Option<PathBuf>,
}

impl CurrentDir {
    /// Identities can have different roots, so each has its own.
    pub fn of(cluster: &str, identity: &str) -> Self {
        let name = format!("{cluster}-{identity}").replace('/', "_");
        Self { file: settings::user_dir().map(|dir| dir.join("cwd").join(name)) }
    }

    pub fn from_environment() -> Option<Vec<u8>> {
        std::env::var_os(CWD_VARIABLE).filter(|path| !path.is_empty()).map(OsStringExt::into_vec)
    }

    /// An absolute path; the root until it is set.
    pub fn get(&self) -> Result<Vec<u8>> {
        let (path, source) = match (Self::from_environment(), self.file.as_ref().filter(|file| file.exists()))
        {
            (Some(path), _) => (path, CWD_VARIABLE.to_owned()),
            (None, Some(file)) => (fs::read(file).about(file.display())?, file.display().to_string()),
            (None, None) => return Ok(b"/".to_vec()),
        };
        if path.starts_with(b"/") {
            Ok(path)
        } else {
            Err(CliError::Usage(format!("{source}: not an absolute path")))
        }
    }

    /// A command's paths, or this directory if there are none.
    pub fn unless_given(&self, paths: &[OsString]) -> Result<Vec<Vec<u8>>> {
        Ok(if paths.is_empty() {
            vec![self.get()?]
        } else {
            paths.iter().cloned().map(OsStringExt::into_vec).collect()
        })
    }

    pub fn set(&self, path: &[u8]) -> Result {
        if Self::from_environment().is_some() {
            return Err(CliError::Usage(format!(
                "{CWD_VARIABLE} sets the current directory: unset it first"
            )));
        }
        let file = self.file.as_ref().ok_or_else(|| {
            CliError::Failed("cannot store the current directory: HOME is not set".to_owned())
        })?;
        let store = || -> io::Result<()> {
            fs::create_dir_all(file.with_file_name(""))?;
            PrivateFile::replace(file)?.commit(path)
        };
        store().about(file.display())
    }
}
