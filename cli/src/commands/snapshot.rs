//! `dfs snapshot`: takes, lists, compares, restores, locks, schedules and deletes snapshots of directories.

use super::{snapshot_diff, undo};
use crate::context::Context;
use crate::error::{About, CliError};
use crate::file_access::{Last, Remote, components, join};
use crate::output::table;
use crate::typed_path::Needs;
use crate::{Result, arguments, format, json};
use bytes::Bytes;
use clap::builder::{OsStringValueParser, TypedValueParser};
use dfs_client::InodeNo;
use dfs_client::history::{NewFiles, RestoreOptions, Target};
use dfs_client::v1::tree_change::Op;
use dfs_client::v1::tree_query::Topic;
use dfs_client::v1::{self, Attr, Kind, Period, Schedule, Snapshot, Timestamp, TreeReport};
use dfs_env::duration;
use dfs_proto::limits::NAME_MAX;
use dfs_proto::tree::SNAPSHOTS_DIR;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// The longest lock: a mistyped date could never be undone.
const LOCK_MAX: Duration = Duration::from_secs(100 * 366 * 86_400);
/// How far the cluster time may be behind when a lock gets a date.
const CLOCK_ERROR_MAX: Duration = Duration::from_secs(3600);

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Take a snapshot, which is then readable at DIR/.snapshots/NAME
    Create {
        #[command(flatten)]
        snapshot: Named,
        /// Also lock it; see `dfs snapshot lock`
        #[arg(long, value_name = "TIME", value_parser = future_time)]
        lock_until: Option<LockEnd>,
    },
    /// List the snapshots of a directory, with the space that each holds alone
    Ls { dir: OsString },
    /// Delete a snapshot; its space is freed in the background
    Rm(Named),
    /// List the paths that were added (+), removed (-) or modified (M) between two snapshots
    Diff {
        dir: OsString,
        #[arg(value_name = "A", value_parser = name())]
        old: Bytes,
        /// Default: the directory as it is now
        #[arg(value_name = "B", value_parser = name())]
        new: Option<Bytes>,
        /// List a rename as one line (R), and with --json the changed bytes of each file; needs B
        #[arg(long, requires = "new")]
        renames: bool,
    },
    /// Make a directory, or one path in it, equal to a snapshot, without copying data
    Restore {
        #[command(flatten)]
        snapshot: Named,
        /// Restore only this path, which is relative to DIR
        path: Option<OsString>,
        /// Restore under this new path instead
        #[arg(long, value_name = "PATH")]
        to: Option<OsString>,
        /// Do not remove the files that the snapshot lacks
        #[arg(long)]
        keep_new: bool,
        #[command(flatten)]
        consent: undo::Consent,
    },
    /// Prevent the deletion of a snapshot by any user, including root; a lock can only be extended
    Lock {
        #[command(flatten)]
        snapshot: Named,
        /// A UTC date or time, such as 2030-01-31 or 2030-01-31T12:00:00, or a duration, such as 30d
        #[arg(long, value_name = "TIME", value_parser = future_time)]
        until: LockEnd,
    },
    /// Show or change a directory's schedule; a period that is not given stays as it is
    Schedule(ScheduleArgs),
}

#[derive(clap::Args, Debug)]
pub struct Named {
    dir: OsString,
    #[arg(value_parser = name())]
    name: Bytes,
}

#[derive(clap::Args, Debug)]
pub struct ScheduleArgs {
    dir: OsString,
    /// Take a snapshot every hour and keep the newest N; 0: take none
    #[arg(long, value_name = "N", value_parser = arguments::keep_count())]
    hourly: Option<u32>,
    /// The same every day, at midnight UTC
    #[arg(long, value_name = "N", value_parser = arguments::keep_count())]
    daily: Option<u32>,
    /// The same every Monday
    #[arg(long, value_name = "N", value_parser = arguments::keep_count())]
    weekly: Option<u32>,
    /// Remove the schedule; its snapshots stay
    #[arg(long, conflicts_with_all = ["hourly", "daily", "weekly"])]
    off: bool,
}

impl ScheduleArgs {
    fn is_change(&self) -> bool {
        self.off || self.hourly.or(self.daily).or(self.weekly).is_some()
    }
}

/// When a lock ends.
#[derive(Clone, Copy, Debug)]
pub struct LockEnd {
    time: Timestamp,
    /// The duration, if it was given as one.
    period: Option<Duration>,
    /// It was given with the unit `M`, which means months and is easily taken for minutes.
    has_ambiguous_unit: bool,
}

impl LockEnd {
    /// The correction of a cluster time that is behind would postpone a date by the whole error.
    fn check_clock(&self, cluster_time: Timestamp) -> Result {
        let now = dfs_env::Env::real().clock.system();
        let behind = now.duration_since(cluster_time.to_system()).unwrap_or_default();
        if self.period.is_some() || behind <= CLOCK_ERROR_MAX {
            return Ok(());
        }

        let cause = format!(
            "the cluster time is {} s behind this machine's: synchronise the clocks, or give a duration",
            behind.as_secs()
        );
        Err(CliError::failed("locking until a date", cause))
    }

    /// A duration counts from the cluster's time: this machine's clock may be wrong.
    fn start_at(&mut self, now: Timestamp) {
        if let Some(period) = self.period {
            self.time = Timestamp::from_system(now.to_system() + period);
        }
    }

    /// The unit must be spelt out.
    fn check_unit(self) -> Result {
        if !self.has_ambiguous_unit {
            return Ok(());
        }

        Err(CliError::Usage(format!(
            "M means months, and a lock until {} cannot be shortened: write 'months' or 'min'",
            format::utc_seconds(Some(self.time))
        )))
    }
}

fn name() -> impl TypedValueParser<Value = Bytes> {
    OsStringValueParser::new().try_map(|name| match name.as_bytes() {
        name if matches!(name, b"" | b"." | b"..") || name.len() > NAME_MAX || name.contains(&b'/') => {
            Err(format!("expected 1 to {NAME_MAX} bytes without '/', other than '.' and '..'"))
        }
        name => Ok(Bytes::copy_from_slice(name)),
    })
}

fn future_time(text: &str) -> Result<LockEnd, &'static str> {
    let now = dfs_env::Env::real().clock.system();
    let date = arguments::utc_time(text);
    let period = duration::parse(text).ok().filter(|_| date.is_none());
    match date.or_else(|| now.checked_add(period?)) {
        Some(time) if (now..now + LOCK_MAX).contains(&time) => {
            Ok(LockEnd { time: Timestamp::from_system(time), period, has_ambiguous_unit: text.contains('M') })
        }
        Some(_) => Err("expected a time within the next 100 years"),
        None => Err("expected a date such as 2030-01-31, or a duration such as 30d"),
    }
}

pub async fn run(context: &Context, remote: &Remote, mut command: Command) -> Result {
    let mut lock_note = String::new();
    if let Command::Create { lock_until: Some(end), .. } | Command::Lock { until: end, .. } = &mut command {
        end.check_clock(remote.client.master().now())?;
        end.start_at(remote.client.master().now());
        end.check_unit()?;
        lock_note = format!("; it cannot be deleted until {}", format::utc_seconds(Some(end.time)));
    }

    let (change, Named { dir, name }, outcome) = match command {
        Command::Create { snapshot, lock_until } => {
            let create = v1::CreateSnapshot {
                name: snapshot.name.clone(),
                locked_until: lock_until.map(|end| end.time),
                period: Period::None.into(),
            };
            (Op::CreateSnapshot(create), snapshot, "created")
        }
        Command::Rm(snapshot) => (Op::DeleteSnapshot(snapshot.name.clone()), snapshot, "deleted"),
        Command::Lock { snapshot, until } => (
            Op::LockSnapshot(v1::LockSnapshot { name: snapshot.name.clone(), until: Some(until.time) }),
            snapshot,
            "locked",
        ),
        Command::Ls { dir } => return list(context, remote, dir.as_bytes()).await,
        Command::Diff { dir, old, new, renames } => {
            let dir = dir.as_bytes();
            let new = match new {
                Some(name) => snapshot_root(remote, dir, &name).await?,
                None => remote.existing(dir, Last::Follow).await?.1,
            };
            return snapshot_diff::run(
                context,
                remote,
                dir,
                snapshot_root(remote, dir, &old).await?,
                new,
                renames,
            )
            .await;
        }
        Command::Restore { snapshot, path, to, keep_new, consent } => {
            let new_files = if keep_new { NewFiles::Keep } else { NewFiles::Remove };
            let options = RestoreOptions { new_files, ..consent.into() };
            return restore(context, remote, &snapshot, path, to, options).await;
        }
        Command::Schedule(args) => return schedule(context, remote, args).await,
    };
    remote.change_tree(dir.as_bytes(), change).await?;

    let path = path_of(dir.as_bytes(), &name);
    let value = json::SnapshotName { name: json::Name::new(&name), path: json::Name::new(&path) };
    context.output.summary(&value, &format!("{outcome} {}{lock_note}", format::name(&path)))
}

fn path_of(dir: &[u8], name: &[u8]) -> Vec<u8> {
    join(&join(dir, SNAPSHOTS_DIR), name)
}

async fn query_snapshots(remote: &Remote, dir: &[u8]) -> Result<TreeReport> {
    if remote.existing(dir, Last::Follow).await?.1.kind() != Kind::Dir {
        return Err(CliError::failed(format::name(dir), "Not a directory"));
    }
    remote.query_tree(dir, Topic::Snapshots, &[]).await
}

/// A snapshot's root. It is not resolved by path, because a real `.snapshots` may hide it.
async fn snapshot_root(remote: &Remote, dir: &[u8], name: &[u8]) -> Result<Attr> {
    let found =
        query_snapshots(remote, dir).await?.snapshots.into_iter().find(|snapshot| snapshot.name == name);
    found.and_then(|snapshot| snapshot.attr).ok_or_else(|| {
        CliError::failed(format::name(dir), format!("there is no snapshot '{}'", format::name(name)))
    })
}

async fn list(context: &Context, remote: &Remote, dir: &[u8]) -> Result {
    let mut rows = Vec::new();
    let mut values = Vec::new();
    let ino = InodeNo(remote.existing(dir, Last::Follow).await?.1.ino);
    for Snapshot { name, created, locked_until, period, .. } in query_snapshots(remote, dir).await?.snapshots
    {
        let details = match remote.client.query_tree(&remote.cred, ino, Topic::ExclusiveBytes, &name).await {
            Err(error) if error.code == v1::ErrorCode::ErrorNotFound => continue,
            report => report.about(format::name(dir))?,
        };
        let exclusive = details.exclusive_bytes;
        let postponed = details.snapshots.first().and_then(|snapshot| snapshot.locked_until);

        let lock = match (postponed, locked_until) {
            (Some(_), _) => format!("{} (postponed)", format::local_time(postponed)),
            (None, Some(_)) => format::local_time(locked_until),
            (None, None) => "-".to_owned(),
        };
        rows.push(vec![format::name(&name), format::local_time(created), format::size(exclusive), lock]);
        values.push(json::Snapshot {
            name: json::Name::new(&name),
            path: json::Name::new(&path_of(dir, &name)),
            created: json::Time::new(created),
            locked_until: locked_until.map(json::Time::new),
            lock_postponed_until: postponed.map(json::Time::new),
            scheduled: period != 0,
            exclusive_bytes: exclusive,
        });
    }

    if context.output.json {
        return context.output.value(&values);
    }
    context.output.text(&table(&["NAME", "CREATED", ">EXCLUSIVE", "LOCKED UNTIL"], &rows))
}

async fn restore(
    context: &Context,
    remote: &Remote,
    snapshot: &Named,
    path: Option<OsString>,
    to: Option<OsString>,
    options: RestoreOptions,
) -> Result {
    let dir = snapshot.dir.as_bytes();
    let path = path.as_ref().map_or(&b"."[..], |path| path.as_bytes());
    let names = Vec::from(if path.starts_with(b"/") {
        components(&remote.absolute(path, Needs::Entry).await?)
    } else {
        components(path)
    });

    let names = if path.starts_with(b"/") {
        names.strip_prefix(&Vec::from(components(&remote.absolute(dir, Needs::Entry).await?))[..])
    } else {
        Some(&names[..])
    };

    let Some(names) = names.filter(|names| !path.is_empty() && names.iter().all(|name| name != b"..")) else {
        return Err(CliError::Usage(format!(
            "'{}' is not a path below {}",
            format::name(path),
            format::name(dir)
        )));
    };

    let shows_removed_dir = dfs_proto::monitor::alerts::is_of_removed_directory(&snapshot.name);
    if to.is_none() && shows_removed_dir {
        return Err(CliError::Usage("this snapshot shows a removed directory: restore it with --to".into()));
    }

    let root = snapshot_root(remote, dir, &snapshot.name).await?;
    let mut source = root;
    let mut steps = Vec::new();
    for name in names {
        let found = remote.client.lookup(&remote.cred, InodeNo(source.ino), name).await;
        source = found.about(format!("{} in the snapshot", format::name(path)))?;
        steps.push((Bytes::copy_from_slice(name), source));
    }

    let place = match &to {
        Some(to) => remote.walk(to.as_bytes(), Last::Keep).await?,
        None => remote.walk(dir, Last::Follow).await?,
    };
    if to.is_some() && place.attr.is_some() {
        return Err(CliError::failed(place.shown(), "File exists"));
    }

    let shown = place.shown();
    let history = remote.history();
    let target = Target { dir: place.parent, name: place.name.into(), path: place.path };
    let outcome = if to.is_some() {
        let options = RestoreOptions { is_copy: !shows_removed_dir, ..options };
        history.restore_snapshot(source, target, None, options).await
    } else {
        history.restore_snapshot_path(root, &steps, target, place.attr, options).await
    };
    undo::report(context, undo::about_loss(outcome, &shown)?)
}

async fn schedule(context: &Context, remote: &Remote, args: ScheduleArgs) -> Result {
    let dir = args.dir.as_bytes();
    let old = query_snapshots(remote, dir).await?.schedule.filter(|_| !args.off).unwrap_or_default();
    let hourly = args.hourly.unwrap_or(old.hourly);
    let daily = args.daily.unwrap_or(old.daily);
    let weekly = args.weekly.unwrap_or(old.weekly);
    if args.is_change() {
        remote.change_tree(dir, Op::SetSchedule(Schedule { hourly, daily, weekly, uid: 0 })).await?;
    }

    if context.output.json {
        return context.output.value(&json::Schedule { path: json::Name::new(dir), hourly, daily, weekly });
    }

    context.output.text(&format!(
        "{} keeps {hourly} hourly, {daily} daily and {weekly} weekly snapshots\n",
        format::name(dir)
    ))
}
