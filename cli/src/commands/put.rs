//! `dfs put`: uploads files and trees.

use crate::context::Context;
use crate::each::{Each, Written};
use crate::error::{About, CliError};
use crate::file_access::{Remote, name_of_copy};
use crate::transfer::Progress;
use crate::transfer::sync::{self, Operand, Request};
use crate::{Result, format, json};
use dfs_client::transfer::{Options, Upload};
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

#[derive(clap::Args, Debug)]
pub struct Args {
    /// Local files or directories; - is standard input
    #[arg(required = true, value_name = "LOCAL")]
    sources: Vec<OsString>,
    /// The target: an existing directory, or the new name of a single source
    #[arg(value_name = "REMOTE")]
    pub target: OsString,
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
    let sources: Vec<PathBuf> = args.sources.iter().map(PathBuf::from).collect();
    let pipe = sources.iter().any(|source| source.as_os_str() == "-");
    if pipe && sources.len() > 1 {
        return Err(CliError::Usage("put: - cannot be mixed with other sources".to_owned()));
    }

    let options =
        Options { recursive: args.recursive, preserve: args.preserve, keep_existing: args.no_clobber };
    if let Some(options) = args.sync.with(options, pipe)? {
        let operand = |source: &PathBuf| {
            let mut operand = Operand::new(source.as_os_str().as_bytes());
            if options.previews_plain_copy {
                operand.name = name_of_copy(source.as_os_str().as_bytes());
            }
            operand
        };
        let sources = sources.iter().map(operand).collect();
        let target = Operand::new(args.target.as_bytes());
        return Box::pin(sync::put(context, Request { sources, target, options })).await;
    }

    let total = if pipe { None } else { Some(sources.iter().map(|source| size_of(source)).sum()) };
    context
        .with_remote(async |remote| {
            let progress = Progress::new(context.output, total).about("catching signals")?;
            let result = put_all(remote, options, &progress, &sources, &args.target.into_vec()).await;
            progress.bar.finish_and_clear();
            let (files, bytes, errors) = progress.counts();
            if matches!(result, Err(CliError::Interrupted | CliError::Usage(_))) {
                return result;
            }

            context.output.summary(
                &json::Copied { files, bytes, ok: result.is_ok() && errors == 0 },
                &format!("put {files} file(s), {}", format::size(bytes)),
            )?;
            result?;
            if errors > 0 { Err(CliError::Reported) } else { Ok(()) }
        })
        .await
}

async fn put_all(
    remote: &Remote,
    options: Options,
    progress: &Progress,
    sources: &[PathBuf],
    target: &[u8],
) -> Result {
    remote.is_target_dir(sources.len(), target).await?;

    let upload = Upload { fs: remote.fs(), umask: remote.umask, options, control: progress.control() };
    if sources[0].as_os_str() == "-" {
        let place = remote.file_place(target).await?;
        return Ok(upload.stream(tokio::io::stdin(), &place.into(), 0o666).await?);
    }

    let mut each = Each::new();
    let mut written = Written::default();
    for source in sources {
        let typed = source.as_os_str().as_bytes();
        progress.bar.set_message(format::name(typed));
        let put = async {
            let place = match name_of_copy(typed) {
                Some(name) => remote.destination(target, &name).await?,
                None => remote.file_place(target).await?,
            };
            if !source.is_dir() && !options.keep_existing {
                written.claim(typed, &place.path)?;
            }
            Ok(upload.path(source, place.into()).await?)
        };
        each.record(put.await)?;
    }

    each.finish()
}

/// The bytes of a file or of everything below a directory, for the progress bar; what cannot be read counts
/// nothing.
fn size_of(path: &Path) -> u64 {
    let mut total = 0;
    // A symlink is followed here, and not below.
    let mut todo = vec![path.canonicalize().unwrap_or_else(|_| path.to_owned())];
    while let Some(path) = todo.pop() {
        let Ok(meta) = std::fs::symlink_metadata(&path) else { continue };
        if meta.is_dir() {
            let Ok(entries) = std::fs::read_dir(&path) else { continue };
            todo.extend(entries.filter_map(|entry| entry.ok().map(|entry| entry.path())));
        } else if meta.is_file() {
            total += meta.len();
        }
    }
    total
}
