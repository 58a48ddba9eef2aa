//! The leader's subsystems: builds them after an election and lists their background jobs.
//!
//! A new leader waits until all committed entries are applied, initialises a new cluster or migrates an old one,
//! and loads sessions, daemons and unsealed chunks from the applied state.

use crate::access::AccessControl;
use crate::backup::chunk_holds::HoldExpiry;
use crate::backup::migration;
use crate::backup::state::Backups;
use crate::backup::tier_upkeep::TierUpkeep;
use crate::chunks::classes::ClassCheck;
use crate::chunks::compact::{self, Compactions, Compactor};
use crate::chunks::convert::{Converter, Examiner};
use crate::chunks::dead_bytes::{CutChunks, DeadByteCounter};
use crate::chunks::defragment::Defragmenter;
use crate::chunks::gc::GarbageCollector;
use crate::chunks::maintenance::MaintenanceUpkeep;
use crate::chunks::manager::ChunkManager;
use crate::chunks::nodes::health_log::HealthLog;
use crate::chunks::nodes::reachability::PortCheck;
use crate::chunks::recovery::SpaceRecovery;
use crate::chunks::reencrypt::Reencryptor;
use crate::chunks::repair::Repairer;
use crate::chunks::repair::drain::DrainWatch;
use crate::chunks::replication_factor::ReplicationUpdater;
use crate::chunks::scanner::ChunkScanner;
use crate::chunks::task_queue::QueueKind;
use crate::chunks::tiers::TierProbe;
use crate::chunks::tiers::claims::TierClaims;
use crate::chunks::tiers::scrub::TierScrub;
use crate::chunks::tiers::upkeep_state::UpkeepStates;
use crate::chunks::worker::QueueWorker;
use crate::fsck::{CheckJob, Checks};
use crate::leader::context::MasterContext;
use crate::leader::job::JobSet;
use crate::leader::membership::MembershipKeeper;
use crate::leader::state::{LeaderState, load_or_init_cluster};
use crate::leader::supervisor::Term;
use crate::leader::upgrade::LevelSurvey;
use crate::leader::{LeaderResult, keyring, store_failed};
use crate::monitor::Monitor;
use crate::namespace::charges::ChargeReview;
use crate::namespace::dormancy::upkeep::DormancyUpkeep;
use crate::namespace::leases::hint_writer::HintWriter;
use crate::namespace::orphans::OrphanReaper;
use crate::namespace::sessions::expiry::SessionExpiry;
use crate::namespace::state::{Namespace, SessionState};
use crate::state;
use crate::timekeeper::{Timekeeper, term_start};
use dfs_proto::v1::{self, system};
use dfs_proto::{ChunkId, SessionId};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::watch;

/// Everything that the leader keeps in memory for one term.
///
/// The supervisor owns it. The RPC services pass each stream or request the part that it needs. Each part
/// documents its locks.
pub struct Subsystems {
    pub leader: Arc<LeaderState>,
    pub namespace: Arc<Namespace>,
    pub access: Arc<AccessControl>,
    pub chunks: Arc<ChunkManager>,
    pub backups: Arc<Backups>,
    pub monitor: Arc<Monitor>,
    /// This master's clock was far from the last logged time at the election.
    doubts_time: bool,
    /// The queue of the compaction job, for `dfs status`.
    pub compactions: Arc<Compactions>,
    /// The state of the tier upkeep job, for `dfs tier`, `dfs keys` and `dfs status`.
    pub tier_upkeep: Arc<UpkeepStates>,
    pub fsck: Arc<Checks>,
}

impl Term for Subsystems {
    async fn begin(master: &Arc<MasterContext>, number: u64) -> LeaderResult<Arc<Self>> {
        master.confirm().await?;
        let doubts_time = term_start::hold(master)?;
        let kv = master.node.kv();
        let cluster = load_or_init_cluster(master).await?;
        keyring::begin_term(master).await?;
        migration::run(master, number).await?;
        keyring::encrypt_at_start(master, &cluster).await?;
        compact::release_all(master)
            .await
            .map_err(|error| error.during("abandoning the compactions of the previous leader"))?;

        // Commands that this master proposed earlier and abandoned may still be in flight. Flush them with an
        // empty command, so that none removes a lease hint after the hints are read below.
        if let Err(error) = master.system(system::Op::NoteLeases(v1::NoteLeases::default())).await {
            // If there is no disk space for this command, there was none for those either.
            let error = error.into_failure()?;
            tracing::debug!(%error, "the first command of a term was refused");
        }

        let unreadable = |error| store_failed("reading sessions, daemons and chunks", &error);
        let sessions = state::sessions(&*kv).map_err(unreadable)?;
        let leased = state::leased(&*kv).map_err(unreadable)?;
        let dormant = state::dormancy::load(&*kv).map_err(unreadable)?;
        let nodes = state::nodes(&*kv).map_err(unreadable)?;
        let unsealed = state::unsealed_chunks(&*kv).map_err(unreadable)?;

        let elected = master.env.clock.boot();
        let leader = Arc::new(LeaderState::new(master, number, elected, cluster));
        let sessions = Arc::new(SessionState::new(sessions, leased, dormant, elected));
        let chunks = Arc::new(ChunkManager::new(Arc::clone(&leader), Arc::clone(&sessions) as _, nodes));
        let namespace = Arc::new(Namespace::new(Arc::clone(&leader), Arc::clone(&chunks), sessions));
        let access = AccessControl::load(Arc::clone(&namespace))
            .await
            .map_err(|error| store_failed("reading the identities", &error))?;

        let has_ended = |session: &SessionId| !namespace.tables().sessions.contains_key(session);
        let abandoned: Vec<ChunkId> =
            unsealed.iter().filter(|(session, _)| has_ended(session)).map(|(_, chunk)| *chunk).collect();
        namespace
            .hide_undecided(&abandoned)
            .map_err(|error| store_failed("looking for prepared commits", &error))?;
        for (session, chunk) in unsealed {
            chunks.resume_seal(session, chunk);
        }

        let monitor = Monitor::load(Arc::clone(&namespace))
            .map_err(|error| store_failed("reading the alerts", &error))?;
        let backups = Arc::new(Backups::new(Arc::clone(&leader), Arc::clone(&chunks)));
        Ok(Arc::new(Self {
            leader,
            namespace,
            access,
            chunks,
            backups,
            monitor,
            doubts_time,
            compactions: Arc::default(),
            tier_upkeep: Arc::default(),
            fsck: Arc::default(),
        }))
    }

    async fn prepare(&self) -> LeaderResult {
        if self.doubts_time { term_start::decide(&self.leader.master).await } else { Ok(()) }
    }

    fn spawn_jobs(&self, jobs: &mut JobSet) {
        let namespace = || Arc::clone(&self.namespace);
        let chunks = || Arc::clone(&self.chunks);
        let reencryptor = Arc::new(Reencryptor::new(chunks()));
        let cut_chunks = Arc::new(CutChunks::default());
        let (empty_chunks, found_empty) = watch::channel(BTreeSet::new());

        jobs.spawn(Timekeeper::new(Arc::clone(&self.leader.master)));
        jobs.spawn(SessionExpiry(namespace()));
        jobs.spawn(DormancyUpkeep(namespace()));
        jobs.spawn(HintWriter(namespace()));
        self.access.spawn_jobs(jobs);
        self.monitor.spawn_jobs(jobs);
        jobs.spawn(ChargeReview(namespace()));
        jobs.spawn(OrphanReaper(namespace()));
        crate::history::spawn_jobs(&self.namespace, jobs);
        jobs.spawn(QueueWorker(chunks(), QueueKind::Seals));
        jobs.spawn(QueueWorker(chunks(), QueueKind::Replicas));
        jobs.spawn(Repairer(chunks()));
        jobs.spawn(DrainWatch(chunks()));
        jobs.spawn(MaintenanceUpkeep::new(chunks()));
        jobs.spawn(GarbageCollector::new(chunks(), found_empty));
        jobs.spawn(DeadByteCounter { manager: chunks(), queue: Arc::clone(&cut_chunks) });
        jobs.spawn(SpaceRecovery::new(chunks()));
        jobs.spawn(Compactor {
            manager: chunks(),
            queue: Arc::clone(&self.compactions),
            reencryptor: Arc::clone(&reencryptor),
        });
        jobs.spawn(Defragmenter {
            manager: chunks(),
            files: Arc::clone(&self.namespace.fragmented),
            reencryptor,
        });
        jobs.spawn(ReplicationUpdater(chunks()));
        jobs.spawn(ChunkScanner {
            manager: chunks(),
            compactions: Arc::clone(&self.compactions),
            cut_chunks,
            empty_chunks,
        });
        jobs.spawn(MembershipKeeper(Arc::clone(&self.leader)));
        jobs.spawn(LevelSurvey(Arc::clone(&self.leader)));
        jobs.spawn(keyring::EncryptionSetting(Arc::clone(&self.leader)));
        jobs.spawn(HoldExpiry(Arc::clone(&self.backups)));
        crate::backup::automatic::run::spawn_job(&self.backups, jobs);
        crate::relief::spawn_job(&self.namespace, &self.backups, jobs);
        jobs.spawn(CheckJob(Arc::clone(&self.fsck)));
        jobs.spawn(HealthLog(chunks()));
        jobs.spawn(PortCheck(chunks()));
        jobs.spawn(ClassCheck(chunks()));
        jobs.spawn(Examiner(chunks()));
        jobs.spawn(Converter { manager: chunks(), tier_upkeep: Arc::clone(&self.tier_upkeep) });
        jobs.spawn(TierScrub::new(chunks()));
        jobs.spawn(TierProbe(chunks()));
        jobs.spawn(TierClaims { manager: chunks(), states: Arc::clone(&self.tier_upkeep) });
        jobs.spawn(TierUpkeep { manager: chunks(), states: Arc::clone(&self.tier_upkeep) });
    }

    fn end(&self) {
        self.leader.end();
        self.chunks.close();
    }
}
