//! `dfs chown`: changes owners and groups.

use super::attributes::Targets;
use crate::Result;
use crate::context::Context;
use crate::file_access::{Last, Remote};
use dfs_client::v1::{Attr, Kind, SetAttr};
use nix::unistd::{Group, User};

#[derive(clap::Args, Debug)]
pub struct Args {
    /// Numbers, or names of this machine
    #[arg(value_name = "[USER][:GROUP]", value_parser = owner)]
    owner: (Option<u32>, Option<u32>),
    #[command(flatten)]
    targets: Targets,
}

fn owner(text: &str) -> std::result::Result<(Option<u32>, Option<u32>), String> {
    let (user, group) = text.split_once(':').unwrap_or((text, ""));
    let id = |name: &str, found: Option<u32>, kind: &str| match found
        .or_else(|| name.parse().ok().filter(|id| *id != u32::MAX))
    {
        None if !name.is_empty() => Err(format!("this machine has no {kind} '{name}'")),
        id => Ok(id),
    };
    let account = User::from_name(user).ok().flatten();
    let uid = id(user, account.as_ref().map(|user| user.uid.as_raw()), "user")?;
    let gid = id(group, Group::from_name(group).ok().flatten().map(|group| group.gid.as_raw()), "group")?;
    // "USER:" means the user's login group.
    let gid = gid.or(account.filter(|_| text.ends_with(':')).map(|user| user.gid.as_raw()));
    uid.or(gid).map(|_| (uid, gid)).ok_or_else(|| "expected a user or a group".to_owned())
}

pub async fn run(context: &Context, remote: &Remote, args: Args) -> Result {
    let (uid, gid) = args.owner;
    let change =
        |attr: &Attr| Some(SetAttr { uid, gid, kill_priv: attr.kind() != Kind::Dir, ..SetAttr::default() });
    args.targets
        .change(context, remote, if args.targets.recursive { Last::Keep } else { Last::Follow }, change)
        .await
}
