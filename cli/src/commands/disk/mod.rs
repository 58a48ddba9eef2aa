//! `dfs disk`: lists, adds, classifies, drains and removes the disks of chunk daemons.

mod add;

use super::drain_wait::{DrainWait, Unfinished};
use super::node::names;
use crate::admin::KeyFile;
use crate::context::Context;
use crate::error::CliError;
use crate::output::table;
use crate::{Result, format, json};
use dfs_client::v1::{ChangeDiskRequest, DirState, Disk, DiskChange, ListDisksRequest};
use dfs_proto::storage::StorageClass;
use std::path::Path;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// List the disks of all chunk daemons, with their use, errors and latency
    Ls,
    /// Add a disk to the chunk daemon on this machine, or replace a failed one
    Add(add::Args),
    /// Set the storage class of a disk
    Set {
        #[command(flatten)]
        disk: Name,
        /// A name such as ssd or hdd, or `none`
        #[arg(long, value_name = "CLASS")]
        class: StorageClass,
    },
    /// Place no new chunks on a disk, and move its chunks to the daemon's other disks
    Drain {
        #[command(flatten)]
        disk: Name,
        #[command(flatten)]
        wait: DrainWait,
    },
    /// Use a draining or drained disk again
    Undrain {
        #[command(flatten)]
        disk: Name,
    },
    /// Stop using a drained or failed disk, so that it can be pulled
    Remove {
        #[command(flatten)]
        disk: Name,
        /// Also a failed disk whose replicas have not all been replaced; data that only it has is lost
        #[arg(long)]
        force: bool,
    },
}

#[derive(clap::Args, Debug)]
pub struct Name {
    /// NODE:DIR, with a chunk daemon's number, address or host; or DIR alone, if only one daemon has it
    #[arg(value_name = "DISK")]
    name: String,
    #[command(flatten)]
    key: KeyFile,
}

pub async fn run(context: &Context, command: Command) -> Result {
    let (name, change, force, wait) = match command {
        Command::Ls => return print(context, &list(context).await?),
        Command::Add(args) => return add::run(context, args).await,
        Command::Set { disk, class } => return set_class(context, &disk, class).await,
        Command::Drain { disk, wait } => (disk, DiskChange::Drain, false, wait),
        Command::Undrain { disk } => (disk, DiskChange::Undrain, false, DrainWait::default()),
        Command::Remove { disk, force } => (disk, DiskChange::Remove, force, DrainWait::default()),
    };

    let (node, path) = find(context, &name.name).await?;
    let request =
        ChangeDiskRequest { node, path: path.clone(), change: change.into(), force, ..Default::default() };
    context.signing_admin(&name.key)?.call(request).await?;
    let is_empty = wait
        .until_empty(context, async || list(context).await, |disks| unfinished(disks, node, &path))
        .await?;

    let state = match change {
        DiskChange::Drain if is_empty => "drained",
        DiskChange::Drain => "draining",
        DiskChange::Remove => "removed",
        DiskChange::Undrain | DiskChange::SetClass | DiskChange::None => "in use",
    };
    let line = format!("disk {} is {state}", shown(node, &path));
    context.output.summary(&json::DiskChange { node: format::node_id(node), path, state }, &line)
}

async fn set_class(context: &Context, name: &Name, class: StorageClass) -> Result {
    let (node, path) = find(context, &name.name).await?;
    let change = DiskChange::SetClass.into();
    let request =
        ChangeDiskRequest { node, path: path.clone(), change, class: class.0, ..Default::default() };
    context.signing_admin(&name.key)?.call(request).await?;

    let line = format!("the class of disk {} is {class}", shown(node, &path));
    context.output.summary(&json::DiskClass { node: format::node_id(node), path, class: class.name() }, &line)
}

async fn list(context: &Context) -> Result<Vec<Disk>> {
    Ok(context.admin()?.call(ListDisksRequest {}).await?.disks)
}

fn shown(node: u64, path: &str) -> String {
    format!("{}:{}", format::node_id(node), format::name(path.as_bytes()))
}

fn dir_at<'d>(disk: &'d Disk, path: &str) -> Option<&'d DirState> {
    disk.dir.as_ref().filter(|dir| Path::new(&dir.path) == Path::new(path))
}

/// The daemon and the directory in a disk's name. An address has colons too.
fn split(name: &str) -> (Option<&str>, &str) {
    match name.find(":/").or_else(|| name.rfind(':')) {
        Some(at) if !name.starts_with('/') => (Some(&name[..at]), &name[at + 1..]),
        _ => (None, name),
    }
}

/// The daemon's number, and the path as the daemon spells it.
async fn find(context: &Context, name: &str) -> Result<(u64, String)> {
    let (daemon, path) = split(name);
    let status = context.status().await?;
    let daemons =
        daemon.map_or_else(|| status.nodes.iter().collect(), |daemon| names::daemons(&status.nodes, daemon));

    let disks = list(context).await?;
    let of_daemons = disks.iter().filter(|disk| daemons.iter().any(|daemon| daemon.node == disk.node));
    let found: Vec<_> = of_daemons.filter_map(|disk| Some((disk.node, dir_at(disk, path)?))).collect();
    match found[..] {
        [(node, dir)] => Ok((node, dir.path.clone())),
        [] => Err(CliError::Failed(format!("there is no disk {name}: see `dfs disk ls`"))),
        _ => Err(CliError::Failed(format!("several chunk daemons have {name}: name one, as in NODE:{path}"))),
    }
}

fn unfinished(disks: &[Disk], node: u64, path: &str) -> Result<Option<Unfinished>> {
    let name = shown(node, path);
    let mut reported = disks.iter().filter(|disk| disk.node == node && disk.is_current).peekable();
    let is_reported = reported.peek().is_some();

    let (state, obstacle) = match reported.find_map(|disk| dir_at(disk, path)) {
        Some(dir) if dir.failed => return Err(CliError::Failed(format!("disk {name} has failed"))),
        Some(dir) if dir.drained => return Ok(None),
        Some(dir) if dir.draining => {
            (format!("still has {}", format::size(dir.used_bytes)), dir.problem.clone())
        }
        Some(_) => return Err(CliError::Failed(format!("the drain of disk {name} was cancelled"))),
        None if is_reported => return Err(CliError::Failed(format!("disk {name} was removed meanwhile"))),
        None => ("belongs to a silent daemon".to_owned(), String::new()),
    };
    Ok(Some(Unfinished { state: format!("disk {name} {state}"), obstacle }))
}

fn print(context: &Context, disks: &[Disk]) -> Result {
    let disks: Vec<json::Disk> = json::list(disks);
    if context.output.json {
        return context.output.value(&disks);
    }

    let text = |text: &str| format::name(text.as_bytes());
    let row = |disk: &json::Disk| {
        vec![
            disk.node.clone(),
            text(&disk.host),
            text(&disk.path),
            disk.class.clone().unwrap_or_else(|| "-".to_owned()),
            disk.state.to_owned(),
            format::size(disk.total_bytes),
            format::size(disk.used_bytes),
            format::size(disk.free_bytes),
            disk.errors.to_string(),
            format::latency(disk.read_micros),
            format::latency(disk.write_micros),
        ]
    };
    let note = |disk: &json::Disk| {
        Some(format!("\n{}:{}: {}\n", disk.node, text(&disk.path), text(disk.problem.as_ref()?)))
    };

    let headings =
        ["NODE", "HOST", "DIR", "CLASS", "STATE", ">SIZE", ">USED", ">FREE", ">ERRORS", ">READ", ">WRITE"];
    let notes: String = disks.iter().filter_map(note).collect();
    context.output.text(&(table(&headings, &disks.iter().map(row).collect::<Vec<_>>()) + &notes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_split_behind_its_daemon() {
        assert_eq!(split("/srv/a:/b"), (None, "/srv/a:/b"));
        assert_eq!(split("host:/srv/a:b"), (Some("host"), "/srv/a:b"));
        assert_eq!(split("[::1]:7200:/srv"), (Some("[::1]:7200"), "/srv"));
        assert_eq!(split("host:relative"), (Some("host"), "relative"));
    }
}
