//! `dfs quota`: sets, lists and removes the quotas of directories, and of users and groups below them.

use super::undo;
use crate::context::Context;
use crate::error::{About, CliError, print_error};
use crate::file_access::{Last, Remote, join};
use crate::format::accounts::{group_name, parse_group, parse_user, user_name};
use crate::output::table;
use crate::{Result, format, json};
use dfs_client::v1::{AccountUsage, Quota, SetAllowance};
use dfs_client::{FsResult, InodeNo};
use dfs_proto::posix::permissions;
use dfs_proto::quota::Account;
use dfs_proto::units::{SizeError, parse_bytes};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Set the limits of a directory, or of a user or group below it; one that is not given stays as it is
    Set {
        dir: OsString,
        #[command(flatten)]
        owner: Owner,
        #[command(flatten)]
        limits: Limits,
        /// Set them even if a lower history allowance deletes trash entries or versions
        #[arg(long)]
        force: bool,
    },
    /// List the quotas at and below a directory, with their use
    Ls {
        #[arg(default_value = "/")]
        dir: OsString,
        #[command(flatten)]
        owner: Owner,
    },
    /// Remove the limits of a directory, or of a user or group below it
    Rm {
        dir: OsString,
        #[command(flatten)]
        owner: Owner,
    },
}

#[derive(clap::Args, Debug)]
#[group(multiple = false)]
pub struct Owner {
    /// The quota of this user: a name or a number
    #[arg(long, value_parser = parse_user)]
    user: Option<Account>,
    /// The quota of this group: a name or a number
    #[arg(long, value_parser = parse_group)]
    group: Option<Account>,
    /// The default quota: that of each user who has none of their own in this directory
    #[arg(long)]
    each_user: bool,
}

impl Owner {
    fn account(&self) -> Option<Account> {
        if self.each_user { Some(Account::EachUser) } else { self.user.or(self.group) }
    }
}

#[derive(clap::Args, Debug)]
#[group(required = true, multiple = true)]
pub struct Limits {
    /// The limit on the allocated bytes, such as 100GiB
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    bytes: Option<u64>,
    /// The limit on the number of files and directories
    #[arg(long, value_name = "N")]
    files: Option<u64>,
    /// The limit on the trash, versions and snapshots that these files leave. A new quota's default: --bytes
    #[arg(long, value_name = "SIZE|off", value_parser = parse_history)]
    history: Option<SetAllowance>,
    /// The limit on the metadata rows of that history
    #[arg(long, value_name = "N")]
    history_rows: Option<u64>,
}

fn parse_history(text: &str) -> Result<SetAllowance, SizeError> {
    let off = text == "off";
    Ok(SetAllowance { off, bytes: (!off).then(|| parse_bytes(text)).transpose()?, rows: None })
}

pub async fn run(context: &Context, remote: &Remote, command: Command) -> Result {
    let (Command::Set { dir, owner, .. } | Command::Ls { dir, owner } | Command::Rm { dir, owner }) =
        &command;

    let dir = dir.as_bytes();
    let (place, attr) = remote.existing(dir, Last::Follow).await?;
    let ino = InodeNo(attr.ino);
    let owner = owner.account();
    let account = owner.unwrap_or(Account::All);

    match &command {
        Command::Set { limits, .. }
            if limits.history.zip(limits.history_rows).is_some_and(|(history, _)| history.off) =>
        {
            Err(CliError::Usage("--history off takes no --history-rows".to_owned()))
        }
        Command::Set { limits, .. }
            if account == Account::EachUser
                && (limits.history.is_some() || limits.history_rows.is_some()) =>
        {
            Err(CliError::Usage("--each-user takes no history allowance: give the directory one".to_owned()))
        }
        Command::Set { limits, force, .. } => {
            let outcome = set(remote, ino, account, limits, *force).await;
            let lines = [Line::new(dir, &undo::about_loss(outcome, &place.shown())?)];
            context.output.summary(&lines[0].usage, show(&lines).trim_end())
        }
        Command::Rm { .. } => {
            remote
                .client
                .set_quota(&remote.cred, ino, account, Quota::default(), None)
                .await
                .about(place.shown())?;
            let whose = match account {
                Account::User(uid) => format!(" for user {}", user_name(uid)),
                Account::Group(gid) => format!(" for group {}", group_name(gid)),
                Account::EachUser => " for each user".to_owned(),
                _ => String::new(),
            };
            context.output.summary(
                &json::Directory { path: json::Name::new(dir) },
                &format!("{} has no quota{whose} now", format::name(dir)),
            )
        }
        Command::Ls { .. } => {
            let mut lines = Vec::new();
            for entry in remote.client.quotas(&remote.cred, ino).await.about(place.shown())? {
                let line = Line::new(dir, &entry);
                if entry.account == Account::EachUser.number() {
                    lines.extend(users_with_default(remote, &line.path, owner).await?);
                }
                if owner.is_none_or(|owner| owner.number() == entry.account) {
                    lines.push(line);
                }
            }
            lines.sort_by_cached_key(|line| line.path.clone());

            // The leader omits the quotas that the user may not see.
            if lines.is_empty() {
                remote.client.access(&remote.cred, ino, permissions::EXEC).await.about(place.shown())?;
            }

            if context.output.json {
                return context.output.value(&lines.iter().map(|line| &line.usage).collect::<Vec<_>>());
            }

            if lines.is_empty() && ino != InodeNo::ROOT && !context.output.quiet {
                print_error("no quota is set at or below this directory; one above it may apply");
            }
            context.output.text(&show(&lines))
        }
    }
}

/// The users to whom a directory's default quota applies: the one who is asked for, or else those with files.
async fn users_with_default(remote: &Remote, path: &[u8], owner: Option<Account>) -> Result<Vec<Line>> {
    let users = match owner {
        Some(user @ Account::User(_)) => user..=user,
        Some(Account::EachUser) | None => Account::User(0)..=Account::User(u32::MAX),
        Some(_) => return Ok(Vec::new()),
    };

    let (place, attr) = remote.existing(path, Last::Follow).await?;
    let entries =
        remote.client.usage_by_account(&remote.cred, InodeNo(attr.ino), users).await.about(place.shown())?;
    Ok(entries.iter().filter(|entry| entry.is_default).map(|entry| Line::new(path, entry)).collect())
}

async fn set(
    remote: &Remote,
    dir: InodeNo,
    account: Account,
    limits: &Limits,
    force: bool,
) -> FsResult<AccountUsage> {
    let read = async || {
        let entries = remote.client.usage_by_account(&remote.cred, dir, account..=account).await;
        entries.map(|mut entries| entries.pop().unwrap_or_default())
    };

    let old = read().await?.tree.and_then(|tree| tree.quota).unwrap_or_default();
    let quota = Quota { bytes: limits.bytes.or(old.bytes), files: limits.files.or(old.files) };
    let with_rows = |rows| SetAllowance { rows: Some(rows), ..limits.history.unwrap_or_default() };
    let allowance = limits.history_rows.map(with_rows).or(limits.history);

    if force {
        remote.client.force_quota(&remote.cred, dir, account, quota, allowance).await?;
    } else {
        remote.client.set_quota(&remote.cred, dir, account, quota, allowance).await?;
    }
    read().await
}

struct Line {
    path: Vec<u8>,
    usage: json::Usage,
}

impl Line {
    fn new(top: &[u8], entry: &AccountUsage) -> Self {
        let below = entry.tree.as_ref().and_then(|tree| tree.path.get(1..)).unwrap_or_default();
        let path = if below.is_empty() { top.to_vec() } else { join(top, below) };
        Self { usage: json::Usage::of_account(&path, entry), path }
    }

    fn owner(&self) -> Option<String> {
        match &self.usage {
            json::Usage { each_user: Some(_), .. } => Some("each user".to_owned()),
            json::Usage { user: Some(name), default_quota: Some(_), .. } => {
                Some(format!("user:{name} (default)"))
            }
            json::Usage { user: Some(name), .. } => Some(format!("user:{name}")),
            json::Usage { group, .. } => group.as_ref().map(|name| format!("group:{name}")),
        }
    }

    /// None: it has only limits.
    fn counted(&self) -> Option<&json::Usage> {
        self.usage.each_user.is_none().then_some(&self.usage)
    }
}

/// A heading, whether the column is shown even if it is empty, and its cell in a line.
type Column = (&'static str, bool, fn(&Line) -> Option<String>);

const COLUMNS: &[Column] = &[
    (">SIZE", true, |line| line.counted()?.counted_bytes.map(format::size)),
    (">LIMIT", true, |line| line.usage.quota_bytes.map(format::size)),
    (">FILES", true, |line| line.counted()?.counted_files.map(|files| files.to_string())),
    (">LIMIT", true, |line| line.usage.quota_files.map(|files| files.to_string())),
    (">HISTORY", false, |line| line.usage.history_bytes.map(format::size)),
    (">LIMIT", false, |line| line.usage.quota_history_bytes.map(format::size)),
    (">ROWS", false, |line| line.usage.history_rows.map(|rows| rows.to_string())),
    (">LIMIT", false, |line| line.usage.quota_history_rows.map(|rows| rows.to_string())),
    ("OWNER", false, Line::owner),
    ("PATH", true, |line| Some(format::name(&line.path))),
];

fn show(lines: &[Line]) -> String {
    let is_shown = |(_, always, cell): &&Column| *always || lines.iter().any(|line| cell(line).is_some());
    let columns: Vec<_> = COLUMNS.iter().filter(is_shown).collect();

    let headings: Vec<_> = columns.iter().map(|(heading, ..)| *heading).collect();
    let row = |line| columns.iter().map(|(.., cell)| cell(line).unwrap_or_else(|| "-".to_owned())).collect();
    table(&headings, &lines.iter().map(row).collect::<Vec<Vec<String>>>())
}
