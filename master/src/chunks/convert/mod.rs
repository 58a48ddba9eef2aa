//! Conversion: rewrites the extents that are due for another form or class into a new chunk. It also compacts
//! chunks that have a form.
//!
//! ```text
//!   scanner ──▶ examine ──▶ queue ──▶ reserve ──▶ encode, upload or copy ──▶ read back ──▶ Relocate
//!                                        └── any failure, or a new leader ──▶ release, delete what was built
//! ```
//!
//! The old chunk is untouched until the new one is complete and verified (I16). It then follows the rules of
//! any unused chunk, so cached layouts and backups stay valid.
//!
//! The job sees only committed state, so buffered writes need no special handling. It copies stored bytes,
//! and skips a chunk that is not under the current data key. Re-encryption therefore comes first, and an
//! encrypted cluster uploads only ciphertext.

mod build;
mod error;
mod examine;
mod examined;
mod plan;
mod run;

pub use examine::{Examiner, complete_report, reexamine_file};
pub use run::Converter;

use parking_lot::{Mutex, MutexGuard};

/// The conversion queue, behind one lock that is taken before those of rewrites and tiers. After a
/// failover the scanner refills it.
#[derive(Default)]
pub struct Conversions {
    queue: Mutex<plan::Queue>,
}

impl Conversions {
    pub fn queue(&self) -> MutexGuard<'_, plan::Queue> {
        self.queue.lock()
    }
}
