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
    #[error("this machine has no {kind} '{name}'")]
    Unknown { kind: &'static str, name: String },
    #[error("expected a user or a group")]
    Empty,
}

fn parse_owner(text: &str) -> Result<Owner, OwnerError> {
    let resolve = |name: &str, by_name: Option<u32>, kind| {
        let by_number = name.parse().ok().filter(|id| *id != u32::MAX);
        match by_name.or(by_number) {
            None if !name.is_empty() => Err(OwnerError::Unknown { kind, name: name.to_owned() }),
            id => Ok(id),
        }
    };

    let (user_name, group_name) = text.split_once(':').unwrap_or((text, ""));
    let user = User::from_name(user_name).ok().flatten();
    let group = Group::from_name(group_name).ok().flatten();
    let uid = resolve(user_name, user.as_ref().map(|user| user.uid.as_raw()), "user")?;
    let gid = resolve(group_name, group.map(|group| group.gid.as_raw()), "group")?;

    // "USER:" means the user's login group.
    let gid = gid.or(user.filter(|_| text.ends_with(':')).map(|user| user.gid.as_raw()));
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
