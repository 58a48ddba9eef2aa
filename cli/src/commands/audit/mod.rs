//! `dfs audit`: selects and prints audit records.

mod pages;
mod verify;

use crate::admin::KeyFile;
use crate::context::Context;
use crate::error::{About, CliError, print_error};
use crate::format::{actor_cells, field};
use crate::output::json_line;
use crate::typed_path::{self, Needs};
use crate::{Result, arguments, format, json};
use dfs_client::audit_events::{Event, Events, Trail};
use dfs_client::v1::{ReadAuditRequest, Timestamp};
use dfs_env::duration;
use dfs_proto::monitor::chain;
use dfs_proto::token::ClusterKey;
use pages::Pages;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

#[derive(clap::Args, Debug)]
pub struct Args {
    /// Only this path of the cluster and everything below it; it need not exist any more. Without --follow,
    /// also the same files under their other names, and their share links
    #[arg(long)]
    path: Option<PathBuf>,
    /// Only the requests of this identity
    #[arg(long, value_name = "NAME")]
    identity: Option<String>,
    /// Only the requests of this user, by name or number
    #[arg(long, value_parser = format::accounts::parse_uid)]
    uid: Option<u32>,
    /// Begin this long ago, such as 1h, or at a time in UTC, such as 2026-11-21 or "2026-11-21 06:00:00"
    #[arg(long, value_name = "TIME", value_parser = since)]
    since: Option<Since>,
    /// Begin with the record of this number
    #[arg(long, value_name = "RECORD", conflicts_with = "since")]
    from: Option<u64>,
    /// Print new records as they are written; no earlier ones without --since or --from
    #[arg(short, long)]
    follow: bool,
    /// Print each step of an upload, as --json and --follow always do
    #[arg(long)]
    raw: bool,
    #[command(flatten)]
    key: KeyFile,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(clap::Subcommand, Debug)]
enum Command {
    /// Check the hash chain of the whole log, and print an anchor to keep outside the cluster
    Verify {
        /// Also check that the log continues the one that had this anchor
        #[arg(long, value_parser = verify::anchor)]
        anchor: Option<verify::Anchor>,
    },
}

#[derive(Clone, Copy, Debug)]
enum Since {
    Ago(Duration),
    At(SystemTime),
}

fn since(text: &str) -> Result<Since, &'static str> {
    let ago = duration::parse_age(text).ok().map(Since::Ago);
    ago.or_else(|| arguments::utc_time(text).map(Since::At))
        .ok_or("expected a duration such as 1h, or a time in UTC such as 2026-11-21")
}

/// The path from the cluster's root, without `.` and `..`.
fn normalized(path: &Path) -> PathBuf {
    OsStr::from_bytes(&typed_path::normalized(path.as_os_str().as_bytes())).into()
}

impl Args {
    fn selects(&self, trail: Option<&Trail>, Event { number, record, .. }: &Event) -> bool {
        let actor = record.actor.as_ref();
        trail.is_none_or(|trail| trail.matches(*number, record))
            && self.identity.as_ref().is_none_or(|name| actor.is_some_and(|actor| actor.identity == *name))
            && (self.uid.is_none() || self.uid == actor.and_then(|actor| actor.uid))
    }
}

pub async fn run(context: &Context, mut args: Args) -> Result {
    let key = args.key.key(context)?;
    if let Some(Command::Verify { anchor }) = args.command {
        return verify::run(context, Pages::new(context, key, ReadAuditRequest::default()), anchor).await;
    }

    let needs_resolving =
        |path: &Path| path.is_relative() || dfs_client::discovery::mount_table::dfs_mount_of(path).is_some();
    if let Some(path) = args.path.as_mut().filter(|path| needs_resolving(path)) {
        let absolute = context
            .with_remote(async |remote| {
                remote.absolute(path.as_os_str().as_bytes(), Needs::FormerEntry).await
            })
            .await?;
        *path = OsStr::from_bytes(&absolute).into();
    }

    args.path = args.path.as_deref().map(normalized);
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let since_ms = match args.since {
        Some(Since::Ago(time)) => context.env.clock.system_ms().saturating_sub(millis(time)),
        Some(Since::At(time)) => time.duration_since(UNIX_EPOCH).map_or(0, millis),
        None if args.follow => u64::MAX,
        None => 0,
    };

    let request =
        ReadAuditRequest { from: args.from, since_ms, follow: args.follow, ..ReadAuditRequest::default() };
    let trail = match &args.path {
        Some(path) => Some(trail_of(context, key.as_ref(), &request, path.as_os_str().as_bytes()).await?),
        None => None,
    };

    let mut events = Events::new(!(args.raw || args.follow || context.output.json));
    let result = read(context, &args, trail.as_ref(), Pages::new(context, key, request), &mut events).await;

    // What was read before a failure is printed too.
    events.end();
    let printed = print(context, &args, trail.as_ref(), &mut events);
    result.and(printed)
}

/// A followed log is a feed of one place, so it does not go after what leaves that.
async fn trail_of(
    context: &Context,
    key: Option<&ClusterKey>,
    request: &ReadAuditRequest,
    path: &[u8],
) -> Result<Trail> {
    let mut trail = Trail::new(path);
    while trail.needs_pass() && !request.follow {
        let request = ReadAuditRequest { path: path.to_vec().into(), ..request.clone() };
        let mut pages = Pages::new(context, key.cloned(), request);
        while let Some((page, _)) = pages.next().await? {
            trail.learn(&page).about("the audit log")?;
        }
        trail.end_pass();
    }
    Ok(trail)
}

async fn read(
    context: &Context,
    args: &Args,
    trail: Option<&Trail>,
    mut pages: Pages<'_>,
    events: &mut Events,
) -> Result {
    let mut was_recording = true;

    while let Some((page, from)) = pages.next().await? {
        let has_stopped_recording = was_recording && !page.recording;
        was_recording = page.recording;
        if has_stopped_recording {
            print_error("warning: the leader writes no audit records (`audit.enabled` in master.toml)");
        }

        let first = page.state.unwrap_or_default().first;
        if let Some(from) = from.filter(|from| *from < first) {
            print_error(&format!("warning: records {from} to {} have expired", first - 1));
        }

        for stored in &page.blocks {
            let block = chain::decode(stored).map_err(CliError::Failed)?;
            let numbered = (block.first..).zip(block.records);
            for (number, record) in numbered.filter(|(number, _)| Some(*number) >= from) {
                events.push(number, block.time_ms, record);
            }
        }
        print(context, args, trail, events)?;
    }

    Ok(())
}

fn print(context: &Context, args: &Args, trail: Option<&Trail>, events: &mut Events) -> Result {
    let mut text = String::new();
    for event in std::iter::from_fn(|| events.pop()).filter(|event| args.selects(trail, event)) {
        let time = Timestamp::from_millis(event.time_ms);
        text += &if context.output.json {
            json_line(&json::AuditRecord::new(event.number, time, &event.record))?
        } else {
            to_text(&event, time)
        };
    }
    context.output.text(&text)
}

fn to_text(event: &Event, time: Timestamp) -> String {
    let Event { number, record, .. } = event;
    let [identity, uid, address] = actor_cells(record.actor.as_ref());
    let time = format::log_time(time);
    let op = field(record.op.as_bytes());
    let path = field(&record.path);
    let repeats = if record.repeats > 0 { record.repeats.to_string() } else { String::new() };
    let records = if event.records > 1 { event.records.to_string() } else { String::new() };

    let optional = [
        ("to", &record.new_path[..]),
        ("detail", record.detail.as_bytes()),
        ("error", record.error.as_bytes()),
        ("repeats", repeats.as_bytes()),
        ("records", records.as_bytes()),
    ];

    let rest: String = optional
        .iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(key, value)| format!(" {key}={}", field(value)))
        .collect();
    format!("{number} {time} {identity} uid={uid} {address} {op} {path}{rest}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_and_times_are_accepted_as_typed() {
        assert_eq!(normalized(Path::new("./a//b/../c/")), Path::new("/a/c"));
        for text in ["1h", " 2 days ago", "2026-11-21", "2026-11-21 06:00", "2026-11-21T06:00:01.5Z"] {
            assert!(since(text).is_ok(), "{text}");
        }
        assert!(since("soon").is_err());
    }
}
