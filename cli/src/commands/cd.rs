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
    /// It applies to all your shells and scripts, unless they set DFS_CWD
    #[arg(default_value = "/")]
    dir: OsString,
}

pub async fn run(context: &Context, remote: &Remote, args: Args) -> Result {
    let typed = args.dir.as_bytes();
    if typed.is_empty() {
        return Err(missing(b"''"));
    }
    let path = normalized(&remote.absolute(typed, Needs::Entry).await?);
    let place =
        remote.resolve(&join(&path, b""), typed, Last::Follow).await?.ok_or_else(|| missing(typed))?;
    remote.client.access(&remote.cred, InodeNo(place.existing()?.ino), SEARCH).await.about(place.shown())?;
    remote.current_dir.set(&path)?;
    context.output.summary(&json::Directory { path: json::Name::new(&path) }, &format::name(&path))
}

pub fn pwd(context: &Context, remote: &Remote) -> Result {
    let path = remote.current_dir.get()?;
    if context.output.json {
        context.output.value(&json::Directory { path: json::Name::new(&path) })
    } else {
        context.output.text(&format!("{}\n", format::name(&path)))
    }
}
