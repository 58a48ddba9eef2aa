//! `dfs watch`: prints the changes below a directory until it is interrupted.

use crate::context::Context;
use crate::error::{About, CliError, print_error};
use crate::file_access::{Last, Remote};
use crate::format::field;
use crate::output::json_line;
use crate::{Result, format, json};
use dfs_client::{Change, ChangeKind, Watch, WatchPosition};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::pin::pin;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

/// How long a signal waits for the lines that are being written. A stalled reader must not keep the command alive.
const LAST_WRITE_WAIT: Duration = Duration::from_secs(3);

#[derive(clap::Args, Debug)]
pub struct Args {
    /// The directory
    dir: OsString,
    /// Begin after this position, which an earlier watch has printed; 0 for all changes that are still kept
    #[arg(long, value_name = "POSITION", value_parser = position)]
    from: Option<WatchPosition>,
}

fn position(text: &str) -> Result<WatchPosition, &'static str> {
    text.parse().map_err(|_| "expected a position that `dfs watch` has printed")
}

pub async fn run(context: &Context, args: Args) -> Result {
    context.with_remote(async |remote| watch(context, remote, &args).await).await
}

async fn watch(context: &Context, remote: &Remote, args: &Args) -> Result {
    let dir = args.dir.as_bytes();
    let shown = format::name(dir);
    let (_, attr) = remote.existing(dir, Last::Follow).await?;
    let mut watch = remote.fs().watch_found(&attr, dir, args.from).await.about(&shown)?;

    let mut interrupt = signal(SignalKind::interrupt()).about("signals")?;
    let mut terminate = signal(SignalKind::terminate()).about("signals")?;
    let note = |text: String| {
        if !context.output.quiet {
            print_error(&text);
        }
    };
    note(format!("watching {shown} from position {}", watch.position()));

    let signalled = async {
        tokio::select! {
            _ = interrupt.recv() => Err(CliError::Interrupted),
            _ = terminate.recv() => Ok(()),
        }
    };

    let mut unwritten = None;
    let result = print_until(signalled, context, &mut watch, &shown, &mut unwritten).await;

    if !matches!(result, Err(CliError::Pipe)) {
        note(format!("resume with --from {}", unwritten.unwrap_or_else(|| watch.position())));
    }
    result
}

/// `unwritten`: the position before the changes that are on their way to standard output.
async fn print_until(
    signalled: impl Future<Output = Result>,
    context: &Context,
    watch: &mut Watch,
    shown: &str,
    unwritten: &mut Option<WatchPosition>,
) -> Result {
    let output = context.output;
    let mut signalled = pin!(signalled);
    loop {
        let before = watch.position();
        let first = tokio::select! {
            biased;
            result = &mut signalled => return result,
            first = watch.next() => first.about(shown)?,
        };
        *unwritten = Some(before);

        let changes = std::iter::once(first).chain(std::iter::from_fn(|| watch.next_received()));
        let text = changes.map(|change| line(&change, output.json)).collect::<Result<String>>()?;

        let mut write = tokio::task::spawn_blocking(move || output.text(&text));
        let written = tokio::select! {
            written = &mut write => written,
            result = &mut signalled => {
                if matches!(timeout(LAST_WRITE_WAIT, write).await, Ok(Ok(Ok(())))) {
                    *unwritten = None;
                }
                return result;
            }
        };

        written.map_err(|error| CliError::failed("standard output", error))??;
        *unwritten = None;
    }
}

fn line(change: &Change, as_json: bool) -> Result<String> {
    if as_json {
        return json_line(&json::WatchedChange::from(change));
    }

    let path = |path: &[u8]| {
        let slash = if change.is_dir && !path.ends_with(b"/") { "/" } else { "" };
        field(&[path, slash.as_bytes()].concat())
    };
    let rest = match &change.new_path {
        Some(new_path) => format!(" {}", path(new_path)),
        None if change.kind == ChangeKind::Missed => " (changes were missed: list it again)".to_owned(),
        None => String::new(),
    };

    let time = format::log_time(change.time);
    Ok(format!("{} {time} {} {}{rest}\n", change.position, change.kind.name(), path(&change.path)))
}
