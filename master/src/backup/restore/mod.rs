//! Restore: builds the data directory of a single-master group from a backup file.
//!
//! ```text
//!   empty directory ──> RESTORING ──> snapshots/, log/, all synced ──rename──> IDENTITY
//! ```
//!
//! A crash before the last step leaves a directory that no master uses. A repeated restore starts over.
//!
//! The new term and the index of the state's entry are the clock's time in milliseconds. Chunk daemons
//! remember the highest term that they have seen, and no group goes through a term in a millisecond.
//! `state::restored` describes the changes to the state itself.

pub(super) mod chunks;
pub(super) mod directory;
pub(super) mod original;

use super::source::{Source, Summary};
use crate::Config;
use crate::access::revocation;
use crate::raft::log::LogStore;
use crate::state::feature_level;
use crate::state::restored::{Base, Restoring};
use crate::storage::checkpoint::{CheckpointWriter, Checkpoints, snapshot_id};
use crate::storage::files;
use crate::storage::identity::{self, RESTORING};
use crate::storage::raft_meta::{AppliedRow, LogId, Membership, StoredMembership, Vote, applied_row};
use crate::storage::start_error::StartError;
use dfs_env::Disk;
use dfs_env::Env;
use dfs_env::disk::RealDisk;
use dfs_proto::FeatureLevel;
use dfs_proto::access::{Authentication, REVOCATIONS_FILE};
use dfs_proto::v1::{ClusterRow, SignedRevocations};
use directory::clear;
use openraft::{BasicNode, CommittedLeaderId};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

/// The start of 2026, in milliseconds since 1970.
const YEAR_2026_MS: u64 = 1_767_225_600_000;

/// A restore.
#[derive(Clone)]
pub struct Restore {
    /// The data directory: missing, or empty.
    pub dir: PathBuf,
    pub id: u64,
    /// Where the master will be reached.
    pub address: String,
    /// The id of the cluster that the key belongs to.
    pub cluster: String,
    pub source: Source,
    /// Deletes replicas of chunks created after the backup as soon as their daemons connect.
    pub discard_newer: bool,
    /// Milliseconds since 1970.
    pub now_ms: u64,
}

/// What was restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Restored {
    /// The index of the last log entry that the backup covers, in the original group.
    pub index: u64,
    pub files: u64,
    pub chunks: u64,
}

/// A restore whose file and directory have been checked.
pub struct Prepared {
    lock: identity::DirLock,
    pub summary: Summary,
    /// What the chunk daemons know to be revoked. None: none has told.
    revocations: Option<SignedRevocations>,
}

impl Prepared {
    /// Asks the backup's daemons and `others` what has been revoked. Returns a caveat if none answers.
    pub async fn collect_revocations(
        &mut self,
        env: &Env,
        config: &Config,
        others: &BTreeSet<String>,
    ) -> &'static str {
        if config.authentication == Authentication::Off {
            return "";
        }

        let listed = self.summary.daemons.iter().map(|daemon| daemon.address.clone());
        self.revocations = revocation::store::collect(env, &listed.chain(others.clone()).collect()).await;
        if self.revocations.as_ref().is_some_and(|found| !found.lists.is_empty()) {
            return "";
        }
        "no chunk daemon has answered with a revocation list, so identities that were revoked since may be \
         valid again: check `dfs access ls`; "
    }
}

impl Restore {
    /// The first half: checks the file, and locks the directory.
    ///
    /// # Errors
    /// `Usage` when the file is no whole backup of this cluster or the directory is not empty, `Failed` when
    /// the directory cannot be written. After a failure of either half, it has nothing new.
    pub async fn prepare(&self, env: &Env) -> Result<Prepared, StartError> {
        let this = self.clone();
        let begun = env.blocking(move || Ok(this.begin())).await;
        begun.unwrap_or_else(|error| Err(StartError::Failed(error.to_string())))
    }

    /// The second half. `trust_clock`: the backup's time may lie in the future.
    pub async fn finish(
        mut self,
        env: &Env,
        prepared: Prepared,
        trust_clock: bool,
    ) -> Result<Restored, StartError> {
        let Prepared { lock, summary, revocations } = prepared;
        let index = summary.index();
        let term = summary.header.last().map_or(0, |last| last.leader_id.term);
        if trust_clock && self.now_ms <= term {
            self.now_ms = time_beyond(term, self.now_ms);
        }

        let written = self
            .write_data_directory(env, summary.cluster, revocations.unwrap_or_default(), trust_clock)
            .await;
        let result = match written {
            Ok(cluster) => Ok(Restored { index, files: cluster.files, chunks: cluster.chunks }),
            Err(error) => {
                let cleaned = clear(&self.dir);
                let dir = self.dir.display();
                let text = format!("cannot restore into {dir}: {error}").replace('\n', " ");
                Err(match (error.kind(), cleaned) {
                    (_, Err(also)) => StartError::Failed(format!("{text}; cannot clean up: {also}")),
                    (io::ErrorKind::InvalidData, Ok(())) => StartError::Usage(text),
                    (_, Ok(())) => StartError::Failed(text),
                })
            }
        };
        drop(lock);
        result
    }

    /// Validates everything before any change, and locks the directory.
    fn begin(&self) -> Result<Prepared, StartError> {
        let shown = self.source.path.display();
        let unusable = |error: io::Error| StartError::Usage(format!("backup {shown}: {error}"));
        let summary = self.source.check().map_err(unusable)?;
        let cluster = &summary.header.cluster;
        if *cluster != self.cluster {
            let text = format!(
                "backup {shown}: it is of cluster {cluster}, the cluster key is that of {}",
                self.cluster
            );
            return Err(StartError::Usage(text));
        }

        let lock = identity::lock(&RealDisk, &self.dir)?;
        let failed =
            |error: io::Error| StartError::Failed(format!("data directory {}: {error}", self.dir.display()));
        if directory::is_unused(&self.dir).map_err(failed)? {
            fs::rename(self.dir.join("IDENTITY"), self.dir.join(RESTORING)).map_err(failed)?;
        }
        let unfinished = self.dir.join(RESTORING).exists() && !self.dir.join("IDENTITY").exists();
        if unfinished {
            clear(&self.dir).map_err(failed)?;
        }

        if let Some(name) = identity::foreign(&RealDisk, &self.dir).map_err(failed)? {
            let dir = self.dir.display();
            let text =
                format!("data directory {dir}: it is not empty (it holds {name}): restore into an empty one");
            return Err(StartError::Usage(text));
        }
        Ok(Prepared { lock, summary, revocations: None })
    }

    async fn write_data_directory(
        &self,
        env: &Env,
        cluster: Option<ClusterRow>,
        revocations: SignedRevocations,
        trust_clock: bool,
    ) -> io::Result<ClusterRow> {
        let cluster = cluster.ok_or_else(|| files::invalid("the backup is of an uninitialised cluster"))?;
        let this = self.clone();
        let cluster =
            env.blocking(move || this.write_checkpoint(&cluster, trust_clock).map(|()| cluster)).await?;
        let this = self.clone();

        env.blocking(move || {
            let log = LogStore::open_offline(&this.dir.join("log"))?;
            let saved = log.set_vote(Vote::new(this.now_ms, this.id));
            log.close();
            saved?;
            if !revocations.lists.is_empty() {
                RealDisk.replace(&this.dir.join(REVOCATIONS_FILE), &revocations.encode_to_vec())?;
            }
            RealDisk.sync_dir(&this.dir)?;
            fs::rename(this.dir.join(RESTORING), this.dir.join("IDENTITY"))?;
            RealDisk.sync_dir(&this.dir)
        })
        .await?;
        Ok(cluster)
    }

    fn write_identity(&self, level: FeatureLevel) -> io::Result<()> {
        let identity =
            identity::text(&self.cluster, self.id, self.now_ms, level).map_err(io::Error::other)?;
        RealDisk.replace(&self.dir.join(RESTORING), identity.as_bytes())
    }

    fn write_checkpoint(&self, cluster: &ClusterRow, trust_clock: bool) -> io::Result<()> {
        let level = feature_level::of_row(cluster)?;
        let mut reader = self.source.open("restore")?;
        if !trust_clock {
            let since_1970 = cluster.now.as_ref().map_or(0, |now| now.seconds);
            self.check_clock(since_1970, reader.header.last().map_or(0, |last| last.leader_id.term))?;
        }

        self.write_identity(level)?;
        let snapshots = Checkpoints::open(Arc::new(RealDisk), self.dir.join("snapshots"))?;
        let header = self.header(&reader.header);
        let mut writer = CheckpointWriter::at_level(snapshots.draft("restore")?, &header, level)?;
        let restoring = Restoring::new(Base::of_second(self.now_ms / 1000), self.discard_newer);

        while let Some(rows) = reader.block()? {
            let mut restored = Vec::with_capacity(rows.len());
            for (key, value) in rows {
                restored.extend(restoring.row(&key, value)?.map(|value| (key, value)));
            }
            writer.block(&restored)?;
        }
        snapshots.keep(writer.finish()?, &self.cluster).map(drop)
    }

    /// Terms and ids derive from the clock. If it is behind, daemons and masters would mistake the new
    /// history for an old one.
    fn check_clock(&self, backup_seconds: i64, backup_term: u64) -> io::Result<()> {
        let now_seconds = i64::try_from(self.now_ms / 1000).unwrap_or(i64::MAX);
        if now_seconds < backup_seconds || self.now_ms <= backup_term {
            let message = "the clock of this machine is behind the time of the backup: correct the clock \
                 first, or pass --trust-clock if the backup's time is the wrong one";
            return Err(files::invalid(message));
        }
        Ok(())
    }

    /// The checkpoint header: the first entry of a group whose only member is this master.
    fn header(&self, of: &AppliedRow) -> AppliedRow {
        let index = of.last().map_or(0, |last| last.index);
        let last = LogId::new(CommittedLeaderId::new(self.now_ms, self.id), index + 1);
        let nodes = BTreeMap::from([(self.id, BasicNode::new(&self.address))]);
        let single_member = Membership::new(vec![BTreeSet::from([self.id])], nodes);
        let row = applied_row(Some(&last), &StoredMembership::new(Some(last), single_member));
        AppliedRow { snapshot: snapshot_id(Some(&last)), cluster: self.cluster.clone(), ..row }
    }
}

/// A time above a term that lies in the future. It advances with the clock, so that two restores of one
/// backup get different terms and ids.
fn time_beyond(term: u64, now_ms: u64) -> u64 {
    term.saturating_add(now_ms.saturating_sub(YEAR_2026_MS).max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restores_of_a_backup_with_a_future_term_differ_by_the_time_between_them() {
        let now_ms = 1_800_000_000_000;
        let term = now_ms + 86_400_000;
        assert!(time_beyond(term, now_ms) > term);
        assert_eq!(time_beyond(term, now_ms + 5_000), time_beyond(term, now_ms) + 5_000);
    }
}
