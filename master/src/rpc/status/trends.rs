//! The Trends service, and the task of every master that measures, copies and saves the samples.

use crate::leader::supervisor::Supervisor;
use crate::monitor::trends::{Trends, file};
use crate::subsystems::Subsystems;
use dfs_proto::v1::trends_client::TrendsClient;
use dfs_proto::v1::trends_server::{self, TrendsServer};
use dfs_proto::v1::{TrendsReply, TrendsRequest};
use dfs_transport::rpc::{Tuning, connect_master};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Response, Status};

/// Each heartbeat has the rates since the one before.
const MEASURE_INTERVAL: Duration = Duration::from_millis(dfs_proto::limits::HEARTBEAT_MS);
/// A longer measurement means that the process was paused, which is a gap.
const MEASUREMENT_MAX: Duration = Duration::from_secs(5);
const COPY_INTERVAL: Duration = Duration::from_secs(5);
const COPY_TIMEOUT: Duration = Duration::from_secs(3);
const SAVE_INTERVAL: Duration = Duration::from_secs(300);

pub struct TrendKeeper {
    supervisor: Arc<Supervisor<Subsystems>>,
    /// A leaf lock.
    trends: Mutex<Trends>,
}

impl TrendKeeper {
    /// Begins with what the last process has saved. Trends never keep a master from starting.
    pub fn load(supervisor: &Arc<Supervisor<Subsystems>>) -> Arc<Self> {
        let keeper = Self { supervisor: Arc::clone(supervisor), trends: Mutex::default() };
        if keeper.is_simulated() {
            return Arc::new(keeper);
        }

        let master = &supervisor.master;
        match master.env.disk.read(&master.settings.data.join(file::NAME)).map(|bytes| file::decode(&bytes)) {
            Ok(Some(saved)) => keeper.merge(saved),
            Ok(None) => tracing::warn!("the saved trends are damaged, and will be replaced"),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(%error, "cannot read the saved trends"),
        }
        Arc::new(keeper)
    }

    pub fn service(self: &Arc<Self>) -> TrendsServer<Self> {
        TrendsServer::from_arc(Arc::clone(self))
    }

    /// Returns when the master stops and the samples are saved.
    pub async fn run(self: Arc<Self>) {
        if self.is_simulated() {
            return;
        }

        tokio::select! {
            () = self.keep_measuring() => {}
            () = self.keep_copying() => {}
            () = self.save_until_stopped() => {}
        }
    }

    /// Such a master has no data directory, and nothing in a cluster depends on the trends.
    fn is_simulated(&self) -> bool {
        !self.supervisor.master.env.threads
    }

    fn now_ms(&self) -> u64 {
        self.supervisor.master.env.clock.system_ms()
    }

    fn merge(&self, other: TrendsReply) {
        let now_ms = self.now_ms();
        self.trends.lock().merge(other, now_ms);
    }

    async fn keep_measuring(&self) {
        loop {
            let began = Instant::now();
            let has_led = self.supervisor.current().is_some();
            sleep(MEASURE_INTERVAL).await;

            let elapsed = began.elapsed();
            let sample = self.supervisor.current().and_then(|term| term.monitor.measure(elapsed));
            if let Some(sample) = sample.filter(|_| has_led && elapsed <= MEASUREMENT_MAX) {
                self.trends.lock().record(&sample);
            }
        }
    }

    /// Follows the leader. Asks the others once in each term, because they may know more of earlier ones.
    async fn keep_copying(&self) {
        let mut copied_until = BTreeMap::new();
        let mut copied_in_term = BTreeSet::new();

        loop {
            let group = self.supervisor.master.node.status();
            let has_leader = group.members.iter().any(|member| member.leader);
            copied_in_term.retain(|(_, term)| *term == group.term);

            for member in group.members.iter().filter(|member| has_leader && member.id != group.id) {
                let is_due = member.leader || !copied_in_term.contains(&(member.id, group.term));
                let since_ms = copied_until.get(&member.id).copied().unwrap_or(0);
                if is_due
                    && let Ok(Ok(theirs)) = timeout(COPY_TIMEOUT, self.ask(&member.address, since_ms)).await
                {
                    copied_until.insert(member.id, theirs.now_ms);
                    copied_in_term.insert((member.id, group.term));
                    self.merge(theirs);
                }
            }
            sleep(COPY_INTERVAL).await;
        }
    }

    async fn ask(&self, address: &str, since_ms: u64) -> Result<TrendsReply, Status> {
        let channel = connect_master(&self.supervisor.master.env, address, Tuning::default()).await?;
        Ok(TrendsClient::new(channel).get(TrendsRequest { since_ms }).await?.into_inner())
    }

    async fn save_until_stopped(&self) {
        loop {
            let has_stopped = timeout(SAVE_INTERVAL, self.supervisor.master.stopped()).await.is_ok();
            if let Err(error) = self.save().await {
                tracing::warn!(%error, "cannot save the trends");
            }
            if has_stopped {
                return;
            }
        }
    }

    async fn save(&self) -> io::Result<()> {
        let all = self.trends.lock().since(0);
        // A restore accepts the directory of a master that has only waited, unless it has further files.
        if all.day.is_empty() {
            return Ok(());
        }

        let master = &self.supervisor.master;
        let disk = Arc::clone(&master.env.disk);
        let path = master.settings.data.join(file::NAME);
        master.env.blocking(move || disk.replace(&path, &file::encode(&all))).await
    }
}

#[tonic::async_trait]
impl trends_server::Trends for TrendKeeper {
    async fn get(&self, request: Request<TrendsRequest>) -> Result<Response<TrendsReply>, Status> {
        let now_ms = self.now_ms();
        let mut reply = self.trends.lock().since(request.get_ref().since_ms);
        reply.now_ms = now_ms;
        Ok(Response::new(reply))
    }
}
