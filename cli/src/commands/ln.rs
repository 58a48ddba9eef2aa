//! `dfs ln`: makes hard and symbolic links.

use crate::context::Context;
use crate::each::Each;
use crate::error::{About, CliError};
use crate::file_access::{Last, Place, Remote, base_name, missing};
use crate::typed_path::normalized;
use crate::{Result, format, json};
use dfs_client::InodeNo;
use dfs_client::transfer::temporary_name;
use dfs_client::v1::{Create, Kind};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

#[derive(clap::Args, Debug)]
pub struct Args {
    #[arg(required = true, value_name = "TARGET")]
    targets: Vec<OsString>,
    /// An existing directory, or the name of a single link
    link: OsString,
    /// Make symbolic links, which store TARGET as it is typed
    #[arg(short, long)]
    symbolic: bool,
    /// Replace an existing file, atomically
    #[arg(short, long)]
    force: bool,
}

pub async fn run(context: &Context, remote: &Remote, args: Args) -> Result {
    let link = args.link.as_bytes();
    let mut each = Each::new();
    let mut linked = 0;
    let is_dir = remote.is_target_dir(args.targets.len(), link).await?;
    for target in args.targets.iter().map(|target| target.as_bytes()) {
        let create = async {
            let place = if is_dir {
                remote.walk_below(link, &base_name(target).unwrap_or_default(), Last::Keep).await?
            } else {
                remote.walk(link, if args.force { Last::Remove } else { Last::Keep }).await?
            };
            create_link(context, remote, &args, target, &place).await
        };
        linked += u64::from(each.record(create.await)?.is_some());
    }

    context.output.summary(&json::Linked { linked }, &format!("linked {linked}"))?;
    each.finish()
}

async fn create_link(
    context: &Context,
    remote: &Remote,
    args: &Args,
    target: &[u8],
    place: &Place,
) -> Result {
    let client = &remote.client;
    let cred = &remote.cred;
    let link = &place.path[..];
    let source = if args.symbolic { None } else { Some(remote.existing(target, Last::Keep).await?.1.ino) };
    let name = match place.attr {
        None if link.ends_with(b"/") => return Err(missing(link)),
        None => place.name.clone(),
        Some(_) if !args.force || place.is_dir() => {
            return Err(CliError::failed(place.shown(), "File exists"));
        }
        Some(old) if Some(old.ino) == source => return Ok(()),
        Some(old) => {
            // A file that is replaced by a link to itself would be lost.
            let target_path = if target.starts_with(b"/") {
                target.to_vec()
            } else {
                [link.strip_suffix(&place.name[..]).unwrap_or_default(), target].concat()
            };

            let is_old = async |path: &[u8]| {
                // The cluster reads an absolute target as it is, whatever this machine has mounted there.
                (path.starts_with(b"/") && remote.number_at(path).await == Some(old.ino))
                    || remote.existing(path, Last::Follow).await.is_ok_and(|(_, attr)| attr.ino == old.ino)
            };
            let points_to_itself = args.symbolic
                && (is_old(&target_path).await
                    || (target_path.starts_with(b"/") && is_old(&normalized(&target_path)).await));
            if points_to_itself {
                return Err(CliError::failed(place.shown(), "the link would replace its own target"));
            }
            temporary_name(&place.name, context.env.random())
        }
    };

    let created = if let Some(ino) = source {
        client.link(cred, InodeNo(ino), place.parent, &name).await.map(drop)
    } else {
        let request = Create {
            parent: place.parent.get(),
            name: name.clone().into(),
            target: target.to_vec().into(),
            kind: Kind::Symlink.into(),
            mode: 0o777,
            exclusive: true,
            ..Create::default()
        };
        client.create(cred, request).await.map(drop)
    };
    created.about(format!("{} to {}", place.shown(), format::name(target)))?;

    if place.attr.is_none() {
        return Ok(());
    }

    match client.rename(cred, place.parent, &name, place.parent, &place.name, false, false).await {
        Ok(()) => Ok(()),
        failed => failed.and(client.unlink(cred, place.parent, &name).await).about(place.shown()),
    }
}
