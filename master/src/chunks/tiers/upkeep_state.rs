//! The state of the tier upkeep job (`backup/tier_upkeep/`), and the events by which conversions and
//! operators' commands bring its work forward.

use super::claims::Claimant;
use super::claims::plan::Wait;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long after a failed conversion the bucket is listed. An upload that ends even later is left to the
/// periodic listing.
const ABANDONED_AFTER: Duration = Duration::from_secs(15);

/// The upkeep of one tier in this term. Times are since boot, so at first everything is due.
#[derive(Default)]
pub struct UpkeepState {
    /// Why the last pass failed; empty if it did not.
    pub error: String,
    pub next_pass_at: Duration,
    pub next_listing_at: Duration,
    pub next_interim_at: Duration,
    /// When the last regular backup ended.
    pub backed_up_at: Duration,
    pub is_backup_requested: bool,
    /// Whether this leader has begun a backup since the last upload or change of keys.
    pub is_backed_up: bool,
    /// The version of the tiers' row for which expired backups were last deleted; 0: none.
    pub swept_version: u64,
    /// The owners whose expired backups, and whose abandoned uploads, the last listing had to leave.
    pub deferred_backups: Vec<u64>,
    pub deferred_uploads: Vec<u64>,
    /// Why the last pass left unused objects in the bucket.
    pub wait: Option<Wait>,
}

/// The state for each tier, behind leaf locks.
#[derive(Default)]
pub struct UpkeepStates {
    states: Mutex<BTreeMap<u32, UpkeepState>>,
    claimants: Mutex<BTreeMap<u32, Arc<Claimant>>>,
}

impl UpkeepStates {
    pub fn with<T>(&self, tier: u32, access: impl FnOnce(&mut UpkeepState) -> T) -> T {
        access(self.states.lock().entry(tier).or_default())
    }

    pub fn claimant(&self, tier: u32) -> Arc<Claimant> {
        Arc::clone(self.claimants.lock().entry(tier).or_insert_with(|| Arc::new(Claimant::new(tier))))
    }

    pub fn request_backup(&self, tier: u32) {
        self.with(tier, |state| state.is_backup_requested = true);
    }

    /// Has a tier backed up soon: its backups lack an upload, or its new settings.
    pub fn note_outdated(&self, tier: u32) {
        self.with(tier, |state| state.is_backed_up = false);
    }

    /// Has every tier backed up soon: its backups need a key that the operator may now destroy.
    pub fn note_new_keys(&self) {
        self.states.lock().values_mut().for_each(|state| state.is_backed_up = false);
    }

    /// Has a tier listed soon: it may have the objects of an abandoned upload.
    pub fn note_abandoned(&self, tier: u32, now: Duration) {
        self.with(tier, |state| state.next_listing_at = state.next_listing_at.min(now + ABANDONED_AFTER));
    }

    /// Ends all pauses and clears the error.
    pub fn retry_now(&self, tier: u32) {
        self.with(tier, |state| {
            *state = UpkeepState {
                is_backup_requested: state.is_backup_requested,
                backed_up_at: state.backed_up_at,
                is_backed_up: state.is_backed_up,
                wait: state.wait.take(),
                ..UpkeepState::default()
            };
        });
    }
}
