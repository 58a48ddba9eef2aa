//! What a leader concludes from the claims in a tier's bucket, as pure decisions.
//!
//! Each leader draws a new owner before it writes to a tier. Two copies of a cluster therefore share the
//! owners from before the copy, and no later one. A claim lists its cluster's owners, and nobody else deletes
//! their objects while it is in force.
//!
//! ```text
//!  in force ──unchanged for its lease──▶ lapsed ──dismissed──▶ deleted, with what only its cluster had
//!      ▲                                   │ └──7 days, and it has no objects of its own──▶ deleted
//!      └────────────rewritten──────────────┘
//! ```
//!
//! Only the reader measures time, with its monotonic clock, and only while the bucket has its own claim for
//! the others to answer. `run.rs` reads and writes.
//!
//! An unused object is deleted when all of these hold:
//!
//! 1. No claim in force lists its owner.
//! 2. If the owner is from before a restore, 7 days have passed since the adoption, and since the last new
//!    backup under such an owner.
//! 3. The leader has recently written its claim, and has read the claims after every running cluster could
//!    answer. The write is waived after a minute of failures, so that a full bucket is still swept.
//! 4. This leader has drawn the owner, or more than half of the chunk daemons are attached.
//!
//! A clone of a running machine's memory has no election. So the leader reads its claim back, and rewrites it
//! with a new nonce, before each upload and backup. One that finds a nonce that it has not written takes a
//! new owner and a new claim. This fails only if both do so within the same round trip.
//!
//! No copy wins, so a wrong guess about which is in production costs space, not data. One lock object would
//! need conditional writes, and a clone that starts first would lock the original out. By itself, a majority
//! of the daemons proves nothing, since a clone of the whole site has one too. A constant heartbeat would
//! fill a versioned bucket.

use super::store::Claims;
use dfs_env::defect::{self, Defect};
use dfs_proto::v1::{ClaimSilence, TierBackup, TierClaim, TierRow};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The pause between two readings of the claims.
pub const POLL_EVERY: Duration = Duration::from_secs(5);
/// A running cluster answers a new claim within this time.
const ANSWER_WITHIN: Duration = Duration::from_secs(8);
/// A cluster counts as running for this long after an answer.
const RUNNING_FOR: Duration = Duration::from_secs(20);
/// An older reading permits no deletion.
const READING_VALID_FOR: Duration = Duration::from_secs(30);
/// How long one write of the claim announces deletions, and how often the measured silences are saved.
const WRITE_VALID_FOR: Duration = Duration::from_secs(600);
/// A bucket that has refused the claim for this long may be full, so deletions go on unannounced.
const UNWRITABLE_AFTER: Duration = Duration::from_secs(60);

/// How long an unchanged claim stays in force: that of an earlier leader, of a mere copy, and any other.
const PREDECESSOR_LEASE: Duration = Duration::from_secs(25);
const COPY_LEASE: Duration = Duration::from_secs(60);
pub const ESTABLISHED_LEASE: Duration = Duration::from_secs(7 * 24 * 3600);

/// A write that has timed out may still replace this many later ones.
const NONCES_KEPT: usize = 64;

/// Where a leader runs.
#[derive(Clone, Default)]
pub struct Site {
    pub leader: String,
    pub data_directory: String,
    pub masters: Vec<String>,
    pub daemons: Daemons,
    /// By the cluster's clock. It is used only if no claim has a measurement.
    pub since_restore: Option<Duration>,
}

/// The chunk daemons, without those that are both draining and away.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Daemons {
    pub attached: usize,
    pub registered: usize,
}

impl Daemons {
    /// A daemon attaches to one leader, so of two copies of the masters at most one has a majority.
    const fn are_a_majority(self) -> bool {
        2 * self.attached > self.registered
    }
}

/// Why an unused object is not deleted yet.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Wait {
    /// It ends within a minute, and is not reported.
    #[error("other clusters have not had the time to answer")]
    Answers,
    #[error("the claims in the bucket cannot be read")]
    Unread,
    #[error("a copy of this cluster, led by {leader}, is running and may need the objects")]
    Running { leader: String },
    #[error(
        "a silent copy of this cluster, led by {leader}, may need the objects for another {}",
        rounded(*.left)
    )]
    Silent { leader: String, left: Duration },
    #[error("the original or a copy of this cluster may need the objects for another {}", rounded(*.left))]
    Original { left: Duration },
    #[error(
        "only {} of {} chunk daemons are attached, so these masters may be a copy; start the others, or \
         drain those that are lost",
        .0.attached,
        .0.registered
    )]
    Daemons(Daemons),
}

fn rounded(time: Duration) -> humantime::FormattedDuration {
    let unit = if time.as_secs() > 3600 { 3600 } else { 60 };
    humantime::format_duration(Duration::from_secs(time.as_secs().max(1).next_multiple_of(unit)))
}

/// A change of the tier's row that must be committed before the claim is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    DrawOwner,
    /// This cluster has turned out to be a copy. It also draws an owner.
    AwaitAdoption,
}

impl Step {
    pub fn apply(self, tier: &mut TierRow, owner: u64) {
        let awaits_adoption = tier.awaits_adoption || self == Self::AwaitAdoption;
        tier.disown();
        tier.awaits_adoption = awaits_adoption;
        tier.owner = owner;
    }
}

/// The claim of a cluster that is gone, and the owners that no other cluster has.
#[derive(Debug, PartialEq, Eq)]
pub struct Leftover {
    pub claim: u64,
    pub owners: Vec<u64>,
    /// If not, the claim goes only if they have none.
    pub may_delete_objects: bool,
}

/// Another leader's claim.
#[derive(Default)]
struct Other {
    claim: TierClaim,
    silence: Duration,
    /// It has been written since this leader's first reading.
    has_answered: bool,
    /// An earlier leader of this cluster has written it, at this site.
    is_predecessor: bool,
    is_dismissed: bool,
    /// Its cluster is gone, and has left objects that may not be deleted yet.
    has_left_objects: bool,
}

impl Other {
    fn lease_left(&self) -> Duration {
        // A cluster behind a busy link may answer only after its dismissal.
        let lease = if self.is_predecessor {
            PREDECESSOR_LEASE
        } else if self.claim.is_established && !self.is_dismissed {
            ESTABLISHED_LEASE
        } else {
            COPY_LEASE
        };
        lease.saturating_sub(self.silence)
    }

    fn is_in_force(&self) -> bool {
        !self.lease_left().is_zero()
    }

    fn is_running(&self) -> bool {
        self.has_answered && !self.is_predecessor && self.silence < RUNNING_FOR
    }

    /// A corrupt claim may have listed any owner.
    fn lists(&self, owner: u64) -> bool {
        self.claim.owners.is_empty() || self.claim.owners.contains(&owner)
    }

    fn leader(&self) -> String {
        if self.claim.owners.is_empty() { "an unknown master".to_owned() } else { self.claim.leader.clone() }
    }

    fn wait(&self) -> Wait {
        if self.is_predecessor || self.is_dismissed {
            Wait::Answers
        } else if self.is_running() {
            Wait::Running { leader: self.leader() }
        } else {
            Wait::Silent { leader: self.leader(), left: self.lease_left() }
        }
    }
}

/// All owners that the cluster has had, the oldest first.
fn lineage(tier: &TierRow) -> Vec<u64> {
    tier.former_owners.iter().copied().chain([tier.owner]).collect()
}

fn is_predecessor(id: u64, claim: &TierClaim, owners: &[u64], site: &Site) -> bool {
    let Some(last) = claim.owners.last() else { return owners.contains(&id) };
    let is_same_site = if claim.leader == site.leader {
        claim.data_directory == site.data_directory
    } else {
        claim.masters.contains(&site.leader)
    };
    is_same_site && owners.contains(last)
}

/// What one leader knows of the claims on one tier. Times are since boot.
#[derive(Default)]
pub struct Watch {
    /// The id of this leader's claim: the first owner that it has drawn.
    id: Option<u64>,
    site: Site,
    owners: Vec<u64>,
    awaits_adoption: bool,
    /// The daemons have vouched for these masters in this term, or an operator has recently.
    is_confirmed: bool,
    has_predecessor: bool,

    /// The owners at the election.
    earlier_owners: Vec<u64>,
    /// The last of them. If it stays in use, this cluster is a copy. None once that is settled.
    replaced_owner: Option<u64>,
    /// The time of the newest known backup of those owners.
    earlier_backups_until_ms: u64,

    others: BTreeMap<u64, Other>,
    /// The owners that are shared with the original. It may have no claim: it may be below level 7.
    inherited_owners: Vec<u64>,
    inherited_for: Duration,

    /// When the last successful reading began.
    read_at: Option<Duration>,
    nonces: VecDeque<u64>,
    /// This leader's claim in the bucket. None: it must be written.
    stored: Option<TierClaim>,
    written_at: Duration,
    /// When the first of the unsuccessful writes since then began.
    unwritten_since: Option<Duration>,
    /// When the write ended that announces the current deletions.
    announced_at: Option<Duration>,
}

impl Watch {
    pub const fn id(&self) -> Option<u64> {
        self.id
    }

    /// Takes in a reading that began at `now`.
    pub fn observe(&mut self, mut claims: Claims, tier: &TierRow, site: Site, now: Duration) {
        if let Some(id) = self.id {
            self.observe_own(claims.get(&id));
        }
        claims.retain(|id, _| Some(*id) != self.id);

        self.is_confirmed |= site.daemons.are_a_majority();
        self.site = site;
        self.owners = lineage(tier);
        self.count_silence(now);

        let is_first = self.read_at.replace(now).is_none();
        let mut known = std::mem::take(&mut self.others);
        for (id, claim) in claims {
            let unchanged = known.remove(&id).filter(|other| other.claim == claim);
            let mut other =
                unchanged.unwrap_or_else(|| Other { claim, has_answered: !is_first, ..Other::default() });
            other.is_predecessor = is_predecessor(id, &other.claim, &self.owners, &self.site);
            self.others.insert(id, other);
        }

        if is_first {
            self.take_over(tier);
        }
        self.observe_row(tier);
    }

    /// Takes in this leader's own claim. If a clone of this very process has written it, the clone keeps it.
    pub fn observe_own(&mut self, found: Option<&TierClaim>) {
        if found != self.stored.as_ref() {
            self.stored = None;
        }
        if found.is_some_and(|claim| !claim.owners.is_empty() && !self.nonces.contains(&claim.nonce)) {
            self.id = None;
            self.replaced_owner = None;
            self.announced_at = None;
        }
    }

    pub fn observe_row(&mut self, tier: &TierRow) {
        self.owners = lineage(tier);
        self.is_confirmed |= self.awaits_adoption && !tier.awaits_adoption;
        self.awaits_adoption = tier.awaits_adoption;
        if tier.awaits_adoption {
            self.replaced_owner = None;
            self.inherited_owners.clone_from(&tier.former_owners);
            self.inherited_for = Duration::ZERO;
        }
    }

    /// Looks for new backups of other clusters. Returns whether they show that this cluster is a copy.
    pub fn observe_backups(&mut self, found: &[TierBackup]) -> bool {
        let known_until_ms = self.earlier_backups_until_ms;
        let mut is_copy = false;
        for backup in found {
            if backup.taken_ms > known_until_ms && self.earlier_owners.contains(&backup.owner) {
                is_copy |= self.replaced_owner == Some(backup.owner);
                self.earlier_backups_until_ms = self.earlier_backups_until_ms.max(backup.taken_ms);
                self.inherit(self.earlier_owners.clone());
            }
        }
        is_copy
    }

    fn inherit(&mut self, mut owners: Vec<u64>) {
        owners.retain(|owner| !self.inherited_owners.contains(owner));
        self.inherited_owners.extend(owners);
        self.inherited_for = Duration::ZERO;
        self.stored = None;
    }

    fn count_silence(&mut self, now: Duration) {
        // A longer gap is an outage, in which the others may not have reached the bucket either.
        let elapsed = now.saturating_sub(self.read_at.unwrap_or(now)).min(2 * POLL_EVERY);
        let is_visible = self.stored.is_some();
        let is_unwritable = self.is_unwritable(now);
        for other in self.others.values_mut() {
            if is_visible || (is_unwritable && (other.is_predecessor || other.is_dismissed)) {
                other.silence += elapsed;
            }
        }

        if is_visible && !self.inherited_owners.is_empty() {
            self.inherited_for += elapsed;
            if self.inherited_for >= ESTABLISHED_LEASE {
                self.inherited_owners.clear();
            }
        }
    }

    /// Continues the last leader's measurements, so that elections neither shorten nor restart a lease.
    fn take_over(&mut self, tier: &TierRow) {
        self.earlier_owners = lineage(tier);
        self.replaced_owner = Some(tier.owner);
        self.earlier_backups_until_ms = tier.backups.last().map_or(0, |backup| backup.taken_ms);

        let lacks_measurement = self.others.is_empty();
        if let Some(age) = self.site.since_restore.filter(|age| lacks_measurement && *age < ESTABLISHED_LEASE)
        {
            // A tier that has just been added has no former owner, and nothing to inherit.
            self.inherited_owners.clone_from(&tier.former_owners);
            self.inherited_for = age;
        }

        let predecessors = self.others.values().filter(|other| other.is_predecessor);
        let position =
            |claim: &&TierClaim| self.owners.iter().position(|own| claim.owners.last() == Some(own));
        let Some(last) = predecessors.map(|other| &other.claim).max_by_key(position).cloned() else { return };

        self.has_predecessor =
            self.others.values().any(|other| other.is_predecessor && other.claim.is_established);
        self.is_confirmed |= last.is_established && !last.inherited_owners.is_empty();
        self.inherited_owners = last.inherited_owners;
        self.inherited_for = Duration::from_secs(last.inherited_s);
        for saved in last.silences {
            if let Some(other) = self.others.get_mut(&saved.claim)
                && other.claim.nonce == saved.nonce
            {
                other.silence = Duration::from_secs(saved.seconds);
                other.is_dismissed = saved.is_dismissed;
            }
        }
    }

    pub fn next_step(&self) -> Option<Step> {
        // A deposed leader cannot commit a new owner. So this one leads a group of its own.
        let replaced_leader_goes_on = self.others.iter().any(|(id, Other { claim, .. })| {
            self.owners.contains(id)
                && self.replaced_owner.is_some_and(|owner| claim.owners.contains(&owner))
                && claim.owners.last().is_some_and(|last| !self.owners.contains(last))
        });
        if replaced_leader_goes_on {
            return Some(Step::AwaitAdoption);
        }

        // With a new owner, a copy holds up only the deletion of what existed when it was noticed.
        let is_shared = |owner| self.others.values().any(|other| other.claim.owners.contains(owner));
        (self.id.is_none() || self.owners.last().is_some_and(is_shared)).then_some(Step::DrawOwner)
    }

    /// `tier` is the row after a step.
    pub fn step_committed(&mut self, tier: &TierRow) {
        self.id.get_or_insert(tier.owner);
        self.observe_row(tier);
    }

    fn is_established(&self) -> bool {
        !self.awaits_adoption && self.is_confirmed
    }

    fn copies(&self) -> impl Iterator<Item = &Other> {
        self.others.values().filter(|other| !other.is_predecessor)
    }

    /// A cluster that is alone and idle writes nothing.
    pub fn is_write_due(&self, now: Duration) -> bool {
        let Some(stored) = &self.stored else { return true };
        let is_outdated = stored.owners != self.owners
            || stored.masters != self.site.masters
            || stored.inherited_owners != self.inherited_owners
            || stored.is_established != self.is_established();
        let owes_answer = self.copies().any(|other| other.silence < COPY_LEASE);
        let is_measuring = !self.inherited_owners.is_empty()
            || self.copies().any(|other| other.silence < ESTABLISHED_LEASE + 2 * WRITE_VALID_FOR);
        let must_save = is_measuring && now >= self.written_at + WRITE_VALID_FOR;
        is_outdated || owes_answer || must_save || self.announced_at.is_none()
    }

    pub fn begin_write(&mut self, nonce: u64, now: Duration) -> TierClaim {
        self.nonces.push_front(nonce);
        self.nonces.truncate(NONCES_KEPT);
        self.stored = None;
        self.unwritten_since.get_or_insert(now);

        let silences = self.others.iter().map(|(id, other)| ClaimSilence {
            claim: *id,
            nonce: other.claim.nonce,
            seconds: other.silence.as_secs(),
            is_dismissed: other.is_dismissed,
        });
        TierClaim {
            nonce,
            owners: self.owners.clone(),
            is_established: self.is_established(),
            leader: self.site.leader.clone(),
            data_directory: self.site.data_directory.clone(),
            masters: self.site.masters.clone(),
            silences: silences.collect(),
            inherited_owners: self.inherited_owners.clone(),
            inherited_s: self.inherited_for.as_secs(),
        }
    }

    pub fn end_write(&mut self, claim: TierClaim, now: Duration) {
        self.stored = Some(claim);
        self.written_at = now;
        self.unwritten_since = None;
        self.announced_at.get_or_insert(now);
    }

    fn is_unwritable(&self, now: Duration) -> bool {
        self.unwritten_since.is_some_and(|since| now >= since + UNWRITABLE_AFTER)
    }

    /// Whether the bucket can be read, but has long refused the claim.
    pub fn seems_full(&self, now: Duration) -> bool {
        self.is_unwritable(now) && self.read_at.is_some_and(|at| now <= at + READING_VALID_FOR)
    }

    /// Whether the last reading has the answer of every running cluster.
    pub fn has_answers(&self) -> bool {
        self.announced_at.is_some_and(|at| self.read_at >= Some(at + ANSWER_WITHIN))
    }

    /// Decides on the deletion of an owner's unused objects, and has it announced if only that is missing.
    pub fn request_deletion(&mut self, owner: u64, now: Duration) -> Result<(), Wait> {
        if defect::has(Defect::ClaimsIgnored) {
            return Ok(());
        }
        if now > self.read_at.ok_or(Wait::Answers)? + READING_VALID_FOR {
            return Err(Wait::Unread);
        }

        let holders = self.others.values().filter(|other| other.is_in_force() && other.lists(owner));
        if let Some(holder) = holders.max_by_key(|other| (other.is_running(), other.lease_left())) {
            return Err(holder.wait());
        }
        if self.inherited_owners.contains(&owner) {
            return Err(Wait::Original { left: ESTABLISHED_LEASE.saturating_sub(self.inherited_for) });
        }
        if !self.has_answers() && !self.is_unwritable(now) {
            return Err(Wait::Answers);
        }
        if self.owners.last() != Some(&owner) && !self.site.daemons.are_a_majority() {
            return Err(Wait::Daemons(self.site.daemons));
        }

        // A clone of this process shares its claim, and learns of that only from a write.
        let is_stale = self.announced_at.take_if(|at| now > *at + WRITE_VALID_FOR).is_some();
        if is_stale { Err(Wait::Answers) } else { Ok(()) }
    }

    /// The leader of the cluster that these masters seem to be a copy of. They take no backups then.
    pub fn likely_original(&self) -> Option<String> {
        let is_in_doubt = !self.is_established() && !self.has_predecessor;
        let candidates = self.copies().filter(|other| other.claim.is_established && other.is_in_force());
        let original = candidates.max_by_key(|other| (other.is_running(), other.lease_left()));
        original.filter(|_| is_in_doubt).map(Other::leader)
    }

    /// The leader of another running cluster.
    pub fn running_copy(&self, must_be_established: bool) -> Option<String> {
        let mut running = self.copies().filter(|other| other.is_running());
        running.find(|other| other.claim.is_established || !must_be_established).map(Other::leader)
    }

    /// An operator has declared all other clusters gone. A claim that is written again is in force again.
    pub fn dismiss_others(&mut self) {
        self.others.values_mut().for_each(|other| other.is_dismissed = !other.is_predecessor);
        self.inherited_owners.clear();
        self.is_confirmed = true;
        self.stored = None;
    }

    /// The claims of earlier leaders, once this leader's claim protects as much as they do.
    pub fn superseded(&self) -> Vec<u64> {
        let Some(stored) = &self.stored else { return Vec::new() };
        let is_superseded = |other: &Other| {
            let is_corrupt = other.claim.owners.is_empty();
            let is_covered = stored.is_established || !other.claim.is_established || is_corrupt;
            other.is_predecessor && !other.is_in_force() && is_covered
        };
        self.others.iter().filter(|(_, other)| is_superseded(other)).map(|(id, _)| *id).collect()
    }

    /// One claim to delete. Any cluster may have been the production cluster, so time alone never deletes its
    /// objects. Nor does an operator, while the data that is newer than a restored backup is kept.
    pub fn next_leftover(&self, keeps_newer: bool) -> Option<Leftover> {
        let leftover = |(id, gone): (&u64, &Other)| {
            let is_private = |owner: &u64| {
                !self.owners.contains(owner)
                    && self.others.iter().all(|(other_id, other)| other_id == id || !other.lists(*owner))
            };
            let has_ended = gone.is_dismissed || gone.silence >= ESTABLISHED_LEASE;
            let may_delete_objects = gone.is_dismissed && !keeps_newer;
            let must_stay = gone.is_in_force() || (gone.has_left_objects && !may_delete_objects);
            if gone.is_predecessor || !has_ended || must_stay {
                return None;
            }

            let owners = gone.claim.owners.iter().copied().filter(is_private).collect();
            Some(Leftover { claim: *id, owners, may_delete_objects })
        };
        self.others.iter().find_map(leftover).filter(|_| self.is_established())
    }

    pub fn keep_leftover(&mut self, claim: u64) {
        self.others.entry(claim).and_modify(|other| other.has_left_objects = true);
    }

    /// The leader of a cluster that is gone, and whose own objects are kept.
    pub fn kept_leftover(&self) -> Option<String> {
        self.copies().find(|other| other.has_left_objects).map(Other::leader)
    }

    /// Whether a claim is recognised by this owner, which must then stay in the row.
    pub fn identifies_a_claim(&self, owner: u64) -> bool {
        self.id == Some(owner)
            || self.others.iter().any(|(id, other)| *id == owner || other.claim.owners.last() == Some(&owner))
    }
}
