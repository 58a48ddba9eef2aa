//! `dfs mirror`: copies a directory of another cluster into this one, and promotes the copy.

mod promote;
mod run;
mod settings;
mod sites;
mod status;
mod stranded;
mod verify;

use crate::Result;
use crate::context::Context;
use std::ffi::OsString;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Make a directory of this cluster a read-only copy of one in another
    Run(run::Args),
    /// Compare the last pass with its source by checksum
    Verify(sites::Pair),
    /// Show the mirrors into this cluster, and the snapshots that mirrors keep in it
    Status {
        /// Only those at and below this directory, with the settings and missing files of its last pass
        #[arg(value_name = "TARGET_DIR")]
        dir: Option<OsString>,
    },
    /// End a mirror, make its last pass writable, and apply its quotas and snapshot schedules
    Promote(promote::Args),
    /// After a failback, list the writes that this cluster never mirrored, and where each can be read
    Stranded {
        #[arg(value_name = "TARGET_DIR")]
        dir: OsString,
    },
}

pub async fn run(context: &Context, command: Command) -> Result {
    match command {
        Command::Run(args) => run::run(context, &args).await,
        Command::Verify(pair) => {
            sites::with_target(context, async |remote| verify::run(context, remote, &pair).await).await
        }
        Command::Status { dir } => {
            sites::with_target(context, async |remote| status::run(context, remote, dir).await).await
        }
        Command::Stranded { dir } => {
            sites::with_target(context, async |remote| stranded::run(context, remote, &dir).await).await
        }
        Command::Promote(args) => {
            sites::with_target(context, async |remote| promote::run(context, remote, &args).await).await
        }
    }
}
