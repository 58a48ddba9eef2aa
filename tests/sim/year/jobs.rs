//! The year's directories and its nightly jobs. Their live data stops growing after four weeks.

use crate::mishaps::Outcome;
use dfs_client::{FileSystem, OpenOptions};
use dfs_proto::FsResult;
use dfs_proto::v1::tree_change::Op;
use dfs_proto::v1::{Quota, Schedule, SetAttr};
use futures::future::try_join_all;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

/// More than the default of `audit.mass_change_files`.
pub const FILES: usize = 510;
/// One spool file in so many has data.
const DATA_EVERY: usize = 16;
const PARALLEL: usize = 32;
const BLOCK: usize = 4096;
const IMAGE: &str = "/home/image";
const IMAGE_BLOCKS: usize = 64;
/// Untruncated, the logs would exceed the free space.
const LOGS: u32 = 28;
const LOG_BYTES: usize = 1 << 20;

pub struct Jobs {
    random: SmallRng,
    image: Vec<u8>,
}

/// As `cp` does it, without a sync. The end of the session reports any failure.
async fn copy_in(fs: &FileSystem, path: &str, data: &[u8]) -> FsResult<()> {
    let file = fs.create(path).await?;
    if data.is_empty() { Ok(()) } else { file.write_at(0, data).await }
}

async fn truncate(fs: &FileSystem, path: &str, size: u64) -> FsResult<()> {
    fs.inode(path).await?.set(SetAttr { size: Some(size), ..SetAttr::default() }).await.map(drop)
}

async fn rotate_spool(fs: &FileSystem, day: u32) -> FsResult<()> {
    fs.mkdir(format!("/spool/{day}"), 0o755).await?;
    for number in 0..FILES {
        let length = if number.is_multiple_of(DATA_EVERY) { BLOCK } else { 0 };
        copy_in(fs, &format!("/spool/{day}/{number}"), &vec![1; length]).await?;
    }

    let Some(yesterday) = day.checked_sub(1) else { return Ok(()) };
    for number in 0..FILES {
        fs.remove(format!("/spool/{yesterday}/{number}")).await?;
    }
    fs.remove(format!("/spool/{yesterday}")).await
}

/// The trash does not keep what this overwrites, so its alert takes a snapshot.
async fn rebuild_site(fs: &FileSystem, week: usize) -> FsResult<()> {
    let paths: Vec<_> = (0..FILES).map(|number| format!("/site/{number}")).collect();
    let page = [week as u8; 200];
    for batch in paths.chunks(PARALLEL) {
        try_join_all(batch.iter().map(|path| copy_in(fs, path, &page))).await?;
    }
    Ok(())
}

impl Jobs {
    pub async fn set_up(fs: &FileSystem, seed: u64) -> FsResult<Self> {
        for dir in ["/archive", "/home", "/logs", "/site", "/spool"] {
            fs.mkdir(dir, 0o755).await?;
        }

        let settings = [
            ("/", Op::SetSchedule(Schedule { weekly: 1, ..Schedule::default() })),
            ("/logs", Op::SetSchedule(Schedule { daily: 3, ..Schedule::default() })),
            ("/home", Op::SetSchedule(Schedule { hourly: 6, daily: 7, weekly: 4, ..Schedule::default() })),
            ("/home", Op::SetVersions(3)),
            ("/home", Op::SetQuota(Quota { bytes: Some(4 << 20), files: None })),
        ];
        for (dir, op) in settings {
            fs.inode(dir).await?.change_tree(op).await?;
        }

        let image = vec![1; IMAGE_BLOCKS * BLOCK];
        fs.write(IMAGE, &image).await?;
        Ok(Self { random: SmallRng::seed_from_u64(seed), image })
    }

    pub async fn run(&mut self, fs: &FileSystem, day: u32) -> Outcome<()> {
        rotate_spool(fs, day).await?;
        if day.is_multiple_of(7) {
            rebuild_site(fs, day as usize / 7).await?;
        }

        let log = format!("/logs/{}", day % LOGS);
        fs.write(&log, vec![day as u8; LOG_BYTES]).await?;
        truncate(fs, &log, BLOCK as u64).await?;

        fs.write("/home/report.new", vec![day as u8; 8 * BLOCK]).await?;
        fs.rename("/home/report.new", "/home/report").await?;
        self.update_image(fs).await
    }

    async fn update_image(&mut self, fs: &FileSystem) -> Outcome<()> {
        if fs.read(IMAGE).await? != self.image {
            return Err("the image differs from what was written".into());
        }

        let file = fs.open(IMAGE, OpenOptions::new().write(true)).await?;
        for _ in 0..IMAGE_BLOCKS / 4 {
            let offset = self.random.random_range(0..IMAGE_BLOCKS) * BLOCK;
            let block = &mut self.image[offset..offset + BLOCK];
            self.random.fill_bytes(block);
            file.write_at(offset as u64, block).await?;
        }
        Ok(file.close().await?)
    }
}
