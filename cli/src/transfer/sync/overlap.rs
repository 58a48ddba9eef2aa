//! Refuses a transfer in which any source overlaps with the destination of any source.

use super::engine::below;
use super::operands::{Operand, Request, as_path};
use super::options::Options;
use crate::error::{About, CliError};
use crate::file_access::{Last, Remote};
use crate::{Result, format};
use dfs_client::transfer::overlap::{self, ClusterOperand, LocalOperand, Symlink};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

pub async fn refuse_in_put(remote: &Remote, request: &Request) -> Result {
    let mut local = Vec::new();
    let mut cluster = Vec::new();
    for source in &request.sources {
        local.push(local_operand(
            &source.path,
            of_source(source, &request.options),
            source,
            &request.options,
        ));
        cluster.push((source.place_in(&request.target.path), of_destination(source)));
    }
    refuse(remote, &local, &cluster).await
}

pub async fn refuse_in_get(remote: &Remote, request: &Request) -> Result {
    let mut local = Vec::new();
    let mut cluster = Vec::new();
    for source in &request.sources {
        let destination = source.place_in(&request.target.path);
        local.push(local_operand(&destination, of_destination(source), source, &request.options));
        cluster.push((source.path.clone(), of_source(source, &request.options)));
    }
    refuse(remote, &local, &cluster).await
}

fn of_source(source: &Operand, options: &Options) -> Symlink {
    if source.is_followed(options) { Symlink::Followed } else { Symlink::Copied }
}

/// The target is followed, and nothing below it.
fn of_destination(source: &Operand) -> Symlink {
    if source.name.is_none() { Symlink::Followed } else { Symlink::Replaced }
}

fn local_operand<'r>(
    path: &[u8],
    symlink: Symlink,
    source: &'r Operand,
    options: &'r Options,
) -> LocalOperand<'r> {
    let top = source.name.as_deref().unwrap_or_default();
    let excludes = move |dir: &Path| options.excludes(&below(top, dir.as_os_str().as_bytes()), true);
    LocalOperand { path: as_path(path).to_owned(), symlink, excludes: Some(Box::new(excludes)) }
}

async fn refuse(remote: &Remote, local: &[LocalOperand<'_>], paths: &[(Vec<u8>, Symlink)]) -> Result {
    let mut cluster = Vec::new();
    for (path, symlink) in paths {
        cluster.push(cluster_operand(remote, path, *symlink).await);
    }

    let found = overlap::find(&remote.fs(), local, &cluster).await.about("comparing source and target")?;
    let Some((in_mount, in_cluster)) = found else { return Ok(()) };
    Err(CliError::Usage(format!(
        "{} overlaps with {}, through a mount of this cluster",
        local[in_mount].path.display(),
        format::name(&paths[in_cluster].0)
    )))
}

/// The transfer itself reports a path that does not resolve.
async fn cluster_operand(remote: &Remote, path: &[u8], symlink: Symlink) -> ClusterOperand {
    let find = async |path: &[u8], last| remote.resolve(path, path, last).await.ok().flatten();
    let mut place = find(path, if symlink == Symlink::Followed { Last::Follow } else { Last::Keep }).await;

    // A target that is no directory is itself the destination.
    if place.is_none()
        && symlink == Symlink::Replaced
        && let Some(target) = as_path(path).parent()
    {
        place = find(target.as_os_str().as_bytes(), Last::Follow).await;
    }

    let referent = if symlink == Symlink::Copied { find(path, Last::Follow).await } else { None };
    ClusterOperand {
        parent: place.as_ref().map(|place| place.parent),
        attr: place.and_then(|place| place.attr),
        referent: referent.and_then(|place| place.attr),
    }
}
