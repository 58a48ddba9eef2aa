//! The sessions of this process: one for each choice of settings, opened by the first call that needs it.

use crate::error::{OrRaise, os_error};
use crate::process::{Process, lock};
use dfs_client::discovery::{Choices, Unusable};
use dfs_client::{Client, ClientConfig, ErrorCode, FileSystem, FsError, FsResult};
use dfs_env::Env;
use dfs_proto::FeatureLevel;
use pyo3::prelude::*;
use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use tokio::sync::OnceCell;

/// The read cache and the write buffer, unless the settings change their defaults. A job may have thousands of
/// workers.
const MEMORY: u64 = 64 << 20;

/// Locked only with the GIL.
#[derive(Default)]
pub struct Sessions(Mutex<HashMap<Choices, Arc<OnceCell<FileSystem>>>>);

/// Runs a call in this process's session. Its error names `path`.
pub fn call<T: Send>(
    py: Python<'_>,
    choices: &Choices,
    path: &Path,
    work: impl AsyncFnOnce(&FileSystem) -> FsResult<T> + Send,
) -> PyResult<T> {
    let process = Process::current(py)?;
    let session = Arc::clone(lock(&process.sessions.0).entry(choices.clone()).or_default());
    if !session.initialized() {
        py.import("dfs._lifecycle")?.call_method0("finish_at_exit")?;
    }

    let result =
        process.wait(py, async || work(session.get_or_try_init(|| connect(choices)).await?).await)?;
    result.or_raise(py, path)
}

/// As [`call`], with the process's umask.
pub fn change<T: Send>(
    py: Python<'_>,
    choices: &Choices,
    path: &Path,
    work: impl AsyncFnOnce(&FileSystem) -> FsResult<T> + Send,
) -> PyResult<T> {
    let umask = umask()?;
    call(py, choices, path, async |fs| work(&fs.with_umask(umask)).await)
}

/// umask(2) cannot read it without changing it for the other threads.
pub fn umask() -> io::Result<u32> {
    let status = std::fs::read("/proc/self/status")?;
    let status = String::from_utf8_lossy(&status);
    let digits = status.lines().find_map(|line| line.strip_prefix("Umask:")).unwrap_or_default();
    u32::from_str_radix(digits.trim(), 8).map_err(|_| io::Error::other("/proc/self/status shows no umask"))
}

async fn connect(choices: &Choices) -> FsResult<FileSystem> {
    let (env, settings) = find_cluster(choices).await?;

    let default = ClientConfig::default();
    let small_unless_set = |size, default| if size == default { MEMORY } else { size };
    let config = ClientConfig {
        name: if settings.name.is_empty() { "python".to_owned() } else { settings.name },
        read_cache: small_unless_set(settings.read_cache, default.read_cache),
        write_memory: small_unless_set(settings.write_memory, default.write_memory),
        // A worker may end without notice at any time.
        sync_names: true,
        caches_only_open_files: true,
        ..settings
    };

    let client = Client::connect(env, config).await?;
    let fs = FileSystem::from_client(client, dfs_client::internal::process_cred()).following_symlinks();
    if fs.feature_level() < FeatureLevel::V8 {
        fs.shutdown().await?;
        let why = "the Python package needs feature level 8: run `dfs cluster upgrade`";
        return Err(FsError::new(ErrorCode::ErrorNotSupported, why));
    }
    Ok(fs)
}

async fn find_cluster(choices: &Choices) -> FsResult<(Env, ClientConfig)> {
    let env = Env::real();
    let stand_in = choices.stand_in(&env, &[]).await;
    if let Some(mount) = stand_in.map_err(|error| FsError::new(ErrorCode::ErrorAccess, error.to_string()))? {
        // Paths would begin in a directory that depends on the working directory.
        if mount.is_partial {
            let why = "the mount gives you access to only a part of itself: pass credential=";
            return Err(FsError::new(ErrorCode::ErrorAccess, why));
        }
        return Ok((mount.env, mount.config));
    }

    match choices.load_settings(&env) {
        Ok(settings) => Ok((env, settings)),
        Err(Unusable { is_empty: true, .. }) => Err(FsError::new(
            ErrorCode::ErrorInvalid,
            "no masters: pass masters= or credential=, or set DFS_MASTERS",
        )),
        Err(Unusable { is_closed: true, line, .. }) => Err(FsError::new(ErrorCode::ErrorAccess, line)),
        Err(Unusable { line, .. }) => Err(FsError::new(ErrorCode::ErrorInvalid, line)),
    }
}

/// Spares the leader the wait for their expiry. A later call opens a new session.
#[pyfunction]
pub fn end_sessions(py: Python<'_>) -> PyResult<()> {
    let Some(process) = Process::running() else { return Ok(()) };
    let sessions = std::mem::take(&mut *lock(&process.sessions.0));

    let end = async move || {
        let open = sessions.values().filter_map(|session| session.get());
        futures::future::join_all(open.map(FileSystem::shutdown)).await.into_iter().collect::<FsResult<()>>()
    };
    process.wait(py, end)?.map_err(|error| os_error(py, &error, Path::new("/")))
}
