//! Early purges: the trash gives way where that frees space that a write needs.

mod plan;
mod run;

pub use run::EarlyPurge;
