//! `dfs access set`: changes the root and the groups of an identity.

use super::root::find_root;
use crate::commands::admin_session::with_admin;
use crate::commands::user::parse_dir;
use crate::context::Context;
use crate::error::CliError;
use crate::format::accounts::describe_user;
use crate::{Result, format, json};
use dfs_client::users::{Layout, Users};
use dfs_client::v1::ChangeIdentityRequest;
use dfs_proto::access::check_name;
use std::ffi::OsString;

#[derive(clap::Args, Debug)]
pub struct Args {
    /// The identity's name
    #[arg(value_parser = check_name)]
    name: String,
    #[command(flatten)]
    changes: Changes,
    /// The cluster's directory of teams, for the names of groups that this machine does not know
    #[arg(long, value_name = "DIR", default_value_t = Layout::default().teams, value_parser = parse_dir)]
    teams: String,
}

#[derive(clap::Args, Debug)]
#[group(required = true, multiple = true)]
struct Changes {
    /// Confine it to this directory; /: to none
    #[arg(long, value_name = "DIR")]
    path: Option<OsString>,
    /// Replace all its groups, by name or number. The first is the primary one
    #[arg(long, value_name = "GROUP,…", value_delimiter = ',')]
    #[arg(conflicts_with_all = ["add_group", "remove_group"])]
    groups: Vec<String>,
    /// Add groups
    #[arg(long, value_name = "GROUP,…", value_delimiter = ',')]
    add_group: Vec<String>,
    /// Remove groups. If the primary one goes, the next takes its place
    #[arg(long, value_name = "GROUP,…", value_delimiter = ',')]
    remove_group: Vec<String>,
}

async fn gids(users: &Users, groups: &[String]) -> Result<Vec<u32>> {
    let mut gids = Vec::new();
    for group in groups {
        gids.push(users.gid(group).await?);
    }
    Ok(gids)
}

pub async fn run(context: &Context, args: Args) -> Result {
    let Args { name, changes, teams } = args;
    let (root, path) = match changes.path {
        Some(path) => find_root(context, path).await?,
        None => Default::default(),
    };

    let (row, now_ms) = with_admin(context, async |fs, _| {
        let users = Users::new(fs.clone(), None, Layout { teams, ..Layout::default() });
        let request = ChangeIdentityRequest {
            name,
            root,
            path: path.into(),
            groups: gids(&users, &changes.groups).await?,
            added_groups: gids(&users, &changes.add_group).await?,
            removed_groups: gids(&users, &changes.remove_group).await?,
        };
        if request.added_groups.iter().any(|gid| request.removed_groups.contains(gid)) {
            return Err(CliError::Usage("a group is both added and removed".to_owned()));
        }
        Ok((context.admin()?.call(request).await?, fs.now().millis()))
    })
    .await?;

    let identity = json::Identity::new(&row, now_ms);
    let user = row.user.as_ref().map(|user| format!(", as {}", describe_user(user))).unwrap_or_default();
    let line = format!("{} has the directory {}{user}", row.name, format::name(identity.path.as_bytes()));
    context.output.summary(&identity, &line)
}
