//! The state of the tier upkeep job (`backup/tier_upkeep/`), and the events by which conversions and
//! operators' commands bring its work forward.

use parking_lot::Mutex;
use std::collections::BTreeMap;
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
}

/// The state for each tier, behind one leaf lock.
#[derive(Default)]
pub struct UpkeepStates(Mutex<BTreeMap<u32, UpkeepState>>);

impl UpkeepStates {
    pub fn with<T>(&self, tier: u32, access: impl FnOnce(&mut UpkeepState) -> T) -> T {
        access(self.0.lock().entry(tier).or_default())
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
        self.0.lock().values_mut().for_each(|state| state.is_backed_up = false);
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
                ..UpkeepState::default()
            };
        });
    }
}
