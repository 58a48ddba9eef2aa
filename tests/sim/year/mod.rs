//! A year of nightly jobs and snapshot schedules, on daemons that live files fill to 80 %. The master has its
//! default settings and is never restarted. No write may fail, and the stored bytes and the metadata must
//! level off.
//!
//! The cluster runs three times a day, and the hours between are [skipped](crate::idle). Hourly backups and
//! snapshots are therefore eight hours apart, and keep their data eight times as long.

mod jobs;
mod levels;

use crate::checkers::{i22, i23};
use crate::disk::SimDisk;
use crate::idle::{self, HOUR};
use crate::mishaps::Outcome;
use crate::seeds::Report;
use crate::storage::SimStorage;
use crate::workload::Violation;
use crate::{env, world};
use dfs_client::{Client, ClientConfig, FileSystem};
use dfs_env::Env;
use dfs_master::storage::Storage;
use dfs_master::{Config, state};
use dfs_proto::units::ByteSize;
use dfs_proto::v1::Cred;
use jobs::Jobs;
use levels::Levels;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::sleep;

const ALERTS: &str = "alerts";
const BACKUPS: &str = "automatic backups";
pub const MUST: [&str; 2] = [ALERTS, BACKUPS];

const DAEMONS: u64 = 4;
const CAPACITY: u64 = 64 << 20;
const FULL_PERCENT: u64 = 80;
const ARCHIVE_FILE: usize = 2 << 20;
const TICK: Duration = Duration::from_millis(50);
const SHIFTS_PER_DAY: u32 = 3;
/// More than one scan of the chunks.
const SHIFT: Duration = Duration::from_secs(6);
/// The most shifts until the last garbage has left the snapshots and the backups.
const FINAL_SHIFTS: u32 = 35 * SHIFTS_PER_DAY;

struct Site {
    env: Env,
    master: Arc<SimStorage>,
    disks: Vec<(String, SimDisk)>,
    shifts: u32,
}

pub fn run(seed: u64, days: u32) -> Result<Report, Violation> {
    let mut sim = world::network_builder(seed, TICK).simulation_duration(days * HOUR / 10).build();
    let group = &world::addresses()[..1];
    let master = world::start_master_with(&mut sim, 1, seed, world::SESSION_TTL, group, |config| {
        let storage = std::mem::replace(&mut config.storage, Storage::Disk);
        *config = Config { storage, ..Config::new(1, &config.listen, &config.data, world::key()) };
    });

    let small = |config: &mut dfs_chunkd::Config| {
        config.capacity = Some(ByteSize(CAPACITY));
        config.scrub_bandwidth = Some(ByteSize(64 << 10));
    };
    let machines = (1..=DAEMONS).map(|id| world::start_chunkd_with(&mut sim, id, seed, group, small));
    let disks = machines.map(|machine| (machine.host, machine.disk)).collect();

    let mut site = Site { env: world::client_env(1, seed).0, master: master.storage, disks, shifts: 0 };
    let (sender, mut report) = oneshot::channel();
    sim.client(world::client_name(1), async move {
        let outcome = site.operate(seed, days).await;
        drop(sender.send(outcome.map_err(|error| format!("day {}: {error}", site.shifts / SHIFTS_PER_DAY))));
        Ok(())
    });
    sim.run().map_err(|error| error.to_string())?;
    report.try_recv().expect("the client has ended")
}

impl Site {
    async fn connect(&self) -> Outcome<FileSystem> {
        let client = Client::connect(self.env.clone(), ClientConfig::new(&world::addresses()[..1])).await?;
        Ok(FileSystem::from_client(client, Cred::default()))
    }

    /// All files of the daemons, with record headers and backups.
    fn stored(&self) -> u64 {
        self.disks.iter().map(|(_, disk)| disk.used()).sum()
    }

    /// Returns the size of the files. Each has its own session, so that chunks are small like the daemons.
    async fn fill_archive(&self) -> Outcome<u64> {
        let mut archived = 0;
        while self.stored() * 100 < DAEMONS * CAPACITY * FULL_PERCENT {
            let fs = self.connect().await?;
            fs.write(format!("/archive/{archived}"), vec![1_u8; ARCHIVE_FILE]).await?;
            fs.shutdown().await?;
            archived += ARCHIVE_FILE as u64;
        }
        Ok(archived)
    }

    async fn next_shift(&mut self) {
        self.shifts += 1;
        let begins = 24 * HOUR / SHIFTS_PER_DAY * self.shifts;
        let daemons: Vec<_> = self.disks.iter().map(|(host, _)| host.clone()).collect();
        idle::skip(begins - idle::skipped() - env::now(), &world::masters()[..1], &daemons).await;
        sleep(SHIFT).await;
    }

    async fn operate(&mut self, seed: u64, days: u32) -> Outcome<Report> {
        sleep(SHIFT).await;
        let fs = self.connect().await?;
        let mut jobs = Jobs::set_up(&fs, seed).await?;
        fs.shutdown().await?;
        let archived = self.fill_archive().await?;
        let stored_at_first = self.stored();

        let mut levels = Levels::default();
        for day in 0..days {
            self.pass_day(&mut jobs, day).await?;
            levels.measure(self.master.kv(), self.stored().saturating_sub(stored_at_first), archived)?;
        }

        let mut report = if days as usize > levels::WARM_UP_DAYS { levels.check()? } else { Report::new() };
        let alerts = state::audit::read::alerts(self.master.kv())?.alerts;
        let backups = state::automatic_backups::read(self.master.kv())?;
        report.insert(ALERTS.to_owned(), alerts.iter().map(|alert| alert.id).max().unwrap_or(0));
        report.insert(BACKUPS.to_owned(), backups.newest().map_or(0, |backup| backup.id));
        report.insert("stored bytes of the archive".to_owned(), stored_at_first);
        report.insert("operations".to_owned(), state::audit::read::state(self.master.kv())?.next);

        self.come_to_rest().await?;
        Ok(report)
    }

    async fn pass_day(&mut self, jobs: &mut Jobs, day: u32) -> Outcome<()> {
        let fs = self.connect().await?;
        jobs.run(&fs, day).await?;
        fs.shutdown().await?;

        for _ in 0..SHIFTS_PER_DAY {
            self.next_shift().await;
        }

        // An alert keeps a night's removals for three days, however many alerts follow.
        let entries = i23::trash_below(self.master.kv(), "/")?.len();
        if entries >= 4 * jobs::FILES {
            return Err(format!("the trash has grown to {entries} entries").into());
        }

        // The space must not have come from a trash that is purged early.
        let Some(yesterday) = day.checked_sub(1) else { return Ok(()) };
        let kept = i23::trash_below(self.master.kv(), &format!("/spool/{yesterday}/"))?.len();
        if kept != jobs::FILES {
            return Err(format!("the trash has only {kept} of the night's files").into());
        }
        Ok(())
    }

    async fn come_to_rest(&mut self) -> Outcome<()> {
        if let Some(first) = state::check_invariants(self.master.kv()).first() {
            return Err(format!("I10: {first}").into());
        }

        for _ in 0..FINAL_SHIFTS {
            if i22::check(self.master.kv(), &self.disks).is_ok() {
                break;
            }
            self.next_shift().await;
        }
        i22::check(self.master.kv(), &self.disks)
    }
}
