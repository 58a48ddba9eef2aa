//! The directory that `--path` names as an identity's root.

use crate::Result;
use crate::context::Context;
use crate::error::CliError;
use crate::file_access::Last;
use crate::typed_path::Needs;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

/// Its inode and its absolute path.
pub async fn find_root(context: &Context, path: OsString) -> Result<(u64, Vec<u8>)> {
    let path = path.into_vec();
    // An empty shell variable must not grant the whole cluster.
    if path.is_empty() {
        return Err(CliError::Usage("--path is empty".to_owned()));
    }

    let (path, (place, attr)) = context
        .with_remote(async |remote| {
            Ok((remote.absolute(&path, Needs::Entry).await?, remote.existing(&path, Last::Follow).await?))
        })
        .await?;
    if !place.is_dir() {
        return Err(CliError::failed(place.shown(), "Not a directory"));
    }
    Ok((attr.ino, path))
}
