//! What `dfs cluster init` and `join` write for a machine's roles.

mod options;
mod pending_join;
mod role;
pub mod units;

pub use options::Options;
pub use pending_join::PendingJoin;
pub use role::{
    ADMIN_CREDENTIAL, CLIENT_CREDENTIAL, Existing, MachineFiles, MasterSecrets, daemon_user, list,
    make_private_dir, quoted,
};

use crate::Result;
use dfs_client::v1::Role;

/// Checks that the files of each role can be written, before a token is used. `joins`: the cluster exists, so
/// the machine may have been part of it.
pub fn prepare(options: &Options, roles: &[Role], joins: bool) -> Result<Vec<MachineFiles>> {
    options.check(roles)?;
    let mut all =
        roles.iter().map(|role| MachineFiles::new(options, *role, roles)).collect::<Result<Vec<_>>>()?;
    if options.start {
        units::check_start(&all)?;
    }

    for files in &mut all {
        if joins {
            files.existing = files.find_existing();
        }
        files.check_kept_settings(options)?;
        files.check(joins)?;
    }
    Ok(all)
}
