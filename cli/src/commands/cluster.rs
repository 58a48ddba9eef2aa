//! `dfs cluster`: raises the cluster's feature level. `cluster_setup.rs` has the other subcommands.

use super::admin_request::KeyFile;
use super::{Context, cluster_setup};
use crate::Result;
use dfs_client::v1::{StatusReply, UpgradeReply, UpgradeRequest};
use dfs_proto::FeatureLevel;
use serde_json::json;
use tonic::{Code, Status};

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Write the keys and settings of a new cluster, with this machine as its first master
    Init(cluster_setup::Init),
    /// Print a single-use token with which one machine can join
    Token(cluster_setup::Token),
    /// Join a cluster: obtain a credential, and write this machine's settings for the token's role
    Join(cluster_setup::Join),
    /// Raise the feature level once every master and chunk daemon supports it; older programs cannot be used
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
    let reply = key.order(context, async |mut master, by| {
        let request = UpgradeRequest { now_ms: by.now_ms(), proof: by.sign("upgrade cluster", 0) };
        let reply = master.upgrade(request).await.map_err(|status| match status.code() {
            Code::Unimplemented => leader_is_old(1),
            _ => status,
        })?;

        // An older leader reports success at its own newest level.
        let UpgradeReply { previous_level, level } = *reply.get_ref();
        if level == previous_level && level < FeatureLevel::NEWEST.get() {
            return Err(leader_is_old(level));
        }
        Ok(reply)
    });

    let UpgradeReply { previous_level, level } = reply.await?.into_inner();
    let raised = level > previous_level;
    let line = if raised {
        format!("the feature level was raised from {previous_level} to {level}")
    } else {
        format!("the cluster is at feature level {level} already")
    };

    context
        .output
        .summary(&json!({"level": level, "previous_level": previous_level, "raised": raised}), &line)
}

fn leader_is_old(level: u32) -> Status {
    Status::failed_precondition(format!(
        "cannot raise the feature level: this master leads and supports only level {level}; upgrade its dfs-master"
    ))
}

/// Whether `dfs cluster upgrade` would raise the level now.
pub fn upgrade_available(status: &StatusReply) -> bool {
    status.level < status.max_level && status.upgrade_blockers.is_empty()
}

/// The lines of `dfs status` about the feature level.
pub fn level_lines(status: &StatusReply) -> String {
    let level = FeatureLevel::of(status.level);
    let newest = status.max_level;
    if upgrade_available(status) {
        format!("level     {level}; level {newest} is available: run `dfs cluster upgrade`\n")
    } else if status.level < newest {
        let blockers: Vec<String> =
            status.upgrade_blockers.iter().map(|line| format!("          {line}\n")).collect();
        format!("level     {level}; level {newest} is not available yet:\n{}", blockers.concat())
    } else if level < FeatureLevel::NEWEST {
        format!("level     {level}; the leader supports no newer one\n")
    } else {
        format!("level     {level}\n")
    }
}
