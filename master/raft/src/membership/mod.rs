//! Group membership: bootstrap, reconfiguration, leadership transfer, and the readmission of a master that
//! has lost data.

pub(crate) mod admission_after_disk_loss;
pub(crate) mod bootstrap;
pub(crate) mod displacement;
pub(crate) mod leadership_transfer;
pub(crate) mod reachability;
pub(crate) mod reconfigure;
pub(crate) mod relocation;
pub(crate) mod rollback;
