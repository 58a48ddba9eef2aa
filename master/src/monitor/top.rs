//! Activity by client, user and directory, for `dfs top`. Nothing is counted while it does not run.

use super::Monitor;
use super::slots::{CallerId, Slots};
use crate::chunks::nodes::millis;
use crate::namespace::confinement::AccessRule;
use crate::state::audit::paths;
use crate::state::audit::viewer::{Viewer, path_of};
use bytes::Bytes;
use dfs_proto::monitor::UNKNOWN_NAME;
use dfs_proto::v1::{Activity, Cred, IdentityRow, Role, TopReply, TopRow, WaitCause, WaitRow};
use dfs_proto::{InodeNo, SessionId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::sleep;

/// How long clients go on reporting after a measurement, and how long they take to begin.
const LINGER: Duration = Duration::from_secs(5);
const WARM_UP: Duration = Duration::from_millis(600);
/// The measurements at a time: of admins, of all others, and of one of those.
const ADMINS_MAX: usize = 16;
const OTHERS_MAX: usize = 64;
const ONE_OTHER_MAX: usize = 4;
/// The kinds of work that one measurement tells apart. As many further ones lose their inode, and the rest
/// their user too.
const KEYS_MAX: usize = 32_768;
const FURTHER_USERS: u32 = u32::MAX;
const ROWS_MAX: usize = 50;

/// Who has worked on what.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Work {
    pub identity: u64,
    pub session: u64,
    pub uid: u32,
    /// 0: none.
    pub ino: u64,
}

/// Whose work a caller sees.
#[derive(Clone)]
pub enum Audience {
    Admin,
    /// That of its own sessions.
    Machine {
        identity: u64,
        root: InodeNo,
    },
    /// That of its user below its root, from any machine.
    User {
        identity: u64,
        root: InodeNo,
        cred: Cred,
    },
}

impl Audience {
    pub fn of(caller: &IdentityRow, squashed_network: bool) -> Self {
        let rule = AccessRule::new(caller, squashed_network);
        let identity = rule.identity;
        let root = rule.root();

        match (caller.role(), rule.user()) {
            (Role::Admin | Role::Master, _) => Self::Admin,
            (_, Some(user)) => Self::User { identity, root, cred: user.clone() },
            (_, None) => Self::Machine { identity, root },
        }
    }

    fn caller(&self) -> CallerId {
        match self {
            Self::Admin => (0, 0),
            Self::Machine { identity, .. } => (*identity, 0),
            Self::User { identity, cred, .. } => (*identity, cred.uid),
        }
    }

    /// The root and the user with which it sees paths.
    fn view(&self) -> (InodeNo, Cred) {
        match self {
            Self::Admin => (InodeNo::ROOT, Cred::default()),
            // It can act as the owner of any directory.
            Self::Machine { root, .. } => (*root, Cred::default()),
            Self::User { root, cred, .. } => (*root, cred.clone()),
        }
    }

    /// Whether it may see this work, if that is in the right place.
    fn may_see(&self, work: Work) -> bool {
        match self {
            Self::Admin => true,
            Self::Machine { identity, .. } => work.identity == *identity,
            Self::User { cred, .. } => work.uid == cred.uid,
        }
    }

    /// Whether it sees work that has no directory below its root. `has_directory`: it has one elsewhere.
    fn sees_unplaced(&self, work: Work, has_directory: bool) -> bool {
        match self {
            Self::Admin | Self::Machine { .. } => true,
            Self::User { identity, root, .. } => {
                !has_directory && (work.identity == *identity || *root == InodeNo::ROOT)
            }
        }
    }

    /// Waits belong to a session, which may serve many users.
    fn sees_waits_of(&self, session_identity: u64) -> bool {
        match self {
            Self::Admin => true,
            Self::Machine { identity, .. } => session_identity == *identity,
            Self::User { .. } => false,
        }
    }

    fn sees_name_of(&self, session_identity: u64) -> bool {
        matches!(self, Self::Admin) || self.caller().0 == session_identity
    }
}

#[derive(Default)]
struct Sums(BTreeMap<u64, Activity>);

impl Sums {
    fn add(&mut self, key: u64, activity: Activity) {
        self.0.entry(key).or_default().add(activity);
    }

    fn busiest(self) -> impl Iterator<Item = TopRow> {
        let mut all = Vec::from_iter(self.0);
        all.sort_by_key(|(_, activity)| std::cmp::Reverse(activity.weight()));
        all.into_iter().take(ROWS_MAX).map(|(id, activity)| TopRow {
            id,
            activity: Some(activity),
            ..TopRow::default()
        })
    }
}

#[derive(Default)]
struct Counts {
    work: BTreeMap<Work, Activity>,
    /// By session and cause.
    waits: BTreeMap<(u64, WaitCause), Activity>,
    /// The names of the sessions, which may have ended by the time of the report.
    clients: BTreeMap<u64, TopRow>,
}

impl Counts {
    fn add(&mut self, mut work: Work, activity: Activity) {
        if self.work.len() >= KEYS_MAX && !self.work.contains_key(&work) {
            work.ino = 0;
        }
        if self.work.len() >= 2 * KEYS_MAX && !self.work.contains_key(&work) {
            work.uid = FURTHER_USERS;
        }
        self.work.entry(work).or_default().add(activity);
    }
}

struct Measurement {
    audience: Audience,
    counts: Mutex<Counts>,
}

impl Measurement {
    /// Counts something for a session of this identity.
    fn count(&self, client: &TopRow, identity: u64, add: impl FnOnce(&mut Counts)) {
        let mut counts = self.counts.lock();
        add(&mut counts);

        if let Entry::Vacant(unknown) = counts.clients.entry(client.id) {
            let client = unknown.insert(client.clone());
            if !self.audience.sees_name_of(identity) {
                client.identity.clear();
            }
        }
    }
}

fn longest_waits(
    waits: BTreeMap<(u64, WaitCause), Activity>,
    clients: &BTreeMap<u64, TopRow>,
) -> Vec<WaitRow> {
    let mut all = Vec::from_iter(waits);
    all.sort_by_key(|(_, activity)| std::cmp::Reverse(activity.micros));

    let row = |((session, cause), activity): ((u64, WaitCause), Activity)| {
        let client = clients.get(&session).cloned().unwrap_or_default();
        WaitRow { cause: cause.into(), client: Some(TopRow { activity: Some(activity), ..client }) }
    };
    all.into_iter().take(ROWS_MAX).map(row).collect()
}

pub struct Watchers {
    /// Locked before the counts of a measurement.
    running: Mutex<Vec<Weak<Measurement>>>,
    /// Time since boot.
    until: Mutex<Duration>,
    admins: Slots,
    others: Slots,
}

impl Watchers {
    pub fn new() -> Self {
        Self {
            running: Mutex::default(),
            until: Mutex::default(),
            admins: Slots::new("dfs top", ADMINS_MAX, ADMINS_MAX),
            others: Slots::new("dfs top", OTHERS_MAX, ONE_OTHER_MAX),
        }
    }

    pub fn is_recent(&self, now: Duration) -> bool {
        now < *self.until.lock()
    }

    /// Counts activity. `client`: the session's row, without activity.
    pub fn add(&self, client: &TopRow, work: Work, activity: Activity) {
        for measurement in self.running.lock().iter().filter_map(Weak::upgrade) {
            if measurement.audience.may_see(work) {
                measurement.count(client, work.identity, |counts| counts.add(work, activity));
            }
        }
    }

    /// Counts calls of a client that waited for the leader.
    pub fn add_waits(&self, client: &TopRow, identity: u64, cause: WaitCause, activity: Activity) {
        for measurement in self.running.lock().iter().filter_map(Weak::upgrade) {
            if measurement.audience.sees_waits_of(identity) {
                measurement.count(client, identity, |counts| {
                    counts.waits.entry((client.id, cause)).or_default().add(activity);
                });
            }
        }
    }

    fn begin(&self, audience: Audience) -> Arc<Measurement> {
        let measurement = Arc::new(Measurement { audience, counts: Mutex::default() });
        let mut running = self.running.lock();
        running.retain(|other| other.strong_count() > 0);
        running.push(Arc::downgrade(&measurement));
        measurement
    }

    fn extend(&self, until: Duration) {
        let mut current = self.until.lock();
        *current = until.max(*current);
    }
}

/// The directory that some work counts for, and its path.
type Directory = (InodeNo, Bytes);

impl Monitor {
    /// A session's row, without activity.
    pub(super) fn client_row(&self, id: SessionId) -> TopRow {
        let tables = self.namespace.tables();
        let names = tables.sessions.get(&id).map(|session| {
            (session.row.client.clone().into(), session.row.host.clone(), session.identity.1.clone())
        });
        let (name, host, identity) = names.unwrap_or_default();
        TopRow { id: id.get(), name, host, identity, activity: None }
    }

    /// Measures for an interval. `depth`: a directory further below the root counts for the one at this depth.
    pub async fn top(
        &self,
        audience: Audience,
        interval: Duration,
        depth: Option<u32>,
    ) -> io::Result<TopReply> {
        let is_admin = matches!(audience, Audience::Admin);
        let slots = if is_admin { &self.watchers.admins } else { &self.watchers.others };
        let _slot = slots.take(audience.caller()).map_err(io::Error::other)?;

        let is_warm = self.watchers.is_recent(self.namespace.now());
        self.watchers.extend(self.namespace.now() + interval + LINGER);
        if !is_warm {
            self.refresh()?;
            sleep(WARM_UP).await;
        }

        let measurement = self.watchers.begin(audience);
        let began = self.namespace.now();
        sleep(interval).await;

        let counts = std::mem::take(&mut *measurement.counts.lock());
        let elapsed_ms = millis(self.namespace.now() - began);
        let daemons = if is_admin { self.namespace.chunks.nodes.loads() } else { Vec::new() };
        Ok(TopReply { elapsed_ms, daemons, ..self.report(&measurement.audience, counts, depth).await? })
    }

    async fn report(&self, audience: &Audience, counts: Counts, depth: Option<u32>) -> io::Result<TopReply> {
        let Counts { work, waits, mut clients } = counts;
        let kv = self.namespace.kv();
        let mut located: BTreeMap<InodeNo, Option<Directory>> = BTreeMap::new();
        let mut names = BTreeMap::new();
        let mut total = Activity::default();
        let [mut sessions, mut users, mut directories]: [Sums; 3] = Default::default();

        for (work, activity) in work {
            tokio::task::coop::consume_budget().await;
            let dir = paths::with(&*kv, |paths| paths.directory_of(InodeNo(work.ino)))?;
            let shown = match located.entry(dir) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(unknown) => unknown.insert(self.shown_directory(audience, dir, depth)?),
            };

            let (shown_dir, path) = match shown {
                Some(directory) => directory.clone(),
                None if audience.sees_unplaced(work, dir.get() != 0) => (InodeNo(0), UNKNOWN_NAME.into()),
                None => continue,
            };
            total.add(activity);
            sessions.add(work.session, activity);
            users.add(work.uid.into(), activity);
            directories.add(shown_dir.get(), activity);
            names.insert(shown_dir.get(), path);
        }

        Ok(TopReply {
            total: Some(total),
            waits: longest_waits(waits, &clients),
            clients: sessions
                .busiest()
                .map(|row| TopRow { activity: row.activity, ..clients.remove(&row.id).unwrap_or(row) })
                .collect(),
            users: users.busiest().collect(),
            directories: directories
                .busiest()
                .map(|row| TopRow { name: names.remove(&row.id).unwrap_or_default(), ..row })
                .collect(),
            ..TopReply::default()
        })
    }

    /// None: it is not below the caller's root.
    fn shown_directory(
        &self,
        audience: &Audience,
        dir: InodeNo,
        depth: Option<u32>,
    ) -> io::Result<Option<Directory>> {
        let kv = self.namespace.kv();
        let (root, cred) = audience.view();
        let Some(mut steps) = Viewer::new(&*kv, root, &cred)?.known_steps_to(dir)? else { return Ok(None) };

        steps.truncate(depth.map_or(usize::MAX, |depth| depth as usize));
        Ok(Some((steps.last().map_or(root, |(dir, _)| *dir), path_of(&steps))))
    }
}
