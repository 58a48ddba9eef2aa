//! `dfs user`: adds, lists and removes users.

use super::admin_session::as_admin;
use super::credential_file::CredentialFile;
use crate::context::Context;
use crate::error::{CliError, print_error, reason};
use crate::format::accounts::{group_name, parse_uid};
use crate::output::table;
use crate::{Result, format, json};
use dfs_client::users::{Layout, NewUser, User, UserError, Users};
use dfs_proto::units::parse_bytes;
use std::path::PathBuf;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Make a private home, its quota and an identity. A repeat adds whatever is missing
    Add(Add),
    /// List the users, with their use of their homes
    Ls(Places),
    /// Revoke a user's identity. The home stays, with all its files
    Rm {
        name: String,
        #[command(flatten)]
        places: Places,
    },
}

#[derive(clap::Args, Debug)]
pub struct Add {
    /// The name of the home and of the identity
    name: String,
    /// The user's number (default: that of the name on this machine, or else a free one)
    #[arg(long, value_name = "UID", value_parser = parse_uid)]
    uid: Option<u32>,
    /// A group, by name or number, besides those that the name has on this machine. It may be repeated
    #[arg(long, value_delimiter = ',')]
    group: Vec<String>,
    /// The same, and give the group a directory that only its members can use
    #[arg(long, value_name = "GROUP", value_delimiter = ',', conflicts_with = "confine")]
    team: Vec<String>,
    /// The most data in the home, such as 100GiB
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    quota: Option<u64>,
    /// Let the identity see the home as /, and nothing else
    #[arg(long)]
    confine: bool,
    /// The credential file to create (default: NAME.credential)
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Also if somebody of another name has the uid
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    places: Places,
}

#[derive(clap::Args, Debug)]
pub struct Places {
    /// The cluster's directory of homes
    #[arg(long, value_name = "DIR", default_value_t = Layout::default().homes, value_parser = parse_dir)]
    homes: String,
    /// The cluster's directory of teams
    #[arg(long, value_name = "DIR", default_value_t = Layout::default().teams, value_parser = parse_dir)]
    teams: String,
}

impl Places {
    fn layout(&self) -> Layout {
        Layout { homes: self.homes.clone(), teams: self.teams.clone() }
    }
}

pub fn parse_dir(text: &str) -> Result<String, &'static str> {
    if !text.starts_with('/') || text.split('/').any(|name| matches!(name, "." | "..")) {
        return Err("expected a path from the cluster's /, without . and ..");
    }
    Ok(text.to_owned())
}

impl From<UserError> for CliError {
    fn from(error: UserError) -> Self {
        match error {
            UserError::Cluster(error) => Self::Failed(reason(&error)),
            error if error.is_bad_input() => Self::Usage(error.to_string()),
            error => Self::Failed(error.to_string()),
        }
    }
}

pub async fn run(context: &Context, command: Command) -> Result {
    let (Command::Add(Add { places, .. }) | Command::Ls(places) | Command::Rm { places, .. }) = &command;
    let layout = places.layout();

    as_admin(context, async |fs, admin| {
        let users = Users::new(fs, admin, layout);
        match command {
            Command::Add(args) => add(context, &users, args).await,
            Command::Ls(_) => list(context, &users).await,
            Command::Rm { name, .. } => remove(context, &users, name).await,
        }
    })
    .await
}

async fn add(context: &Context, users: &Users, args: Add) -> Result {
    let Add { name, uid, group, team, quota, confine, out, force, .. } = args;
    let lacks_identity = users.lacks_identity(&name).await?;
    let file = CredentialFile(out.unwrap_or_else(|| format!("{name}.credential").into()));
    let resumed = file.resume()?;
    let is_first_attempt = lacks_identity && resumed.is_none();
    let key = if is_first_attempt { Some(file.begin()?) } else { resumed };

    let new = NewUser { name, uid, groups: group, teams: team, quota, confine, force };
    let added = match users.add(new, key).await {
        Ok(added) => added,
        Err(UserError::Incomplete(error)) => {
            return Err(CliError::Failed(format!("{}; a repeat of the command continues", reason(&error))));
        }
        Err(refusal) => {
            if is_first_attempt {
                file.abandon()?;
            }
            return Err(refusal.into());
        }
    };

    let credential = added.credential.map(|text| file.finish(&text)).transpose()?;
    if let Some(warning) = added.warning {
        print_error(&format!("warning: {warning}"));
    }

    if context.output.json {
        return context
            .output
            .value(&json::AddedUser { person: json::Person::from(&added.user), credential });
    }
    if context.output.quiet {
        return Ok(());
    }

    let note = match credential {
        Some(path) => format!("{} is the credential; keep it private\n", format::name(path.as_bytes())),
        None if added.user.has_identity => String::new(),
        None => "It has no identity, because this command ran without a credential.\n".to_owned(),
    };
    context.output.text(&(show(&[added.user]) + &note))
}

async fn list(context: &Context, users: &Users) -> Result {
    let all = users.list().await.map_err(UserError::from)?;
    if context.output.json {
        return context.output.value(&json::list::<_, json::Person>(&all));
    }
    context.output.text(&show(&all))
}

fn show(users: &[User]) -> String {
    let row = |user: &User| {
        let groups: Vec<_> = user.cred.all_groups().map(group_name).collect();
        vec![
            user.name.clone(),
            user.cred.uid.to_string(),
            format::field(groups.join(",").as_bytes()),
            format::field(user.teams.join(",").as_bytes()),
            format::size(user.used_bytes),
            user.quota.map_or_else(|| "-".to_owned(), format::size),
            if user.has_identity { "active" } else { "-" }.to_owned(),
            format::name(user.home.as_bytes()),
        ]
    };

    let rows: Vec<_> = users.iter().map(row).collect();
    table(&["NAME", ">UID", "GROUPS", "TEAMS", ">SIZE", ">LIMIT", "IDENTITY", "HOME"], &rows)
}

async fn remove(context: &Context, users: &Users, name: String) -> Result {
    let removed = users.remove(&name).await?;

    let mut line = format!("{name} was removed{}", if removed.was_present { "" } else { " before" });
    if let Some(home) = &removed.home {
        line += &format!("; {} stays, with its files and its quota", format::name(home.as_bytes()));
    }
    context
        .output
        .summary(&json::RemovedUser { name, removed: removed.was_present, home: removed.home }, &line)
}
