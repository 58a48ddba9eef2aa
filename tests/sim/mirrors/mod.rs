//! Mirrors under all faults (I24), between two directories of one cluster. A program keeps changing the
//! source. Passes and promotions are cancelled at random points and resumed with new sessions, and the admin
//! deletes snapshots that they need. After each promotion both sides change, and then swap their roles.

mod auditor;
mod cut;
mod editor;

use crate::checkers::Watch;
use crate::checkers::i24::{ROOT, Tree};
use crate::faults::Plan;
use crate::mishaps::Outcome;
use crate::seeds::Report;
use crate::workload::Violation;
use crate::{strikes, world};
use auditor::Auditor;
use cut::Cut;
use dfs_client::{Client, ClientConfig};
use dfs_env::Env;
use dfs_mirror::{Choice, Error, Link, Mirror, Options, Refusal, Site, source_config, target_config};
use dfs_proto::v1::mirror_row::State;
use dfs_proto::v1::{Create, Kind, MirrorRow};
use dfs_proto::{FsResult, InodeNo};
use editor::Editor;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::convert::identity;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const TICK: Duration = Duration::from_millis(5);
const EDITS: u32 = 25;
const ATTEMPTS_MAX: u32 = 30;

const VERIFIED: &str = "a mirror's snapshot was verified";
const DIFFERENCES: &str = "a diff agreed with a walk";
const RESUMED: &str = "a pass was resumed";
const RESUMED_AT_CURSOR: &str = "a pass was resumed at a cursor";
const BASE_DELETED: &str = "the admin deleted the base";
const CURRENT_DELETED: &str = "the admin deleted the snapshot of an unfinished pass";
const ROLLED_BACK: &str = "a promotion undid a part of a pass";
const PROMOTION_RESUMED: &str = "a promotion was resumed";
const MIRRORED_BACK: &str = "a mirror back had a base";

pub fn must() -> impl Iterator<Item = &'static str> {
    editor::must().chain([
        VERIFIED,
        DIFFERENCES,
        RESUMED,
        RESUMED_AT_CURSOR,
        BASE_DELETED,
        CURRENT_DELETED,
        ROLLED_BACK,
        PROMOTION_RESUMED,
        MIRRORED_BACK,
        world::COMPACTED,
    ])
}

/// Each seed has a process of its own.
static COUNTS: Mutex<Report> = Mutex::new(Report::new());

fn count(what: &str, times: u64) {
    *COUNTS.lock().entry(what.to_owned()).or_default() += times;
}

pub fn run(seed: u64) -> Result<Report, Violation> {
    let mut sim = world::network_with_tick(seed, TICK);
    let mut cluster = world::start_cluster(&mut sim, seed, world::SESSION_TTL);
    let masters = cluster.storages();
    let disks: Vec<_> = cluster.disks().collect();
    let (env, clocks) = world::client_env(1, seed);
    let name = world::client_name(1);
    sim.client(name.clone(), async move {
        Box::pin(play(env, seed)).await?;
        Ok(world::healed(&masters, &disks).await?)
    });

    cluster.clients.push((name.clone(), clocks));
    let mut plan = Plan::new(seed, &world::masters(), &cluster.chunkds(), &[name]);
    let mut watch = Watch::new(cluster.storages(), cluster.disks());
    strikes::drive(&mut sim, &mut plan, &cluster, &mut watch, seed)?;
    watch.at_end(&BTreeMap::new())?;

    count(world::COMPACTED, watch.compacted());
    let mut report = world::report(0, &plan, &sim.elapsed());
    report.append(&mut COUNTS.lock());
    Ok(report)
}

async fn connect(env: &Env, adjust: fn(ClientConfig) -> ClientConfig) -> FsResult<Client> {
    let config = ClientConfig {
        connect_timeout: Duration::from_secs(60),
        noatime: true,
        ..ClientConfig::new(world::addresses())
    };
    Client::connect(env.clone(), adjust(config)).await
}

/// One site's mirrored directory, and another beside it.
#[derive(Clone, Copy)]
struct Directories {
    tree: InodeNo,
    outside: InodeNo,
}

impl Directories {
    async fn create(client: &Client, site: &str) -> FsResult<Self> {
        let create = async |name: String| {
            let parent = InodeNo::ROOT.get();
            let dir = Create { parent, name: name.into(), kind: Kind::Dir.into(), ..Create::default() };
            client.create(&ROOT, dir).await.map(|entry| InodeNo(entry.attr.ino))
        };
        Ok(Self { tree: create(site.to_owned()).await?, outside: create(format!("{site}-outside")).await? })
    }
}

async fn play(env: Env, seed: u64) -> Outcome<()> {
    let mut random = SmallRng::seed_from_u64(seed);
    let writer = connect(&env, identity).await?;
    let admin = connect(&env, identity).await?;
    let mut source = Directories::create(&writer, "east").await?;
    let mut target = Directories::create(&writer, "west").await?;
    writer.sync().await?;

    let mut troubles = vec![Trouble::LargeFile, Trouble::BaseDeleted, Trouble::CurrentDeleted];
    troubles.shuffle(&mut random);
    while let Some(trouble) = troubles.pop() {
        let mut pair = Pair {
            env: env.clone(),
            admin: admin.clone(),
            source: source.tree,
            target: target.tree,
            own_files: Tree::read(&admin, target.tree).await?,
            editor: Editor::new(writer.clone(), source, random.random()).await?,
            auditor: Auditor::new(admin.clone(), source.tree, target.tree).await?,
            random: SmallRng::seed_from_u64(random.random()),
        };

        pair.editor.edit(EDITS).await?;
        pair.complete_pass().await?;

        pair.editor.edit(EDITS).await?;
        pair.begin_troubled_pass(trouble).await?;
        pair.complete_pass().await?;

        if !troubles.is_empty() {
            pair.fail_over().await?;
            std::mem::swap(&mut source, &mut target);
        }
    }

    writer.shutdown().await?;
    Ok(admin.shutdown().await?)
}

/// Each seed has each of these in one pass.
#[derive(Clone, Copy, PartialEq)]
enum Trouble {
    /// The pass takes several pages, and is cancelled after a checkpoint.
    LargeFile,
    BaseDeleted,
    CurrentDeleted,
}

/// A mirror in one direction.
struct Pair {
    env: Env,
    admin: Client,
    source: InodeNo,
    target: InodeNo,
    own_files: Tree,
    editor: Editor,
    auditor: Auditor,
    random: SmallRng,
}

impl Pair {
    async fn row(&self) -> FsResult<MirrorRow> {
        Ok(Site::new(self.admin.clone(), self.target).row().await?.unwrap_or_default())
    }

    /// Later attempts tend to get longer.
    fn lifetime(&mut self, attempt: u32) -> Duration {
        Duration::from_millis(self.random.random_range(100..900)) * attempt
    }

    async fn begin_troubled_pass(&mut self, trouble: Trouble) -> Outcome<()> {
        let delay = self.lifetime(1) / 2;
        if trouble == Trouble::LargeFile {
            self.editor.add_large_file().await?;
            return self.try_pass(Cut::Checkpoint(delay / 2), None).await.map(drop);
        }
        self.try_pass(Cut::Snapshot(delay), None).await?;

        let row = self.row().await?;
        let doomed = if trouble == Trouble::BaseDeleted {
            row.base.map(|pass| (pass.source_snapshot, BASE_DELETED))
        } else {
            row.progress.and_then(|progress| Some((progress.pass?.source_snapshot, CURRENT_DELETED)))
        };
        let lifetime = self.lifetime(1);
        self.try_pass(Cut::Start(lifetime), doomed).await.map(drop)
    }

    async fn complete_pass(&mut self) -> Outcome<()> {
        for attempt in 1..ATTEMPTS_MAX {
            let row = self.row().await?;
            let has_no_pass = row.last.as_ref().is_none_or(|last| last.source_snapshot.is_empty());
            let is_reversing = row.reverses.is_some() && has_no_pass && row.base.is_some();
            count(MIRRORED_BACK, is_reversing.into());

            if let Some(progress) = row.progress {
                count(if progress.cursor.is_empty() { RESUMED } else { RESUMED_AT_CURSOR }, 1);
            }

            let lifetime = self.lifetime(2 * attempt);
            if self.try_pass(Cut::Start(lifetime), None).await? {
                return Ok(());
            }
        }
        Err("a pass does not end".into())
    }

    /// Returns whether it has ended. `doomed`: a snapshot to delete meanwhile, and what that counts as.
    async fn try_pass(&mut self, cut: Cut, doomed: Option<(String, &str)>) -> Outcome<bool> {
        let deletion_at = Duration::from_millis(self.random.random_range(0..300));
        let (reader, writer) =
            futures::try_join!(connect(&self.env, source_config), connect(&self.env, target_config))?;
        let source = Site::new(reader.clone(), self.source);
        let target = Site::new(writer.clone(), self.target);

        let pass = Box::pin(async {
            let mut options = Options::default();
            options.keep_last = Some(1);
            options.keep_hourly = Some(0);
            options.keep_daily = Some(0);
            Mirror::open(self.env.clone(), source, target, &Link::new(None), &options).await?.pass().await
        });
        let deletion = async {
            if let Some((name, what)) = &doomed {
                sleep(deletion_at).await;
                count(what, self.auditor.delete_original(name).await.into());
            }
        };
        let mirror = async {
            let result = cut.run(pass, &Site::new(self.admin.clone(), self.target)).await;
            futures::join!(reader.leave(), writer.leave());
            result
        };
        let (result, edited, ()) = futures::join!(mirror, Box::pin(self.editor.edit(3)), deletion);
        edited?;

        self.auditor.check_snapshots(&self.own_files).await?;
        match result {
            Some(Ok(_)) => Ok(true),
            // A fault may have kept the last session from ending.
            None | Some(Err(Error::Refused(Refusal::Busy(_)))) => Ok(false),
            Some(Err(Error::Source(_))) if doomed.is_some() => Ok(false),
            Some(Err(error)) => Err(format!("a pass has failed: {error}").into()),
        }
    }

    /// Promotes the target, mostly in the middle of a pass.
    async fn fail_over(&mut self) -> Outcome<()> {
        self.editor.edit(EDITS).await?;
        let delay = self.lifetime(1);
        self.try_pass(Cut::Snapshot(delay), None).await?;
        self.editor.delete_snapshots().await?;
        let last = self.row().await?.last.ok_or("the row has no pass")?;

        for attempt in 1..ATTEMPTS_MAX {
            let client = connect(&self.env, target_config).await?;
            let lifetime = self.lifetime(attempt);
            let target = Site::new(client.clone(), self.target);
            let promotion = Box::pin(dfs_mirror::promote(&self.env, target, Choice::Last));
            let result = timeout(lifetime, promotion).await;
            client.leave().await;

            // The last request of a cancelled attempt can arrive late.
            let row = self.row().await?;
            if row.state() == State::Promoted {
                let chosen = row.last.unwrap_or_default();
                count(ROLLED_BACK, (chosen.twin != last.twin).into());
                let original = self.auditor.original(&chosen.snapshot)?;
                return Tree::read(&self.admin, self.target)
                    .await?
                    .check_equals(original, "the promoted tree");
            }
            if let Ok(result) = result {
                return Err(format!("a promotion has ended without effect: {result:?}").into());
            }
            count(PROMOTION_RESUMED, (row.state() == State::Promoting).into());
        }
        Err("a promotion does not end".into())
    }
}
