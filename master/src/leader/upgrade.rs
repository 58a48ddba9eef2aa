//! Rolling upgrades: the leader learns which feature level each master, chunk daemon and client supports, and
//! raises the cluster's level when all support the newest.

use super::context::MasterContext;
use super::job::{BackgroundJob, Progress, record_error};
use super::state::LeaderState;
use super::{clock_skew, redirect_to_leader};
use crate::raft::Member;
use crate::time::vote::Server;
use dfs_proto::v1::admin_client::AdminClient;
use dfs_proto::v1::{
    self, DescribeReply, DescribeRequest, MasterStatus, NodeStatus, SessionStatus, UpgradeReply, system,
};
use dfs_proto::{FeatureLevel, FsError, RELEASE, limits};
use dfs_transport::rpc::{self, Tuning};
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tonic::metadata::MetadataValue;
use tonic::{Response, Status};

/// The response header of `Describe` for each warning about a key file.
const KEY_WARNING_HEADER: &str = "dfs-key-warning-bin";

/// How long a master may take to describe itself, connection included.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(2 * limits::MASTER_PROBE_MS);
/// The pause between two surveys of the masters: while an upgrade is pending, and at the newest level.
const SURVEY_PENDING: Duration = Duration::from_secs(1);
const SURVEY: Duration = Duration::from_secs(5);
/// How often the masters of a new cluster are asked before one that does not answer counts as old, and the
/// pause in between.
const FIRST_SURVEYS: u32 = 3;
const FIRST_PAUSE: Duration = Duration::from_millis(200);

/// What a master has reported of itself.
#[derive(Clone, Debug)]
struct Description {
    /// Empty if unknown.
    host: String,
    state_engine: String,
    release: String,
    max_level: FeatureLevel,
    clock_offset_ms: Option<i64>,
    cluster_time_ms: Option<u64>,
    key_warnings: Vec<String>,
    /// The settings that should equal the leader's, and do not.
    differing_settings: Vec<&'static str>,
}

/// Why a master could not be asked.
#[derive(Clone, Debug, thiserror::Error)]
enum SurveyError {
    #[error("{}", rpc::without_address(source, address))]
    Connect { address: String, source: Arc<std::io::Error> },
    #[error("{}", rpc::root_cause(.0))]
    Call(#[source] Status),
    #[error("no answer within {ANSWER_TIMEOUT:?}")]
    TimedOut,
}

/// Each master's description, or why it could not be asked.
type Survey = BTreeMap<u64, Result<Description, SurveyError>>;

/// The leader's state for upgrades.
#[derive(Default)]
pub struct Upgrades {
    /// The last survey. A leaf lock.
    survey: Mutex<Survey>,
    /// Held while the level is raised or a master is added: neither may overlook the other.
    pub changing: tokio::sync::Mutex<()>,
}

impl Upgrades {
    fn survey(&self) -> MutexGuard<'_, Survey> {
        self.survey.lock()
    }

    /// What the other masters said of their key files in the last survey.
    pub fn key_warnings(&self) -> Vec<String> {
        self.survey().values().flatten().flat_map(|master| master.key_warnings.clone()).collect()
    }

    /// One warning for each master whose settings differed from the leader's in the last survey.
    pub fn settings_warnings(&self) -> Vec<String> {
        let warning = |(id, answer): (&u64, &Result<Description, SurveyError>)| {
            let keys = answer.as_ref().ok()?.differing_settings.join(", ");
            (!keys.is_empty()).then(|| {
                format!("master {id} differs from the leader in {keys}, which must be equal on all masters")
            })
        };
        self.survey().iter().filter_map(warning).collect()
    }

    /// The name of a master's machine in the last survey; empty if unknown.
    pub fn host_of(&self, id: u64) -> String {
        self.survey().get(&id).and_then(|answer| Some(answer.as_ref().ok()?.host.clone())).unwrap_or_default()
    }

    /// A master's state engine in the last survey; empty if it did not answer.
    pub fn engine_of(&self, id: u64) -> String {
        match self.survey().get(&id) {
            Some(Ok(master)) => master.state_engine.clone(),
            Some(Err(_)) | None => String::new(),
        }
    }

    /// The releases of the masters that answered the last survey.
    pub fn releases(&self) -> Vec<(u64, String)> {
        self.survey()
            .iter()
            .filter_map(|(id, answer)| Some((*id, answer.as_ref().ok()?.release.clone())))
            .collect()
    }

    /// Adds the supported level and the clock offset from the last survey.
    pub fn annotate(&self, master: &mut MasterStatus) {
        if let Some(Ok(description)) = self.survey().get(&master.id) {
            master.max_level = description.max_level.get();
            master.clock_offset_ms = description.clock_offset_ms;
        }
    }
}

/// This master's answer to `Describe`.
pub fn describe(master: &MasterContext) -> Response<DescribeReply> {
    let setting =
        |(key, value): (&&str, &String)| v1::CommonSetting { key: (*key).to_owned(), value: value.clone() };
    let mut response = Response::new(DescribeReply {
        host: master.settings.host.clone(),
        state_engine: master.node.state_engine().name().to_owned(),
        release: RELEASE.to_owned(),
        max_level: FeatureLevel::NEWEST.get(),
        common_settings: master.settings.common.iter().map(setting).collect(),
        now_ms: master.clock.machine_ms(),
        cluster_time_ms: Some(master.env.clock.system_ms()),
    });
    for warning in &*master.key_warnings.borrow() {
        response.metadata_mut().append_bin(KEY_WARNING_HEADER, MetadataValue::from_bytes(warning.as_bytes()));
    }
    response
}

/// A setting that only one of two releases reports does not differ.
fn differing_settings(master: &MasterContext, theirs: &[v1::CommonSetting]) -> Vec<&'static str> {
    let differing = |setting: &v1::CommonSetting| {
        let (key, own) = master.settings.common.get_key_value(setting.key.as_str())?;
        (*own != setting.value).then_some(*key)
    };
    theirs.iter().filter_map(differing).collect()
}

/// Records another master's wall clock, and returns its cluster time.
pub async fn ask_time(master: &MasterContext, address: &str) -> Option<u64> {
    ask(master, address).await.ok()?.cluster_time_ms
}

async fn ask(master: &MasterContext, address: &str) -> Result<Description, SurveyError> {
    let asking = async {
        let channel = rpc::connect_master(&master.env, address, Tuning::default()).await;
        let channel = channel
            .map_err(|error| SurveyError::Connect { address: address.to_owned(), source: error.into() })?;
        match AdminClient::new(channel).describe(DescribeRequest {}).await {
            Ok(reply) => {
                let headers = reply.metadata().get_all_bin(KEY_WARNING_HEADER);
                let key_warnings = headers
                    .iter()
                    .filter_map(|header| String::from_utf8(header.to_bytes().ok()?.to_vec()).ok())
                    .collect();

                let DescribeReply {
                    host,
                    state_engine,
                    release,
                    max_level,
                    now_ms,
                    cluster_time_ms,
                    common_settings,
                } = reply.into_inner();
                let differing_settings = differing_settings(master, &common_settings);
                master.clock.record(&Server::master(address), now_ms);
                let clock_offset_ms = clock_skew::offset_ms(now_ms, &*master.env.clock);
                Ok(Description {
                    host,
                    state_engine,
                    release,
                    max_level: FeatureLevel::of(max_level),
                    clock_offset_ms,
                    cluster_time_ms,
                    key_warnings,
                    differing_settings,
                })
            }
            Err(status) => Err(SurveyError::Call(status)),
        }
    };
    tokio::time::timeout(ANSWER_TIMEOUT, asking).await.unwrap_or(Err(SurveyError::TimedOut))
}

/// Asks all masters, learners included, at the same time.
async fn survey(master: &MasterContext) -> Survey {
    let status = master.node.status();
    let own = || Description {
        host: master.settings.host.clone(),
        state_engine: master.node.state_engine().name().to_owned(),
        release: RELEASE.to_owned(),
        max_level: FeatureLevel::NEWEST,
        clock_offset_ms: Some(0),
        cluster_time_ms: None,
        key_warnings: Vec::new(),
        differing_settings: Vec::new(),
    };
    let asked = status.members.iter().map(|member| async move {
        (member.id, if member.id == status.id { Ok(own()) } else { ask(master, &member.address).await })
    });
    join_all(asked).await.into_iter().collect()
}

/// What these masters say of their key files now.
pub async fn key_warnings_of(master: &MasterContext, ids: &[u64]) -> Vec<String> {
    let mut found = survey(master).await;
    found.retain(|id, _| ids.contains(id));

    let mut warnings: Vec<_> = found.into_values().flatten().flat_map(|other| other.key_warnings).collect();
    if ids.contains(&master.node.status().id) {
        warnings.extend_from_slice(&master.key_warnings.borrow());
    }
    warnings
}

/// The job that polls the masters for their feature levels and clocks.
pub struct LevelSurvey(pub Arc<LeaderState>);

impl BackgroundJob for LevelSurvey {
    fn name(&self) -> &'static str {
        "master-survey"
    }

    fn progress(&self) -> Progress {
        Progress::default().reading("responding_masters", &self.0, |leader| {
            leader.upgrades.survey().values().flatten().count() as u64
        })
    }

    async fn run(self) {
        let Self(leader) = self;
        loop {
            let found = survey(&leader.master).await;
            for (id, answer) in &found {
                if let Err(error) = answer {
                    record_error(format_args!("asking master {id}"), error);
                }
            }
            *leader.upgrades.survey() = found;

            let pending = leader.master.level().is_ok_and(|level| level < FeatureLevel::NEWEST);
            tokio::time::sleep(if pending { SURVEY_PENDING } else { SURVEY }).await;
        }
    }
}

/// The level that a new cluster starts at: the newest that the settings allow and all its masters support.
pub async fn initial_level(master: &MasterContext) -> FeatureLevel {
    let wanted = master.settings.initial_level;
    if wanted <= FeatureLevel::MINIMUM {
        return FeatureLevel::MINIMUM;
    }

    let mut found = survey(master).await;
    for _ in 1..FIRST_SURVEYS {
        if found.values().all(Result::is_ok) {
            break;
        }
        tokio::time::sleep(FIRST_PAUSE).await;
        found = survey(master).await;
    }

    let levels =
        found.values().map(|answer| answer.as_ref().map_or(FeatureLevel::MINIMUM, |of| of.max_level));
    let level = levels.fold(wanted, Ord::min).max(FeatureLevel::MINIMUM);
    if level < wanted {
        let cause = master_blockers(&master.node.status().members, &found, wanted).join("; ");
        tracing::warn!(%level, cause, "the new cluster starts below the newest feature level");
    }
    level
}

fn master_blockers(members: &[Member], survey: &Survey, target: FeatureLevel) -> Vec<String> {
    let blocker = |member: &Member| {
        let why = match survey.get(&member.id) {
            Some(Ok(of)) if of.max_level >= target => return None,
            Some(Ok(of)) => format!("supports only level {}", of.max_level),
            Some(Err(cause)) => format!("cannot be asked ({cause})"),
            None => "has not answered yet".to_owned(),
        };
        Some(format!("master {} at {} {why}", member.id, member.address))
    };
    members.iter().filter_map(blocker).collect()
}

/// Asks all masters now. Returns one line for each that may not support a level.
pub async fn ask_masters_for(master: &MasterContext, target: FeatureLevel) -> Vec<String> {
    let found = survey(master).await;
    master_blockers(&master.node.status().members, &found, target)
}

/// The registered chunk daemons, and the live and dormant sessions.
pub struct Peers {
    pub daemons: Vec<NodeStatus>,
    pub clients: Vec<SessionStatus>,
}

impl Peers {
    /// One line for each that may not support a level.
    fn blockers(&self, target: FeatureLevel) -> Vec<String> {
        let blocker = |name: String, supported: u32| match supported {
            0 => Some(format!("{name} cannot be asked (it is not attached)")),
            level if level < target.get() => Some(format!("{name} supports only level {level}")),
            _ => None,
        };

        let daemons = self.daemons.iter().filter_map(|node| {
            blocker(format!("chunk daemon {:016x} at {}", node.node, node.address), node.max_level)
        });
        let clients = self.clients.iter().filter_map(|client| {
            blocker(
                format!("session {} of {} on {}", client.session, client.client, client.host),
                client.max_level,
            )
        });
        daemons.chain(clients).collect()
    }
}

/// One line for each program that prevents an upgrade to the newest level, by the last survey.
pub fn blockers(leader: &LeaderState, peers: &Peers) -> Vec<String> {
    let members = leader.master.node.status().members;
    let mut lines = master_blockers(&members, &leader.upgrades.survey(), FeatureLevel::NEWEST);
    lines.extend(peers.blockers(FeatureLevel::NEWEST));
    lines
}

#[expect(clippy::needless_pass_by_value, reason = "used as a function for map_err")]
fn internal(error: FsError) -> Status {
    Status::internal(error.to_string())
}

/// Raises the level to the newest; see admin.proto.
pub async fn raise(leader: &LeaderState, peers: impl FnOnce() -> Peers) -> Result<UpgradeReply, Status> {
    let master = &leader.master;
    let _changing = leader.upgrades.changing.lock().await;
    master.confirm().await.map_err(|_| redirect_to_leader())?;

    let previous = master.level().map_err(internal)?;
    let target = FeatureLevel::NEWEST;
    if previous < target {
        let mut blockers = ask_masters_for(master, target).await;
        blockers.extend(peers().blockers(target));
        if !blockers.is_empty() {
            return Err(Status::failed_precondition(format!(
                "cannot raise the feature level to {target}: {}; upgrade and start them, or else remove the \
                 servers and evict the clients",
                blockers.join("; ")
            )));
        }

        let op = system::Op::RaiseLevel(v1::RaiseLevel { level: target.get() });
        master.system(op).await?;
        tracing::info!(%previous, level = %target, "the feature level was raised");
    }

    Ok(UpgradeReply { previous_level: previous.get(), level: target.get() })
}

/// Refuses to add a master that is too old for the cluster. One that cannot be asked is left to the Raft
/// probe that follows, which such a master cannot answer either.
pub async fn check_new_master(master: &MasterContext, address: &str) -> Result<(), Status> {
    let level = master.level().map_err(internal)?;
    if let Ok(Description { max_level, .. }) = ask(master, address).await
        && max_level < level
    {
        return Err(Status::failed_precondition(format!(
            "the master at {address} supports feature level {max_level}, the cluster is at level {level}: \
             upgrade its dfs-master"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_and_absent_daemons_and_clients_prevent_the_next_level() {
        let daemon =
            |max_level| NodeStatus { node: 1, address: "a:1".to_owned(), max_level, ..Default::default() };
        let client = |max_level| SessionStatus {
            session: 5,
            client: "dfs-mount".to_owned(),
            host: "b".to_owned(),
            max_level,
            ..Default::default()
        };
        let peers = Peers { daemons: [0, 7, 8].map(daemon).into(), clients: [0, 7, 8].map(client).into() };

        assert_eq!(
            peers.blockers(FeatureLevel::of(8)),
            [
                "chunk daemon 0000000000000001 at a:1 cannot be asked (it is not attached)",
                "chunk daemon 0000000000000001 at a:1 supports only level 7",
                "session 5 of dfs-mount on b cannot be asked (it is not attached)",
                "session 5 of dfs-mount on b supports only level 7",
            ]
        );
    }
}
