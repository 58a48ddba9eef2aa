//! `dfs get`: downloads files and trees.

use crate::context::Context;
use crate::each::{Each, Written};
use crate::error::{About, CliError};
use crate::file_access::{Last, Remote, name_of_copy};
use crate::transfer::Progress;
use crate::transfer::sync::{self, Operand, Request};
use crate::{Result, format, json};
use dfs_client::transfer::{Download, Options};
use dfs_client::v1::Kind;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

#[derive(clap::Args, Debug)]
pub struct Args {
    /// Remote files or directories; with several paths, the last is the local target
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<OsString>,
    /// Include directories and their contents
    #[arg(short, long)]
    recursive: bool,
    /// Keep modes and modification times
    #[arg(short, long)]
    preserve: bool,
    /// Do not overwrite existing files
    #[arg(short, long)]
    no_clobber: bool,
    #[command(flatten)]
    sync: sync::Flags,
}

pub async fn run(context: &Context, args: Args) -> Result {
    let mut paths: Vec<Vec<u8>> = args.paths.into_iter().map(OsStringExt::into_vec).collect();
    let names_target = paths.len() > 1;
    let target = match paths.len() {
        1 => PathBuf::from("."),
        _ => PathBuf::from(OsString::from_vec(paths.pop().unwrap_or_default())),
    };

    // By its name it would be replaced if it is a file, with what others have written to it or are going to.
    let pipe = target.as_os_str() == "-" || target == Path::new("/dev/stdout");
    if pipe && (paths.len() > 1 || args.recursive) {
        return Err(CliError::Usage("get: only one file can go to standard output".to_owned()));
    }

    let options =
        Options { recursive: args.recursive, preserve: args.preserve, keep_existing: args.no_clobber };
    if let Some(options) = args.sync.with(options, pipe)? {
        if options.delete && !names_target {
            return Err(CliError::Usage("get: with --delete, name the local target".to_owned()));
        }

        let operand = |path: &Vec<u8>| {
            let mut operand = Operand::new(path);
            if options.previews_plain_copy {
                operand.name = name_of_copy(path);
            }
            operand
        };
        let sources = paths.iter().map(operand).collect();
        let target = Operand::new(target.as_os_str().as_bytes());
        return Box::pin(sync::get(context, Request { sources, target, options })).await;
    }

    if paths.len() > 1 && !target.is_dir() {
        return Err(CliError::failed(target.display(), "several sources need an existing directory"));
    }

    context
        .with_remote(async |remote| {
            let progress = Progress::new(context.output, Some(0)).about("catching signals")?;
            let mut each = Each::new();
            let mut written = Written::default();
            for path in &paths {
                each.record(get_path(remote, options, &progress, path, &target, pipe, &mut written).await)?;
            }
            progress.bar.finish_and_clear();

            let (files, bytes, errors) = progress.counts();
            let failed = each.failed || errors > 0;
            if !pipe {
                context.output.summary(
                    &json::Copied { files, bytes, ok: !failed },
                    &format!("got {files} file(s), {}", format::size(bytes)),
                )?;
            }
            if failed { Err(CliError::Reported) } else { Ok(()) }
        })
        .await
}

async fn get_path(
    remote: &Remote,
    options: Options,
    progress: &Progress,
    path: &[u8],
    target: &Path,
    pipe: bool,
    written: &mut Written,
) -> Result {
    let (_, attr) = remote.existing(path, Last::Follow).await?;
    progress.bar.set_message(format::name(path));
    progress.bar.inc_length(attr.size);

    let download = Download { fs: remote.fs(), options, control: progress.control() };
    if pipe {
        return Ok(download.stream(path, &attr, &mut tokio::io::stdout()).await?);
    }

    // "name/" is a directory, and only directories make it.
    let names_missing_dir = target.as_os_str().as_bytes().ends_with(b"/") && !target.is_dir();
    if names_missing_dir && attr.kind() != Kind::Dir {
        return Err(CliError::failed(target.display(), "Not a directory"));
    }

    let local = local_path(path, target);
    if attr.kind() != Kind::Dir && !options.keep_existing {
        written.claim(path, local.as_os_str().as_bytes())?;
    }
    Ok(download.path(path, &attr, &local).await?)
}

/// Where a source is written.
fn local_path(source: &[u8], target: &Path) -> PathBuf {
    match name_of_copy(source) {
        Some(name) if target.is_dir() => target.join(OsStr::from_bytes(&name)),
        _ => target.to_owned(),
    }
}
