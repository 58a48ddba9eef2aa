//! The command line of `dfs`, and the dispatch to one module for each subcommand.

mod access;
mod admin_session;
mod alerts;
mod append;
mod attributes;
mod audit;
mod backup;
mod bench;
mod cache;
mod cat;
mod cd;
mod chmod;
mod chown;
mod class_options;
mod client;
mod cluster;
mod cluster_setup;
mod completions;
mod cp;
mod credential_file;
mod df;
mod disk;
mod doctor;
mod drain_wait;
mod du;
mod fsck;
mod gc;
mod get;
mod health;
mod jobs;
mod keys;
mod limit;
mod ln;
mod logs;
mod ls;
mod master;
mod mirror;
mod mkdir;
mod mv;
mod node;
mod put;
mod quota;
mod rm;
mod set;
mod snapshot;
mod snapshot_diff;
mod stat;
mod status;
mod storage;
mod sync;
mod tier;
mod top;
mod trash;
mod tree;
mod undo;
mod user;
mod versions;
mod warm;
mod watch;

use crate::context::Context;
use crate::output::Output;
use crate::{Result, arguments, json, local};
use clap::{CommandFactory, Parser, Subcommand};
use dfs_client::discovery::Choices;
use dfs_env::Env;
use std::ffi::OsString;
use std::path::PathBuf;

const AFTER_HELP: &str = "\
Settings are read from ~/.config/dfs/config.toml, if there is one, else from /etc/dfs/client.toml;
/etc/dfs/client.toml.example explains every key. DFS_MASTERS, DFS_CREDENTIAL and DFS_AUTHORITY override them.

Exit status: 0 success; 1 failure, possibly partial; 2 invalid arguments or settings.";

/// Works with the files of a dfs cluster without mounting it, and shows the cluster's state.
#[derive(Parser, Debug)]
#[command(name = "dfs", version, after_help = AFTER_HELP, max_term_width = 100)]
pub struct Cli {
    /// Addresses of the masters, separated by commas
    #[arg(long, global = true, env = "DFS_MASTERS", value_name = "HOST:PORT,…")]
    pub masters: Option<String>,
    /// The credential file; overrides DFS_CREDENTIAL and the settings
    #[arg(long, global = true, value_name = "FILE")]
    credential: Option<PathBuf>,
    /// The settings file, instead of the default ones
    #[arg(long, global = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
    /// No progress bars and no summaries
    #[arg(short, long, global = true)]
    quiet: bool,
    /// How long to wait for the cluster, in seconds or as in 5m (default: 10 to connect, 60 for an operation)
    #[arg(long, global = true, value_name = "SECONDS", value_parser = arguments::seconds::<1, 86_400>)]
    timeout: Option<u64>,
    /// Log to standard error
    #[arg(long, global = true)]
    pub verbose: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Copy local files, trees (-r) or standard input (-) into the cluster
    Put(put::Args),
    /// Copy files or trees (-r) out of the cluster, or a file to standard output (-)
    #[command(override_usage = "dfs get [OPTIONS] <REMOTE>\n       dfs get [OPTIONS] <REMOTE>... <LOCAL>")]
    Get(get::Args),
    /// Write files to standard output
    Cat(cat::Args),
    /// Add a local file or standard input (-) to the end of a file
    Append(append::Args),
    /// List directories
    Ls(ls::Args),
    /// Show a directory and everything below it
    Tree(tree::Args),
    /// Remove files, or directories and their contents (-r)
    Rm(rm::Args),
    /// Make directories
    Mkdir(mkdir::Args),
    /// Rename files and directories, or move them into a directory
    Mv(mv::Args),
    /// Copy files or trees (-r) inside the cluster, by reference: no data is moved
    Cp(cp::Args),
    /// Make hard links, or symbolic links (-s)
    Ln(ln::Args),
    /// Change the permissions of files
    Chmod(chmod::Args),
    /// Change the owner and the group of files
    Chown(chown::Args),
    /// Set the directory at which the relative paths of this shell start
    Cd(cd::Args),
    /// Show the directory at which your relative paths start
    Pwd,
    /// Show the attributes of files
    Stat(stat::Args),
    /// Set the storage policy of files and directories: replicas, erasure code, tier, chunk size, versions,
    /// trash, auditing
    Set(set::Args),
    /// Add, list and remove cloud tiers, and back up the metadata to them
    #[command(subcommand)]
    Tier(tier::Command),
    /// Bring tiered data back to the chunk daemons for a while
    Warm(warm::Args),
    /// Fill a mount's disk cache
    #[command(subcommand)]
    Cache(cache::Command),
    /// Show used and free space
    Df(df::Args),
    /// Show the size of directory trees at once
    Du(du::Args),
    /// Take, compare, restore and schedule snapshots of directories
    #[command(subcommand)]
    Snapshot(snapshot::Command),
    /// Copy a directory of another cluster into this one, once or continuously
    #[command(subcommand)]
    Mirror(mirror::Command),
    /// List and restore removed files
    #[command(subcommand)]
    Trash(trash::Command),
    /// List, read and restore earlier contents of a file
    #[command(subcommand)]
    Versions(versions::Command),
    /// Print each change below a directory, from any machine
    Watch(watch::Args),
    /// Limit the bytes and files below directories
    #[command(subcommand)]
    Quota(quota::Command),
    /// Show the state of the cluster
    Status(status::Args),
    /// Check the cluster. Exit status: 0 healthy; 1 degraded; 3 data is unavailable, or no leader answers
    Health,
    /// Show the busiest clients, users and directories, and the load of each chunk daemon
    Top(top::Args),
    /// Show the recent log lines of all masters and chunk daemons, or change their log level
    Logs(logs::Args),
    /// Read, follow and verify the audit log
    Audit(audit::Args),
    /// List and clear intrusion alerts
    Alerts(alerts::Args),
    /// List the leader's background jobs, with their progress and last errors
    Jobs(jobs::Args),
    /// Show and manage the chunk daemons
    #[command(subcommand)]
    Node(node::Command),
    /// Show, add, drain and remove the disks of chunk daemons
    #[command(subcommand)]
    Disk(disk::Command),
    /// Cap the bandwidth or the operations of an identity or a user
    #[command(subcommand)]
    Limit(limit::Command),
    /// Show, add and remove masters
    #[command(subcommand)]
    Master(master::Command),
    /// Show, take and verify backups of the metadata; `dfs-master backup` writes one to a file
    #[command(subcommand)]
    Backup(backup::Command),
    /// Add, list and remove users, each with a home, a quota and an identity
    #[command(subcommand)]
    User(user::Command),
    /// Create, change, list and revoke identities
    #[command(subcommand)]
    Access(access::Command),
    /// Create, join and upgrade a cluster
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Check the metadata and every replica while the cluster is online
    Fsck(fsck::Args),
    /// Compact sparse chunks now, or report the reclaimable space
    Gc(gc::Args),
    /// Enable encryption at rest, rotate its keys, and show the data under each key
    #[command(subcommand)]
    Keys(keys::Command),
    /// Manage the clients
    #[command(subcommand)]
    Client(client::Command),
    /// Flush everything that was written through a mount to durable storage
    Sync(sync::Args),
    /// Start or stop a whole cluster on this machine
    #[command(subcommand)]
    Local(local::Command),
    /// Check this machine and its connection to the cluster, and say how to fix each problem
    Doctor,
    /// Measure the speed of streams and small files in a directory
    Bench(bench::Args),
    /// Print the completion script for a shell
    Completions { shell: clap_complete::Shell },
    /// Write the man pages to a directory
    #[command(hide = true)]
    ManPages { dir: PathBuf },
    /// Print the JSON Schema of each command's output
    #[command(hide = true)]
    JsonSchema,
}

impl Command {
    /// The arguments that may be paths of the cluster.
    fn remote_operands(&self) -> Vec<OsString> {
        match self {
            Self::Put(put::Args { target, .. }) | Self::Append(append::Args { target, .. }) => {
                vec![target.clone()]
            }
            Self::Get(get::Args { paths, .. }) => paths[..paths.len().max(2) - 1].to_vec(),
            _ => std::env::args_os().skip(1).collect(),
        }
    }

    /// Whether a user can run it with the rights that a mount gives.
    const fn is_personal(&self) -> bool {
        matches!(
            self,
            Self::Put(_)
                | Self::Get(_)
                | Self::Cat(_)
                | Self::Append(_)
                | Self::Ls(_)
                | Self::Tree(_)
                | Self::Rm(_)
                | Self::Mkdir(_)
                | Self::Mv(_)
                | Self::Cp(_)
                | Self::Ln(_)
                | Self::Chmod(_)
                | Self::Chown(_)
                | Self::Cd(_)
                | Self::Pwd
                | Self::Stat(_)
                | Self::Set(_)
                | Self::Warm(_)
                | Self::Df(_)
                | Self::Du(_)
                | Self::Snapshot(_)
                | Self::Trash(_)
                | Self::Versions(_)
                | Self::Quota(_)
                | Self::Top(_)
                | Self::Watch(_)
                | Self::Bench(_)
        )
    }
}

/// Runs the command that the command line names.
pub async fn run(cli: Cli) -> Result {
    let output = Output { json: cli.json, quiet: cli.quiet };
    let mut context = Context {
        env: Env::real(),
        output,
        choices: Choices {
            masters: cli.masters,
            credential: cli.credential,
            config_file: cli.config,
            timeout_s: cli.timeout,
        },
        through_mount: None,
    };
    if cli.command.is_personal() {
        Box::pin(context.fall_back_to_mount(&cli.command.remote_operands())).await?;
    }

    match cli.command {
        Command::Access(command) => Box::pin(access::run(&context, command)).await,
        Command::User(command) => Box::pin(user::run(&context, command)).await,
        Command::Put(args) => put::run(&context, args).await,
        Command::Get(args) => get::run(&context, args).await,
        Command::Cat(args) => cat::run(&context, args).await,
        Command::Append(args) => append::run(&context, args).await,
        Command::Ls(args) => ls::run(&context, args).await,
        Command::Tree(args) => tree::run(&context, args).await,
        Command::Rm(args) => rm::run(&context, args).await,
        Command::Mkdir(args) => mkdir::run(&context, args).await,
        Command::Mv(args) => mv::run(&context, args).await,
        Command::Cp(args) => context.with_remote(async |remote| cp::run(&context, remote, args).await).await,
        Command::Ln(args) => context.with_remote(async |remote| ln::run(&context, remote, args).await).await,
        Command::Chmod(args) => {
            context.with_remote(async |remote| chmod::run(&context, remote, args).await).await
        }
        Command::Chown(args) => {
            context.with_remote(async |remote| chown::run(&context, remote, args).await).await
        }
        Command::Cd(args) => context.with_remote(async |remote| cd::run(&context, remote, args).await).await,
        Command::Pwd => context.with_remote(async |remote| cd::pwd(&context, remote).await).await,
        Command::Local(command) => return local::run(output, command),
        Command::Cache(command) => return cache::run(output, command),
        Command::Doctor => doctor::run(&mut context).await,
        Command::Bench(args) => bench::run(&context, args).await,
        Command::Completions { shell } => return completions::script(output, Cli::command(), shell),
        Command::ManPages { dir } => return completions::man_pages(Cli::command(), &dir),
        Command::JsonSchema => return output.value(&json::catalog::Catalog::generate()),
        Command::Stat(args) => stat::run(&context, args).await,
        Command::Set(args) => set::run(&context, args).await,
        Command::Tier(command) => tier::run(&context, command).await,
        Command::Warm(args) => {
            context.with_remote(async |remote| warm::run(&context, remote, args).await).await
        }
        Command::Df(args) => df::run(&context, args).await,
        Command::Du(args) => context.with_remote(async |remote| du::run(&context, remote, args).await).await,
        Command::Snapshot(args) => {
            context.with_remote(async |remote| snapshot::run(&context, remote, args).await).await
        }
        Command::Trash(args) => {
            context.with_remote(async |remote| trash::run(&context, remote, args).await).await
        }
        Command::Versions(args) => {
            context.with_remote(async |remote| versions::run(&context, remote, args).await).await
        }
        Command::Quota(args) => {
            context.with_remote(async |remote| quota::run(&context, remote, args).await).await
        }
        Command::Watch(args) => watch::run(&context, args).await,
        Command::Mirror(command) => Box::pin(mirror::run(&context, command)).await,
        Command::Status(args) => status::run(&context, args).await,
        Command::Health => health::run(&context).await,
        Command::Top(args) => top::run(&context, args).await,
        Command::Logs(args) => logs::run(&context, args).await,
        Command::Audit(args) => audit::run(&context, args).await,
        Command::Alerts(args) => alerts::run(&context, args).await,
        Command::Jobs(args) => jobs::run(&context, args).await,
        Command::Node(command) => node::run(&context, command).await,
        Command::Limit(command) => limit::run(&context, command).await,
        Command::Disk(command) => disk::run(&context, command).await,
        Command::Master(command) => master::run(&context, command).await,
        Command::Backup(command) => backup::run(&context, command).await,
        Command::Cluster(command) => cluster::run(&context, command).await,
        Command::Fsck(args) => fsck::run(&context, args).await,
        Command::Gc(args) => gc::run(&context, args).await,
        Command::Keys(command) => keys::run(&context, command).await,
        Command::Client(command) => client::run(&context, command).await,
        Command::Sync(args) => sync::run(&context, args).await,
    }?;

    if context.through_mount.is_none() {
        access::renew_if_due(&context).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }
}
