//! `dfs mkdir`: creates directories.

use crate::context::Context;
use crate::each::Each;
use crate::error::{About, CliError, reason};
use crate::file_access::{Last, Remote, missing};
use crate::typed_path::Needs;
use crate::{Result, json};
use dfs_client::v1::{Create, Kind};
use dfs_proto::error::ErrorCode;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

#[derive(clap::Args, Debug)]
pub struct Args {
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<OsString>,
    /// Create missing parent directories; an existing directory is not an error
    #[arg(short, long)]
    parents: bool,
    /// The mode, octal
    #[arg(short, long, value_name = "MODE", value_parser = parse_mode)]
    mode: Option<u32>,
}

fn parse_mode(text: &str) -> Result<u32, &'static str> {
    match u32::from_str_radix(text, 8) {
        Ok(mode) if mode <= 0o7777 => Ok(mode),
        _ => Err("expected an octal number up to 7777"),
    }
}

pub async fn run(context: &Context, args: Args) -> Result {
    context
        .with_remote(async |remote| {
            let mut each = Each::new();
            let mut created = Vec::new();
            for path in &args.paths {
                let path = path.clone().into_vec();
                each.record(create_path(remote, &path, &args, &mut created).await)?;
            }
            if context.output.json {
                context.output.value(&json::Created { made: created })?;
            }
            each.finish()
        })
        .await
}

async fn create_path(remote: &Remote, path: &[u8], args: &Args, created: &mut Vec<json::Name>) -> Result {
    // "a/b/" names what "a/b" names, and "//" the root.
    let end = path.iter().rposition(|byte| *byte != b'/').map_or(path.len().min(1), |last| last + 1);
    let path = &path[..end];
    let absolute = remote.absolute(path, if args.parents { Needs::Nothing } else { Needs::Parent }).await?;
    if args.parents {
        // The two paths end with the same names.
        let common = path.iter().rev().zip(absolute.iter().rev()).take_while(|(a, b)| a == b).count();
        for at in (path.len() - common + 1..path.len()).filter(|at| path[*at] == b'/' && path[at - 1] != b'/')
        {
            create_directory(
                remote,
                &absolute[..absolute.len() + at - path.len()],
                &path[..at],
                None,
                true,
                created,
            )
            .await?;
        }
    }
    create_directory(remote, &absolute, path, args.mode, args.parents, created).await
}

/// Makes one directory whose parent is there.
async fn create_directory(
    remote: &Remote,
    absolute: &[u8],
    path: &[u8],
    mode: Option<u32>,
    may_exist: bool,
    created: &mut Vec<json::Name>,
) -> Result {
    let place = remote
        .resolve(absolute, path, if may_exist { Last::Follow } else { Last::Keep })
        .await?
        .ok_or_else(|| missing(path))?;
    if let Some(attr) = &place.attr {
        return if may_exist && attr.kind() == Kind::Dir {
            Ok(())
        } else {
            Err(CliError::failed(place.shown(), reason(&ErrorCode::ErrorExists.into())))
        };
    }

    let request = Create {
        parent: place.parent.get(),
        name: place.name.clone().into(),
        kind: Kind::Dir.into(),
        mode: mode.unwrap_or(0o777),
        umask: if mode.is_some() { 0 } else { remote.umask },
        exclusive: true,
        ..Create::default()
    };

    match remote.client.create(&remote.cred, request).await {
        // Another client created it first.
        Err(error) if error.code == ErrorCode::ErrorExists && may_exist => Ok(()),
        result => {
            result.about(place.shown())?;
            created.push(json::Name::new(path));
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_octal() {
        assert_eq!(parse_mode("1777"), Ok(0o1777));
        assert!(parse_mode("8").is_err() && parse_mode("17777").is_err() && parse_mode("rwx").is_err());
    }
}
