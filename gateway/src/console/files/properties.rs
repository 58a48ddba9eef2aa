//! The owner, the permissions and the policy of one file or folder.

use crate::console::messages::{Form, Json, PathRequest, Reply, millis};
use crate::console::request::{Value, request};
use crate::console::user::User;
use crate::console::user_database::look_up;
use crate::files;
use crate::http::{Failure, Field};
use dfs_client::InodeNo;
use dfs_client::users::accounts::{self, AccountError};
use dfs_client::v1::{Attr, SetAttr};
use dfs_proto::posix::credentials::PRIVILEGED;
use hyper::StatusCode;
use s3s::StdError;
use schemars::JsonSchema;
use serde::Serialize;

const MODE_MAX: u32 = 0o7777;

#[derive(Serialize, JsonSchema)]
pub struct Properties {
    uid: u32,
    gid: u32,
    /// The name of `uid` on the gateway's machine.
    user: Option<String>,
    /// The name of `gid` there.
    group: Option<String>,
    /// In octal.
    mode: String,
    /// It has an access control list, and the group's bits limit the entries of that.
    acl: bool,
    created: Option<i64>,
    modified: Option<i64>,
    /// Whether the user may change its mode and its policy.
    changeable: bool,
    /// 0: the cluster's default.
    replicas: u32,
    /// 0: the cluster's default.
    min_replicas: u32,
    erasure: Option<String>,
    /// The storage class for new data.
    class: Option<String>,
    versions: u32,
}

pub async fn describe(user: User, Form(request): Form<PathRequest>) -> Reply<Properties> {
    let inode = user.managed_inode(&request.path).await?;
    let attr = inode.attr();
    let is_read_only = user.tenant.delegation.identity.read_only || !InodeNo(attr.ino).is_live();

    let Attr { uid, gid, .. } = *attr;
    let owner = look_up(move || accounts::user_name(uid)).await;
    let group = look_up(move || accounts::group_name(gid)).await;

    Ok(Json(Properties {
        uid,
        gid,
        user: owner,
        group,
        mode: format!("{:04o}", attr.mode),
        acl: attr.has_acl,
        created: millis(attr.btime),
        modified: millis(attr.mtime),
        changeable: !is_read_only && (user.is_admin() || files::owns(&user.fs, &inode)),
        replicas: attr.replicas,
        min_replicas: attr.min_replicas,
        erasure: attr.erasure.map(|code| code.to_string()),
        class: attr.classes.and_then(|policy| policy.hot().name()),
        versions: attr.versions,
    }))
}

struct Mode(u32);

impl Value for Mode {
    fn parse(text: &str) -> Result<Self, StdError> {
        let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= MODE_MAX);
        Ok(Self(mode.ok_or("expected an octal number, such as 644")?))
    }
}

/// A user or a group, as it was typed.
struct Account(String);

impl Value for Account {
    fn parse(text: &str) -> Result<Self, StdError> {
        Ok(Self(text.to_owned()))
    }
}

async fn number_of(
    account: Option<Account>,
    find: fn(&str) -> Result<u32, AccountError>,
) -> Result<Option<u32>, Failure> {
    let Some(Account(text)) = account else { return Ok(None) };
    let found = look_up(move || find(&text)).await;
    found.map(Some).map_err(|error| Failure::bad_request(error.to_string()))
}

request! {
    pub struct PermissionsRequest {
        /// A file or a folder. What lies below a folder stays as it is.
        path: Vec<u8>,
        /// The new owner: a number, or a name on the gateway's machine.
        uid: Field<Account>,
        /// The new group, likewise.
        gid: Field<Account>,
        /// The new mode, in octal.
        mode: Field<Mode>,
    }
}

pub async fn change(user: User, Form(request): Form<PermissionsRequest>) -> Reply {
    super::check_new_path(&request.path)?;
    let mode = request.mode?.map(|Mode(mode)| mode);
    let uid = number_of(request.uid?, accounts::uid).await?;
    let gid = number_of(request.gid?, accounts::gid).await?;
    let change = SetAttr { uid, gid, mode, ..SetAttr::default() };

    // A secret key that acts as root must not give root's rights on the machines that mount.
    let inode = user.managed_inode(&request.path).await?;
    let confers_rights = !inode.is_file() || mode.is_some_and(|mode| mode & PRIVILEGED != 0);
    if confers_rights && !inode.is_dir() {
        let line = "Special files, and a file's set-user-id and set-group-id bits, are set through a mount.";
        return Err(Failure::new(StatusCode::FORBIDDEN, line));
    }

    inode.set(change).await?;
    Ok(Json(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mode_is_octal() {
        let modes =
            ["644", "02775", "8", "17777", "rw"].map(|text| Mode::parse(text).ok().map(|mode| mode.0));
        assert_eq!(modes, [Some(0o644), Some(0o2775), None, None, None]);
    }
}
