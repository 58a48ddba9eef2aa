//! `dfs chown`: changes owners and groups.

use super::attributes::Targets;
use crate::Result;
use crate::context::Context;
use crate::file_access::{Last, Remote};
use dfs_client::users::accounts::{self, AccountError};
use dfs_client::v1::{Attr, Kind, SetAttr};

#[derive(clap::Args, Debug)]
pub struct Args {
    /// Numbers, or names of this machine
    #[arg(value_name = "[USER][:GROUP]", value_parser = parse_owner)]
    owner: Owner,
    #[command(flatten)]
    targets: Targets,
}

/// None leaves an id as it is.
#[derive(Clone, Copy, Debug)]
struct Owner {
    uid: Option<u32>,
    gid: Option<u32>,
}

#[derive(Debug, thiserror::Error)]
enum OwnerError {
    #[error(transparent)]
    Account(#[from] AccountError),
    #[error("expected a user or a group")]
    Empty,
}

fn parse_owner(text: &str) -> Result<Owner, OwnerError> {
    let (user, group) = text.split_once(':').unwrap_or((text, ""));
    let uid = if user.is_empty() { None } else { Some(accounts::uid(user)?) };
    let gid = if !group.is_empty() {
        Some(accounts::gid(group)?)
    } else if text.ends_with(':') {
        // "USER:" means the user's login group.
        accounts::user_named(user)?.map(|user| user.gid)
    } else {
        None
    };

    if uid.is_none() && gid.is_none() { Err(OwnerError::Empty) } else { Ok(Owner { uid, gid }) }
}

pub async fn run(context: &Context, remote: &Remote, args: Args) -> Result {
    let Owner { uid, gid } = args.owner;
    let change =
        |attr: &Attr| Some(SetAttr { uid, gid, kill_priv: attr.kind() != Kind::Dir, ..SetAttr::default() });
    args.targets
        .change(context, remote, if args.targets.recursive { Last::Keep } else { Last::Follow }, change)
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owners_are_written_as_for_chown() {
        let ids = |text| parse_owner(text).ok().map(|owner| (owner.uid, owner.gid));
        assert_eq!(ids("12:34"), Some((Some(12), Some(34))));
        assert_eq!(ids(":34"), Some((None, Some(34))));
        assert_eq!(ids("root"), Some((Some(0), None)));
        assert_eq!(ids("root:"), Some((Some(0), Some(0))));
        assert_eq!(["", ":", "no such user", "4294967295"].map(ids), [None; 4]);
    }
}
