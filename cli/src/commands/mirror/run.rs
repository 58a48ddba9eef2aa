//! `dfs mirror run`: one pass, or passes until it is stopped. After a failure it begins with new sessions.

use super::sites::{self, Pair};
use crate::context::Context;
use crate::error::{About, CliError, print_error, reason};
use crate::file_access::{Last, Remote};
use crate::output::json_line;
use crate::transfer::Stop;
use crate::typed_path::Needs;
use crate::{Result, arguments, format, json};
use dfs_client::InodeNo;
use dfs_client::v1::ErrorCode;
use dfs_mirror::{Error, Link, Mirror, Options, PassReport, Refusal, Site};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;
use tokio::time::Instant;

const PERIOD_MAX_S: u64 = 31 * 86_400;
/// The default of `--max-lag` for short intervals.
const LAG_MIN_S: u64 = 15 * 60;
const PAUSE_FIRST: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// The missing files that each pass names.
const NAMED_MAX: usize = 20;

#[derive(clap::Args, Debug)]
pub struct Args {
    #[command(flatten)]
    pair: Pair,
    /// Begin a pass this often, as in 1m, and wait out failures (default: one pass)
    #[arg(long, value_name = "DURATION", value_parser = arguments::seconds::<1, PERIOD_MAX_S>)]
    every: Option<u64>,
    /// Both clusters warn when the copy is older (default: three times --every, at least 15m; else 2d)
    #[arg(long, value_name = "DURATION", value_parser = arguments::seconds::<1, PERIOD_MAX_S>)]
    max_lag: Option<u64>,
    /// Keep the snapshots of the newest N passes (default: as before; at first 10)
    #[arg(long, value_name = "N", value_parser = arguments::keep_count())]
    keep: Option<u32>,
    /// Also keep the first pass of each of N hours (at first 24)
    #[arg(long, value_name = "N", value_parser = arguments::keep_count())]
    keep_hourly: Option<u32>,
    /// Also keep the first pass of each of N days (at first 7)
    #[arg(long, value_name = "N", value_parser = arguments::keep_count())]
    keep_daily: Option<u32>,
    /// Replace the target's files even if they are its own, promoted or newer; a snapshot keeps them
    #[arg(long, conflicts_with = "every")]
    resync: bool,
}

impl Args {
    fn options(&self) -> Options {
        let mut options = Options::default();
        options.source_path = self.pair.source.as_bytes().to_vec().into();
        options.resyncs = self.resync;
        options.lag_max_s = self.max_lag.or(self.every.map(|every| LAG_MIN_S.max(3 * every)));
        options.keep_last = self.keep;
        options.keep_hourly = self.keep_hourly;
        options.keep_daily = self.keep_daily;
        options
    }
}

/// Why an attempt has ended.
enum Failure {
    /// The pass is abandoned, and another one follows at once.
    NeedsFullComparison,
    Transient(String),
    Final(CliError),
    Promoted,
}

impl From<CliError> for Failure {
    fn from(error: CliError) -> Self {
        match error {
            CliError::Failed(line) => Self::Transient(line),
            other => Self::Final(other),
        }
    }
}

struct Runner<'r> {
    context: &'r Context,
    args: &'r Args,
    link: Link,
    source: Option<Remote>,
    target: Option<Remote>,
    has_claimed: bool,
    /// The last pass has not carried the quotas and schedules.
    lacks_settings: bool,
    /// Since the last pass.
    last_error: Option<String>,
}

pub async fn run(context: &Context, args: &Args) -> Result {
    let stop = Stop::catch().about("catching signals")?;
    let link = Link::new(args.pair.bwlimit);
    let mut runner = Runner {
        context,
        args,
        link,
        source: None,
        target: None,
        has_claimed: false,
        lacks_settings: false,
        last_error: None,
    };
    let result = stop.unless_interrupted(runner.run()).await;
    runner.disconnect().await;

    match result {
        Err(CliError::Interrupted) if args.every.is_some() => Ok(()),
        result => result,
    }
}

impl Runner<'_> {
    async fn run(&mut self) -> Result {
        let mut pause = PAUSE_FIRST;
        loop {
            let (error, is_final) = match Box::pin(self.attempt()).await {
                Ok(()) => return Ok(()),
                Err(Failure::Promoted) => return self.end_after_promotion(),
                Err(Failure::NeedsFullComparison) => {
                    self.disconnect().await;
                    continue;
                }
                Err(Failure::Final(error)) => (error, true),
                Err(Failure::Transient(line)) => (CliError::Failed(line), self.args.every.is_none()),
            };
            let Some(line) = error.line().filter(|_| self.has_claimed || !is_final) else {
                return Err(error);
            };

            let is_new = self.last_error.as_deref() != Some(line);
            if is_new && !is_final {
                print_error(&format!("{line}; trying again"));
            }
            if let Err(Failure::Promoted) = self.recover(line, is_new).await {
                return self.end_after_promotion();
            }
            if is_final {
                return Err(error);
            }

            pause =
                self.last_error.replace(line.to_owned()).map_or(PAUSE_FIRST, |_| PAUSE_MAX.min(2 * pause));
            tokio::time::sleep(pause).await;
        }
    }

    fn end_after_promotion(&self) -> Result {
        let error = self.args.pair.failure("the target was promoted, so the mirror has ended");
        if self.args.every.is_none() {
            return Err(error);
        }
        print_error(error.line().unwrap_or_default());
        Ok(())
    }

    async fn disconnect(&mut self) {
        let remotes = [self.target.take(), self.source.take()];
        let leaving = remotes.iter().flatten().map(|remote| remote.client.leave_patiently());
        futures::future::join_all(leaving).await;
    }

    async fn target(&mut self) -> Result<Remote> {
        match &self.target {
            Some(remote) => Ok(remote.clone()),
            None => Ok(self.target.insert(sites::connect_target(self.context).await?).clone()),
        }
    }

    /// Ends the sessions of a failed attempt, and shows its error in the target's status.
    async fn recover(&mut self, line: &str, is_new: bool) -> Result<(), Failure> {
        if is_new || self.source.is_some() {
            self.disconnect().await;
        }

        let pair = &self.args.pair;
        let target = sites::existing_target(&self.target().await?, pair.target.as_bytes()).await?;
        dfs_mirror::record_error(target, pair.source.as_bytes(), line)
            .await
            .map_err(|error| self.classify(&error))
    }

    fn classify(&self, error: &Error) -> Failure {
        let is_final = match error {
            Error::Refused(Refusal::Promoted | Refusal::Promoting) if self.has_claimed => {
                return Failure::Promoted;
            }
            Error::NeedsFullComparison => return Failure::NeedsFullComparison,
            // The other may be this mirror's own earlier session.
            Error::Refused(Refusal::Busy(_)) => !self.has_claimed,
            Error::Source(error) | Error::Target(error) => {
                !self.has_claimed
                    && matches!(error.code, ErrorCode::ErrorNotPermitted | ErrorCode::ErrorNotSupported)
            }
            other => matches!(other, Error::Refused(_)),
        };

        let failure = self.args.pair.failure(error);
        if is_final { Failure::Final(failure) } else { failure.into() }
    }

    async fn attempt(&mut self) -> Result<(), Failure> {
        let pair = &self.args.pair;
        let target = self.target().await?;
        let source = self.source.insert(pair.connect_source(self.context, &target, &self.link).await?);
        let source = pair.find_source(source).await?.ok_or_else(|| Failure::Final(pair.no_source()))?;
        dfs_mirror::check_source(&source).await.map_err(|error| self.classify(&error))?;

        let site = self.target_directory(&target).await?;
        let source_dir = source.dir();
        let target_dir = site.dir();
        let opened =
            Mirror::open(self.context.env.clone(), source, site, &self.link, &self.args.options()).await;
        let mut mirror = opened.map_err(|error| self.classify(&error))?;
        self.has_claimed = true;
        if let Some(kept) = mirror.kept_snapshot() {
            print_error(&format!(
                "the target's present files are kept in its snapshot {kept}; `dfs mirror stranded {}` lists \
                 those that the source never got",
                format::name(pair.target.as_bytes())
            ));
        }

        loop {
            let began = Instant::now();
            let spinner = self.context.output.activity("copying; `dfs mirror status` shows the progress");
            let report = mirror.pass().await.map_err(|error| self.classify(&error))?;
            drop(spinner);
            self.last_error = None;
            self.print(&report, began.elapsed())?;

            if !report.has_settings && !self.lacks_settings {
                print_error(
                    "warning: the pass has not carried quotas and snapshot schedules: a cluster needs an \
                     upgrade, or there are too many",
                );
            }
            self.lacks_settings = !report.has_settings;

            match self.args.every {
                _ if report.is_resumed => {}
                Some(every) => tokio::time::sleep_until(began + Duration::from_secs(every)).await,
                None if report.missing.is_empty() => return Ok(()),
                None => return Err(Failure::Final(CliError::Reported)),
            }

            // The path may lead to another directory by now, whose files would go unprotected.
            if let Some(remote) = &self.source
                && pair.find_source(remote).await?.is_none_or(|found| found.dir() != source_dir)
            {
                return Err(Failure::Final(pair.failure("the source directory was renamed or replaced")));
            }
            if self.target_directory(&target).await?.dir() != target_dir {
                return Err(Failure::Final(pair.failure("the target directory was renamed")));
            }
        }
    }

    /// Finds the target, or creates it.
    async fn target_directory(&self, remote: &Remote) -> Result<Site, Failure> {
        let pair = &self.args.pair;
        let refused = |cause: &str| Failure::Final(pair.failure(cause));
        let place = remote.find(pair.target.as_bytes(), Last::Follow, Needs::Parent).await?;
        let place = place.ok_or_else(|| refused("the target's parent directory does not exist"))?;

        let attr = match place.attr {
            Some(attr) if place.is_dir() => attr,
            Some(_) => return Err(refused("the target is not a directory")),
            None if self.has_claimed => return Err(refused("the target directory was renamed")),
            None => {
                sites::create_target(self.context, &place).await?.map_err(|error| refused(&reason(&error)))?
            }
        };
        Ok(Site::new(remote.client.clone(), InodeNo(attr.ino)))
    }

    fn print(&self, report: &PassReport, took: Duration) -> Result {
        for file in report.missing.iter().take(NAMED_MAX) {
            print_error(&format!("{} lacks {}: {}", report.snapshot, file.path, file.cause));
        }
        if let more @ 1.. = report.missing.len().saturating_sub(NAMED_MAX) {
            print_error(&format!("it lacks {more} more, which `dfs mirror status TARGET_DIR` lists"));
        }

        let output = self.context.output;
        if output.json {
            return output.text(&json_line(&json::MirrorPass::new(report, took))?);
        }
        if output.quiet {
            return Ok(());
        }
        output.text(&format!(
            "{}: {} change(s), {} bytes of data, {} received, {:.1} s\n",
            report.snapshot,
            report.changes,
            format::size(report.data_bytes),
            format::size(report.received_bytes),
            took.as_secs_f64()
        ))
    }
}
