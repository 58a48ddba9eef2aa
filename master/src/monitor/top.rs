//! Activity by client, user and directory, for `dfs top`. Nothing is counted while it does not run.

use super::Monitor;
use crate::chunks::nodes::millis;
use crate::state::audit::paths;
use dfs_proto::v1::{Activity, TopReply, TopRow, WaitCause, WaitRow};
use dfs_proto::{InodeNo, SessionId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::sleep;

/// How long clients go on reporting after a measurement, and how long they take to begin.
const LINGER: Duration = Duration::from_secs(5);
const WARM_UP: Duration = Duration::from_millis(600);
const MEASUREMENTS_MAX: usize = 16;
/// The users and the inodes that one measurement tells apart. Further ones count as [`OTHERS`].
const KEYS_MAX: usize = 16_384;
const OTHERS: u64 = u64::MAX;
const ROWS_MAX: usize = 50;

#[derive(Default)]
struct Sums(BTreeMap<u64, Activity>);

impl Sums {
    fn add(&mut self, key: u64, activity: Activity) {
        let key = if self.0.len() < KEYS_MAX || self.0.contains_key(&key) { key } else { OTHERS };
        self.0.entry(key).or_default().add(activity);
    }

    fn busiest(self) -> Vec<TopRow> {
        let mut all = Vec::from_iter(self.0);
        all.sort_by_key(|(_, activity)| std::cmp::Reverse(activity.weight()));
        all.into_iter()
            .take(ROWS_MAX)
            .map(|(id, activity)| TopRow { id, activity: Some(activity), ..TopRow::default() })
            .collect()
    }
}

#[derive(Default)]
struct Measurement {
    total: Activity,
    sessions: Sums,
    users: Sums,
    inodes: Sums,
    /// By session and cause.
    waits: BTreeMap<(u64, WaitCause), Activity>,
    /// The names of the sessions, which may have ended by the time of the report.
    clients: BTreeMap<u64, TopRow>,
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

#[derive(Default)]
pub struct Watchers {
    /// Locked before a measurement.
    running: Mutex<Vec<Weak<Mutex<Measurement>>>>,
    /// Time since boot.
    until: Mutex<Duration>,
}

impl Watchers {
    pub fn is_recent(&self, now: Duration) -> bool {
        now < *self.until.lock()
    }

    /// Counts activity. `client`: the session's row, without activity.
    pub fn add(&self, client: &TopRow, uid: u32, ino: InodeNo, activity: Activity) {
        for measurement in self.running.lock().iter().filter_map(Weak::upgrade) {
            let mut measurement = measurement.lock();
            measurement.total.add(activity);
            measurement.sessions.add(client.id, activity);
            measurement.users.add(uid.into(), activity);
            measurement.inodes.add(ino.get(), activity);
            measurement.clients.entry(client.id).or_insert_with(|| client.clone());
        }
    }

    /// Counts calls of a client that waited for the leader.
    pub fn add_waits(&self, client: &TopRow, cause: WaitCause, activity: Activity) {
        for measurement in self.running.lock().iter().filter_map(Weak::upgrade) {
            let mut measurement = measurement.lock();
            measurement.waits.entry((client.id, cause)).or_default().add(activity);
            measurement.clients.entry(client.id).or_insert_with(|| client.clone());
        }
    }

    fn begin(&self) -> io::Result<Arc<Mutex<Measurement>>> {
        let mut running = self.running.lock();
        let measurement = Arc::default();
        running.retain(|other| other.strong_count() > 0);
        if running.len() == MEASUREMENTS_MAX {
            return Err(io::Error::other(format!("`dfs top` is running {MEASUREMENTS_MAX} times already")));
        }
        running.push(Arc::downgrade(&measurement));
        Ok(measurement)
    }

    fn extend(&self, until: Duration) {
        let mut current = self.until.lock();
        *current = until.max(*current);
    }
}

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

    /// Measures for an interval.
    pub async fn top(&self, interval: Duration) -> io::Result<TopReply> {
        let is_warm = self.watchers.is_recent(self.namespace.now());
        self.watchers.extend(self.namespace.now() + interval + LINGER);
        if !is_warm {
            self.refresh()?;
            sleep(WARM_UP).await;
        }

        let running = self.watchers.begin()?;
        let began = self.namespace.now();
        sleep(interval).await;

        let Measurement { total, sessions, users, inodes, waits, mut clients } =
            std::mem::take(&mut *running.lock());
        let kv = self.namespace.kv();
        let elapsed_ms = millis(self.namespace.now() - began);

        let mut directories = Sums::default();
        for (ino, activity) in inodes.0 {
            directories.add(paths::with(&*kv, |paths| paths.directory_of(InodeNo(ino)))?.get(), activity);
            tokio::task::coop::consume_budget().await;
        }

        let named = |row: TopRow| {
            Ok(TopRow { name: paths::with(&*kv, |paths| paths.of_inode(InodeNo(row.id)))?, ..row })
        };
        Ok(TopReply {
            elapsed_ms,
            total: Some(total),
            waits: longest_waits(waits, &clients),
            clients: sessions
                .busiest()
                .into_iter()
                .map(|row| TopRow { activity: row.activity, ..clients.remove(&row.id).unwrap_or(row) })
                .collect(),
            users: users.busiest(),
            directories: directories.busiest().into_iter().map(named).collect::<io::Result<_>>()?,
            daemons: self.namespace.chunks.nodes.loads(),
        })
    }
}
