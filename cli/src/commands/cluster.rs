//! `dfs cluster`: raises the cluster's feature level. `cluster_setup.rs` has the other subcommands.

use super::cluster_setup;
use crate::admin::KeyFile;
use crate::context::Context;
use crate::error::CliError;
use crate::{Result, json};
use dfs_client::v1::{UpgradeReply, UpgradeRequest};
use dfs_proto::FeatureLevel;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Write the keys and settings of a new cluster, with this machine as its first master
    Init(cluster_setup::Init),
    /// Print a token with which machines can join
    Token(cluster_setup::Token),
    /// Join a cluster: obtain credentials, and write this machine's settings for the token's roles
    Join(cluster_setup::Join),
    /// Raise the feature level once every master, chunk daemon and client supports it; older programs cannot be used
    /// afterwards
    Upgrade {
        #[command(flatten)]
        key: KeyFile,
    },
}

pub async fn run(context: &Context, command: Command) -> Result {
    match command {
        Command::Init(args) => cluster_setup::init(context, &args),
        Command::Token(args) => cluster_setup::token(context, args).await,
        Command::Join(args) => cluster_setup::join(context, args).await,
        Command::Upgrade { key } => upgrade(context, &key).await,
    }
}

async fn upgrade(context: &Context, key: &KeyFile) -> Result {
    let answer = context.signing_admin(key)?.exchange(UpgradeRequest::default()).await?;

    // An older leader reports success at its own newest level.
    let UpgradeReply { previous_level, level } = answer.reply;
    if level == previous_level && level < FeatureLevel::NEWEST.get() {
        return Err(old_leader_error(&answer.leader, level));
    }

    let raised = level > previous_level;
    let line = if raised {
        format!("the feature level was raised from {previous_level} to {level}")
    } else {
        format!("the cluster is at feature level {level} already")
    };

    context.output.summary(&json::Upgrade { level, previous_level, raised }, &line)
}

fn old_leader_error(leader: &str, level: u32) -> CliError {
    CliError::Failed(format!(
        "{leader}: cannot raise the feature level: this master leads and supports only level {level}; \
         upgrade its dfs-master"
    ))
}
