//! `dfs cd` and `dfs pwd`.

use crate::context::Context;
use crate::error::About;
use crate::file_access::{Last, Remote, join, missing};
use crate::typed_path::{Needs, normalized};
use crate::{Result, format, json};
use dfs_client::InodeNo;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

const SEARCH: u32 = 1;

#[derive(clap::Args, Debug)]
pub struct Args {
    /// It applies to this shell or script, and to what that starts afterwards. Without it, relative paths
    /// start at / again, or at the shell's directory in a mount
    dir: Option<OsString>,
}

pub async fn run(context: &Context, remote: &Remote, args: Args) -> Result {
    let path = if let Some(typed) = args.dir {
        let path = enterable(remote, typed.as_bytes()).await?;
        remote.current_dir.set(Some(path.clone()))?;
        path
    } else {
        remote.current_dir.set(None)?;
        remote.working_dir().await?
    };
    context.output.summary(&json::Directory { path: json::Name::new(&path) }, &format::name(&path))
}

async fn enterable(remote: &Remote, typed: &[u8]) -> Result<Vec<u8>> {
    if typed.is_empty() {
        return Err(missing(b"''"));
    }

    let path = normalized(&remote.absolute(typed, Needs::Entry).await?);
    let place =
        remote.resolve(&join(&path, b""), typed, Last::Follow).await?.ok_or_else(|| missing(typed))?;
    remote.client.access(&remote.cred, InodeNo(place.existing()?.ino), SEARCH).await.about(place.shown())?;
    Ok(path)
}

pub async fn pwd(context: &Context, remote: &Remote) -> Result {
    let path = remote.working_dir().await?;
    if context.output.json {
        context.output.value(&json::Directory { path: json::Name::new(&path) })
    } else {
        context.output.text(&format!("{}\n", format::name(&path)))
    }
}
