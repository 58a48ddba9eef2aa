//! What the members do. A tenant causes as much history and garbage as it can. The neighbour saves and
//! removes a few files. Only a tenant's own quota may refuse an operation.

use super::site::{self, ADMIN_SNAPSHOT, MASS_CHANGE_FILES, Member, NEIGHBOUR, VERSIONS};
use crate::checkers::i23::{self, History};
use crate::mishaps::Outcome;
use dfs_client::{File, FileSystem, OpenOptions};
use dfs_master::state::Kv;
use dfs_proto::v1::tree_change::Op;
use dfs_proto::v1::{ErrorCode, Quota, Schedule, SetAttr, SetTrash, TrashKeys};
use dfs_proto::{FsResult, InodeNo};
use futures::future::join_all;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;

/// A tenant takes one step for so many bytes of its quota.
const QUOTA_PER_STEP: u64 = 8 << 10;
const THINK: Duration = Duration::from_millis(100);
/// The trash of `brief` expires while the faults strike.
const NAMES: [&str; 4] = ["a", "b", "c", "brief/d"];
/// Too few for an alert.
const NEIGHBOUR_REMOVALS: usize = 4;

/// What the members have done.
#[derive(Default)]
pub struct Results {
    /// The contents of files, by the admin's paths.
    pub files: BTreeMap<String, Vec<u8>>,
    pub history: History,
    pub operations: u64,
    pub refusals: u64,
}

/// None: it failed with this code.
fn unless<T>(code: ErrorCode, result: FsResult<T>) -> FsResult<Option<T>> {
    match result {
        Err(error) if error.code == code => Ok(None),
        result => result.map(Some),
    }
}

pub struct Program {
    fs: FileSystem,
    member: Member,
    random: SmallRng,
    files: BTreeMap<&'static str, Vec<u8>>,
    /// A file that stays open after its removal.
    orphan: Option<File>,
    results: Results,
}

impl Program {
    pub fn new(fs: FileSystem, member: Member, seed: u64) -> Self {
        let random = SmallRng::seed_from_u64(member.seed(seed));
        Self { fs, member, random, files: BTreeMap::new(), orphan: None, results: Results::default() }
    }

    pub async fn run_neighbour(mut self, tenants_work: impl Fn() -> bool) -> Outcome<Results> {
        while tenants_work() || self.results.history.removed.len() < NEIGHBOUR_REMOVALS {
            if self.results.history.removed.len() < NEIGHBOUR_REMOVALS {
                self.save("draft", 128 << 10).await?;
                self.results.history.removed.insert(self.fs.stat(self.member.path("draft")).await?.ino);
                self.remove("draft").await?;
            }

            self.save("notes", 2000).await?;
            self.results.operations += 1;
            sleep(20 * THINK).await;
        }

        let notes = InodeNo(self.fs.stat(self.member.path("notes")).await?.ino);
        self.results.history.listed.push((notes, VERSIONS as usize));
        self.finish().await
    }

    /// `vanishes`: its machine stops at the end, with a removed file open.
    pub async fn run_tenant(mut self, kv: &dyn Kv, vanishes: bool) -> Outcome<Results> {
        self.fs.mkdir(self.member.path("brief"), 0o755).await?;
        self.change("brief", Op::SetTrash(SetTrash { seconds: Some(3) })).await?;
        self.change("brief", Op::SetSchedule(Schedule { hourly: 1, ..Schedule::default() })).await?;
        if self.fs.cred().is_root() {
            self.change("brief", Op::SetQuota(Quota { bytes: Some(self.member.quota), files: None })).await?;
        }

        let steps = self.member.quota / QUOTA_PER_STEP;
        let mass_change_at = self.random.random_range(0..steps);
        for step in 0..steps {
            if step == mass_change_at {
                self.change_many().await?;
            }

            let name = NAMES[self.random.random_range(0..NAMES.len())];
            if unless(ErrorCode::ErrorQuota, self.step(name).await)?.is_none() {
                self.results.refusals += 1;
                self.orphan = None;
                self.remove(name).await?;
            }
            self.results.operations += 1;
            sleep(THINK).await;
        }

        self.delete_history_of_others(kv).await?;
        if vanishes { self.vanish().await } else { self.finish().await }
    }

    async fn vanish(mut self) -> Outcome<Results> {
        if let Some(name) = self.files.keys().next().copied() {
            self.remove_while_open(name).await?;
        }
        unless(ErrorCode::ErrorQuota, self.fs.sync().await)?;

        // The simulator stops a client's tasks when it returns. Until then, nothing may be closed.
        let results = self.take_results();
        std::mem::forget(self);
        Ok(results)
    }

    async fn finish(mut self) -> Outcome<Results> {
        self.orphan = None;
        unless(ErrorCode::ErrorQuota, self.fs.shutdown().await)?;
        Ok(self.take_results())
    }

    fn take_results(&mut self) -> Results {
        let dir = self.member.dir;
        let files = self.files.iter().map(|(name, data)| (format!("{dir}/{name}"), data.clone())).collect();
        Results { files, ..std::mem::take(&mut self.results) }
    }

    async fn step(&mut self, name: &'static str) -> FsResult<()> {
        let length = self.random.random_range(self.member.quota / 8..self.member.quota * 2 / 5) as usize;
        if !self.files.contains_key(name) {
            return self.save(name, length).await;
        }

        match self.random.random_range(0..16) {
            0 | 1 => self.truncate(name).await,
            2 => self.overwrite(name).await,
            3 => self.clone_part(name).await,
            4 => self.remove_while_open(name).await,
            5 => {
                unless(ErrorCode::ErrorNotFound, self.change("", Op::DeleteSnapshot("own".into())).await)?;
                self.change("", site::snapshot("own")).await
            }
            6 | 7 => self.save(name, length).await,
            8 => self.link(name).await,
            9 => self.write_after_hole(name).await,
            _ => {
                self.remove(name).await?;
                self.save(name, length).await
            }
        }
    }

    async fn change(&self, name: &str, op: Op) -> FsResult<()> {
        self.fs.inode(self.member.path(name)).await?.change_tree(op).await
    }

    async fn save(&mut self, name: &'static str, length: usize) -> FsResult<()> {
        let mut data = vec![0; length];
        self.random.fill_bytes(&mut data);
        self.fs.write(self.member.path(name), &data).await?;
        self.files.insert(name, data);
        Ok(())
    }

    async fn remove(&mut self, name: &str) -> FsResult<()> {
        self.files.remove(name);
        unless(ErrorCode::ErrorNotFound, self.fs.remove(self.member.path(name)).await).map(drop)
    }

    async fn remove_while_open(&mut self, name: &str) -> FsResult<()> {
        self.orphan = Some(self.fs.open(self.member.path(name), OpenOptions::new().read(true)).await?);
        self.remove(name).await
    }

    async fn truncate(&mut self, name: &'static str) -> FsResult<()> {
        let data = self.files.entry(name).or_default();
        data.truncate(self.random.random_range(1..5000));

        let change = SetAttr { size: Some(data.len() as u64), ..SetAttr::default() };
        self.fs.inode(self.member.path(name)).await?.set(change).await.map(drop)
    }

    /// Leaves both ends of the old extent in use.
    async fn overwrite(&mut self, name: &'static str) -> FsResult<()> {
        let data = self.files.entry(name).or_default();
        let margin = data.len() / 10;
        let middle = margin..data.len() - margin;
        self.random.fill_bytes(&mut data[middle.clone()]);

        let file = self.fs.open(self.member.path(name), OpenOptions::new().write(true)).await?;
        let written = file.write_at(margin as u64, &data[middle]).await;
        written.and(file.close().await)
    }

    /// The link stays, and so becomes the file's only name.
    async fn link(&self, name: &str) -> FsResult<()> {
        let dir = self.fs.inode(self.member.path("brief")).await?;
        unless(ErrorCode::ErrorNotFound, dir.unlink(b"link").await)?;
        dir.link(&self.fs.inode(self.member.path(name)).await?, b"link").await.map(drop)
    }

    async fn write_after_hole(&mut self, name: &'static str) -> FsResult<()> {
        let data = self.files.entry(name).or_default();
        let offset = data.len() + 100;
        data.resize(offset, 0);
        data.push(1);

        let file = self.fs.open(self.member.path(name), OpenOptions::new().write(true)).await?;
        let written = file.write_at(offset as u64, &[1]).await;
        written.and(file.close().await)
    }

    async fn clone_part(&mut self, name: &'static str) -> FsResult<()> {
        let length = self.files[name].len();
        let start = self.random.random_range(0..length);
        let end = length.min(start + 20_000);
        self.files.remove("clone");

        let source = self.fs.open(self.member.path(name), OpenOptions::new().read(true)).await?;
        let clone = self.fs.create(self.member.path("clone")).await?;
        let cloned = clone.clone_range(0, &source, start as u64..end as u64).await;

        // While the source lacks replicas, a clone is refused and programs copy instead.
        if unless(ErrorCode::ErrorNotSupported, cloned.and(clone.close().await))?.is_none() {
            self.fs.write(self.member.path("clone"), &self.files[name][start..end]).await?;
        }

        self.files.insert("clone", self.files[name][start..end].to_vec());
        Ok(())
    }

    /// Raises an alert, by removals or by overwrites.
    async fn change_many(&mut self) -> FsResult<()> {
        let removes: bool = self.random.random();
        let change = async |number: usize| {
            let path = self.member.path(&number.to_string());
            self.fs.write(&path, "old").await?;
            if removes { self.fs.remove(&path).await } else { self.fs.write(&path, "new").await }
        };

        let results = join_all((0..MASS_CHANGE_FILES).map(change)).await;
        results.into_iter().try_for_each(|result| unless(ErrorCode::ErrorQuota, result).map(drop))
    }

    async fn delete_history_of_others(&self, kv: &dyn Kv) -> Outcome<()> {
        let keys = i23::trash_below(kv, NEIGHBOUR.dir)?.into_iter().map(|(key, _)| key).collect();
        let _judged_by_the_checker = self.change("", Op::PurgeTrash(TrashKeys { keys })).await;

        match self.change("", Op::DeleteSnapshot(ADMIN_SNAPSHOT.into())).await {
            Err(error) if [ErrorCode::ErrorNotPermitted, ErrorCode::ErrorAccess].contains(&error.code) => {
                Ok(())
            }
            result => Err(format!("deleting the admin's snapshot gave {result:?}").into()),
        }
    }
}
