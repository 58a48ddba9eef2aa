//! A client never acknowledges what the leader would refuse for lack of permission.
//!
//! Several users make random calls through a client that waits for the leader in each. Another client then
//! repeats them on a twin tree, asynchronously and mostly without pauses. Each call must have the same outcome
//! and show the same attributes, no error may be deferred, and the trees must end equal. No kernel stands in
//! front of these clients, so forbidden calls reach them. The seed chooses their kind of identity.

mod call;
mod draw;

use crate::contention::{LATENCY, ROOT};
use crate::disk::SimDisk;
use crate::env::{self, Clocks};
use crate::mishaps::{Outcome, Site};
use crate::seeds::Report;
use crate::workload::Violation;
use crate::{tenants, world};
use call::{Call, Id, LABEL, TOP, Tree, View};
use dfs_client::v1::tree_change::Op;
use dfs_client::v1::tree_query::Topic;
use dfs_client::v1::{self, IdentityRow, Kind, Role};
use dfs_client::{Client, ClientConfig, ErrorCode, FsResult, InodeNo, OpenFlags};
use dfs_env::Env;
use dfs_transport::tls::MutualTls;
use draw::{Drawer, Step};
use std::collections::BTreeMap;
use tokio::time::{Instant, sleep};

/// Each round has new trees and users.
const ROUNDS: u64 = 6;
const STEPS: usize = 200;
const VERSIONS: u32 = 5;
/// The directory that contains the trees.
const HOME: &str = "home";

/// These count the calls of users other than root, without those on open files.
const CALLS: &str = "calls of users";
const SUCCEEDED: &str = "calls that succeeded";
const ASYNCHRONOUS: &str = "calls that did not wait";
const REFUSED: &str = "calls without permission";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Identity {
    Machine,
    Squashed,
    Confined,
    User,
}

impl Identity {
    fn of(seed: u64) -> Self {
        match seed % 4 {
            0 => Self::Machine,
            1 => Self::Squashed,
            2 => Self::Confined,
            _ => Self::User,
        }
    }

    fn rule(self, home: InodeNo) -> IdentityRow {
        let machine =
            IdentityRow { name: "lab".to_owned(), role: Role::Machine.into(), ..IdentityRow::default() };
        let confined = IdentityRow { root: home.get(), path: format!("/{HOME}").into(), ..machine.clone() };
        match self {
            Self::Machine => machine,
            Self::Squashed => IdentityRow { root_squash: true, ..machine },
            Self::Confined => confined,
            Self::User => {
                IdentityRow { role: Role::User.into(), user: Some(draw::identity_user()), ..confined }
            }
        }
    }

    /// To a user identity, an inode below a directory that it may not search is missing.
    fn is_hidden(self, code: ErrorCode) -> bool {
        self == Self::User && code == ErrorCode::ErrorStale
    }
}

/// A step, and what the leader made of it.
struct Verdict {
    step: Step,
    outcome: Result<(), ErrorCode>,
    views: Vec<(Id, View)>,
}

/// All that a client sees of an inode.
#[derive(Debug, PartialEq, Eq)]
struct Stored {
    view: View,
    label: Vec<u8>,
    data: Vec<u8>,
    versions: usize,
}

struct Clients {
    identity: Identity,
    /// Root on another machine.
    admin: Client,
    synchronous: Client,
    asynchronous: Client,
}

const fn has_versions(round: u64) -> bool {
    round.is_multiple_of(3)
}

async fn connect(env: &Env, sync_names: bool) -> FsResult<Client> {
    Client::connect(env.clone(), ClientConfig { sync_names, ..ClientConfig::new(&world::addresses()[..1]) })
        .await
}

async fn mkdir(client: &Client, parent: InodeNo, name: String, mode: u32) -> FsResult<InodeNo> {
    let create = v1::Create {
        parent: parent.get(),
        name: name.into(),
        kind: Kind::Dir.into(),
        mode,
        ..v1::Create::default()
    };
    Ok(InodeNo(client.create(ROOT, create).await?.attr.ino))
}

/// Everything in a tree, by path.
async fn read_tree(client: &Client, top: InodeNo) -> FsResult<BTreeMap<String, Stored>> {
    let mut found = BTreeMap::new();
    let mut unread = vec![(String::new(), top)];
    while let Some((path, ino)) = unread.pop() {
        let view = View::of(client, ino).await?;
        let mut stored = Stored { view, label: Vec::new(), data: Vec::new(), versions: 0 };
        if stored.view.kind != Kind::Symlink {
            stored.label = call::xattr(client, ino, LABEL).await?;
        }

        if stored.view.kind == Kind::Dir {
            for entry in client.read_dir(ROOT, ino, 0, u32::MAX, true).await?.entries {
                unread.push((format!("{path}/{}", entry.name.escape_ascii()), InodeNo(entry.ino)));
            }
        } else if stored.view.kind == Kind::File {
            let file = client.open(ROOT, ino, OpenFlags { read: true, ..OpenFlags::default() }).await?;
            stored.data = client.read(&file, 0, 1 << 20).await?.to_vec();
            client.release(file).await?;
            stored.versions = client.query_tree(ROOT, ino, Topic::Snapshots, &[]).await?.snapshots.len();
        }
        found.insert(path, stored);
    }
    Ok(found)
}

async fn compare_trees(env: &Env, expected: InodeNo, actual: InodeNo) -> Outcome<()> {
    let fresh = connect(env, true).await?;
    let (expected, actual) = tokio::try_join!(read_tree(&fresh, expected), read_tree(&fresh, actual))?;
    if let Some(path) =
        expected.keys().chain(actual.keys()).find(|path| expected.get(*path) != actual.get(*path))
    {
        return Err(format!("{path} ends as {:?}, not as {:?}", actual.get(path), expected.get(path)).into());
    }
    Ok(fresh.shutdown().await?)
}

impl Clients {
    async fn connect(env: &Env, admin: Client, home: InodeNo, seed: u64) -> Outcome<Self> {
        let identity = Identity::of(seed);
        let credential = tenants::create_identity(env, &admin, identity.rule(home)).await?;
        let plain = env::env(&SimDisk::default(), &Clocks::new(seed), seed);
        let secure = MutualTls::new(&plain, credential, None)?.into_env(plain);

        let synchronous = connect(&secure, true).await?;
        let asynchronous = connect(&secure, false).await?;
        Ok(Self { identity, admin, synchronous, asynchronous })
    }

    async fn new_tree(&self, home: InodeNo, name: String, round: u64) -> FsResult<InodeNo> {
        let top =
            mkdir(&self.admin, home, name, if round.is_multiple_of(2) { 0o777 } else { 0o1777 }).await?;
        if has_versions(round) {
            self.admin.change_tree(ROOT, top, Op::SetVersions(VERSIONS)).await?;
        }
        Ok(top)
    }

    async fn take(&self, client: &Client, tree: &mut Tree, step: &Step) -> FsResult<()> {
        let Some(path) = &step.elsewhere else {
            return tree.call(client, &step.cred, step.id, &step.call).await;
        };

        let mut ino = tree.inodes[&TOP];
        for name in path {
            ino = InodeNo(self.admin.lookup(ROOT, ino, name.as_bytes()).await?.ino);
        }
        tree.call(&self.admin, &step.cred, step.id, &step.call).await
    }

    /// Draws the steps, and has the leader judge each.
    async fn judge(&self, top: InodeNo, seed: u64) -> FsResult<Vec<Verdict>> {
        let mut tree = Tree::new(top, true);
        let mut drawer = Drawer::new(seed, View::of(&self.admin, top).await?);
        let mut verdicts = Vec::new();
        for id in 1..=STEPS {
            let step = drawer.step(id);
            let outcome = self.take(&self.synchronous, &mut tree, &step).await.map_err(|error| error.code);
            let touched = if outcome.is_ok() { drawer.apply(&step) } else { Vec::new() };

            let mut views = Vec::new();
            for inode in touched {
                let view = View::of(&self.admin, tree.inodes[&inode]).await?;
                drawer.learn(inode, view.clone());
                views.push((inode, view));
            }
            verdicts.push(Verdict { step, outcome, views });
        }

        tree.finish(&self.synchronous).await?;
        assert_eq!(self.synchronous.async_op_count(), 0);
        Ok(verdicts)
    }

    /// Repeats a step through the asynchronous client. Returns whether it waited.
    async fn repeat(&self, tree: &mut Tree, Verdict { step, outcome, views }: &Verdict) -> Outcome<bool> {
        let client = &self.asynchronous;
        if !step.pause.is_zero() {
            sleep(step.pause).await;
        }
        if let Some((dir, name)) = step.lookup {
            // A cached answer does not depend on the caller.
            let _fills_the_cache = client.lookup(&step.cred, tree.inodes[&dir], name.as_bytes()).await;
        }

        let began = Instant::now();
        let actual = self.take(client, tree, step).await;
        let has_waited = !began.elapsed().is_zero();
        tracing::info!(?step, ?actual, has_waited, "repeated");
        if actual.clone().map_err(|error| error.code) != *outcome {
            return Err(format!("the client answered {actual:?}, and the leader {outcome:?}").into());
        }

        for (inode, expected) in views {
            let ino = tree.inodes[inode];
            if !step.is_inspected && !View::is_cached(client, ino) {
                continue;
            }
            match View::of(client, ino).await {
                Ok(view) if view == *expected => {}
                Err(error) if self.identity.is_hidden(error.code) => {}
                shown => {
                    return Err(format!("the client shows {inode} as {shown:?}, not as {expected:?}").into());
                }
            }
        }
        Ok(has_waited)
    }

    async fn round(&self, env: &Env, home: InodeNo, round: u64, report: &mut Report) -> Outcome<()> {
        let judged = self.new_tree(home, format!("{round}-judged"), round).await?;
        let twin = self.new_tree(home, format!("{round}-twin"), round).await?;
        let verdicts = self.judge(judged, round).await?;

        // A program finds a directory by its name, which ends the admin's write lease on the parent.
        let is_confined = matches!(self.identity, Identity::Confined | Identity::User);
        let parent = if is_confined { InodeNo::ROOT } else { home };
        self.asynchronous.lookup(ROOT, parent, format!("{round}-twin").as_bytes()).await?;

        let mut tree = Tree::new(twin, false);
        let mut count =
            |what: &str, happened: bool| *report.entry(what.to_owned()).or_default() += u64::from(happened);

        for verdict in verdicts {
            let Verdict { step, outcome, .. } = &verdict;
            // If a file loses a name before its close, only what is committed by then becomes a version.
            if has_versions(round) && outcome.is_ok() {
                for inode in &step.unclosed {
                    self.asynchronous.fsync(tree.inodes[inode]).await?;
                }
            }

            let has_waited =
                self.repeat(&mut tree, &verdict).await.map_err(|why| format!("{step:?}: {why}"))?;
            count("operations", true);

            let is_checked =
                !matches!(step.call, Call::Write { .. } | Call::Truncate { .. } | Call::Close { .. });
            if is_checked && !step.cred.is_root() {
                let is_refusal = |code| {
                    matches!(code, ErrorCode::ErrorAccess | ErrorCode::ErrorNotPermitted)
                        || self.identity.is_hidden(code)
                };
                count(CALLS, true);
                count(SUCCEEDED, outcome.is_ok());
                count(ASYNCHRONOUS, outcome.is_ok() && !has_waited);
                count(REFUSED, outcome.is_err_and(is_refusal));
            }
        }

        tree.finish(&self.asynchronous)
            .await
            .map_err(|error| format!("the leader refused it later: {error}"))?;
        compare_trees(env, judged, twin).await
    }
}

pub fn run(seed: u64) -> Result<Report, Violation> {
    let mut site = Site::start(tenants::authenticated(seed))?;
    site.sim.set_max_message_latency(LATENCY);
    let report = site.run(async move |env| {
        let admin = connect(&env, true).await?;
        let home = mkdir(&admin, InodeNo::ROOT, HOME.to_owned(), 0o755).await?;
        let clients = Clients::connect(&env, admin, home, seed).await?;

        let mut report = Report::new();
        for round in seed * ROUNDS..(seed + 1) * ROUNDS {
            let outcome = clients.round(&env, home, round, &mut report).await;
            outcome.map_err(|why| format!("permissions: {:?}, round {round}: {why}", clients.identity))?;
        }
        Ok(report)
    })?;

    if report[ASYNCHRONOUS] * 5 < report[SUCCEEDED] || report[REFUSED] * 20 < report[CALLS] {
        return Err(format!("too few calls were asynchronous or refused: {report:?}"));
    }
    Ok(report)
}
