//! Creates an identity.
//!
//! Everything that can be checked is checked first. The folder comes next, because the identity names its
//! inode, and is removed again after a refusal. Once the identity exists, the call succeeds whatever else
//! fails: its answer has the only copy of the credential.

use super::folder::{Folder, Report};
use crate::console::messages::{Form, Json, Reply};
use crate::console::request::{Seconds, request};
use crate::console::user::User;
use crate::console::user_database::look_up;
use crate::http::{Failure, Field, explain};
use crate::now_ms;
use dfs_client::users::accounts;
use dfs_client::v1::{AccessKey, IdentityRow, Role};
use dfs_client::{Admin, Inode};
use dfs_proto::access::check_name;
use hyper::StatusCode;
use schemars::JsonSchema;
use serde::Serialize;

request! {
    pub struct CreateRequest {
        /// Up to 64 letters, digits or characters of `._-@`.
        name: String,
        /// The folder to which it is confined. Unless it is read-only, a missing one is created.
        path: Vec<u8>,
        /// The user that it acts as: `USER:GROUP,…` by numbers or by names of the gateway's machine, or such
        /// a name alone for all its groups. By default it can act as any user, root included.
        user: String,
        /// It may administer the cluster. This excludes all restrictions.
        admin: bool,
        /// It can change nothing.
        read_only: bool,
        /// How long it lasts, as in `30d`. By default it never expires.
        expires: Field<Seconds>,
    }
}

impl CreateRequest {
    /// The rule without its root, and the lifetime in milliseconds. It may block.
    fn check(self) -> Result<(IdentityRow, u64), Failure> {
        let name = check_name(&self.name).map_err(|rule| Failure::bad_request(format!("name: {rule}")))?;
        let user = if self.user.is_empty() { None } else { Some(accounts::cred(&self.user)) };
        let user = user.transpose().map_err(|error| Failure::bad_request(format!("user: {error}")))?;
        let is_restricted = user.is_some() || self.read_only || self.path.iter().any(|byte| *byte != b'/');

        let role = match (self.admin, &user) {
            (true, _) if is_restricted => {
                return Err(Failure::bad_request(
                    "An admin has the folder / and no user, and is not read-only.",
                ));
            }
            (true, _) => Role::Admin,
            (false, Some(_)) => Role::User,
            (false, None) => Role::Machine,
        };

        // The masters take 0 for "never", which only an empty field may mean.
        let lifetime_ms = self.expires?.map_or(0, |Seconds(seconds)| seconds.max(1).saturating_mul(1000));
        let rule = IdentityRow {
            name,
            role: role.into(),
            path: self.path.into(),
            read_only: self.read_only,
            user,
            ..IdentityRow::default()
        };
        Ok((rule, lifetime_ms))
    }
}

/// An identity that was just created.
#[derive(Serialize, JsonSchema)]
pub struct NewIdentity {
    /// Empty if it could not be read, which a warning then says.
    access_key: String,
    /// Likewise.
    secret_key: String,
    /// The text of its credential file. There is no other copy.
    credential: String,
    /// What was done to its folder.
    done: Vec<String>,
    /// What does not work yet, and why.
    warnings: Vec<String>,
}

/// Returns the folder and the credential.
async fn create_in(
    folder: &mut Folder,
    admin: &Admin,
    rule: &IdentityRow,
    lifetime_ms: u64,
) -> Result<(Inode, String), Failure> {
    if !rule.read_only {
        folder.create_if_missing().await?;
    }
    let dir = folder.open().await?;
    let credential =
        admin.create_identity(IdentityRow { root: dir.attr().ino, ..rule.clone() }, lifetime_ms).await?;
    Ok((dir, credential))
}

/// Takes back what it can, and adds to the failure what remains.
async fn undo(failure: Failure, folder: &mut Folder, name: &str) -> Failure {
    let outcome = if failure.status() == StatusCode::SERVICE_UNAVAILABLE {
        format!("If {name} is listed later, revoke it: nobody has its credential.")
    } else {
        folder.remove_created().await;
        format!("{name} was not created.")
    };

    match folder.describe_created() {
        Some(remains) => failure.after(format!("{remains} {outcome}")),
        None => failure.after(outcome),
    }
}

pub async fn create(user: User, Form(request): Form<CreateRequest>) -> Reply<NewIdentity> {
    let admin = user.admin()?;
    let (rule, lifetime_ms) = look_up(|| request.check()).await?;
    let name = &rule.name;

    let mut others = admin.identities().await?;
    others.retain(|other| other.is_active(now_ms()));
    if others.iter().any(|other| other.name == *name) {
        let line = format!("The identity {name} exists. Revoke it, or choose another name.");
        return Err(Failure::new(StatusCode::CONFLICT, line));
    }

    let mut folder = Folder::new(&user.fs, &rule.path);
    let (dir, credential) = match create_in(&mut folder, admin, &rule, lifetime_ms).await {
        Ok(created) => created,
        Err(failure) => return Err(undo(failure, &mut folder, name).await),
    };

    let mut report = Report::default();
    report.done.extend(folder.describe_created());
    if !rule.read_only && rule.role() != Role::Admin {
        let acts_as = rule.user.as_ref().unwrap_or_else(|| user.fs.cred());
        let neighbour = others.iter().find(|other| other.root == dir.attr().ino && !other.read_only);
        folder.hand_over(&dir, acts_as, neighbour.map(|other| &*other.name), &mut report).await;
    }

    let AccessKey { access_key, secret_key } = admin.access_key(name).await.unwrap_or_else(|error| {
        report.warnings.push(format!("Its keys could not be read: ask for them again. {}", explain(&error)));
        AccessKey::default()
    });
    Ok(Json(NewIdentity { access_key, secret_key, credential, done: report.done, warnings: report.warnings }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::Parameters;

    fn check(form: &str) -> Option<(Role, u64)> {
        let request = CreateRequest::from(&Parameters::parse(&format!("{form}&name=ann&path=/")));
        request.check().ok().map(|(rule, lifetime_ms)| (rule.role(), lifetime_ms))
    }

    #[test]
    fn a_mistyped_user_does_not_make_an_identity_that_acts_as_anyone() {
        assert_eq!(check("user="), Some((Role::Machine, 0)));
        assert_eq!(check("user=1:2"), Some((Role::User, 0)));
        assert_eq!(check("user=root"), Some((Role::User, 0)));
        for user in ["no+such+user", "1", "1:", "1:2:3", "-1:0", "4294967296:0", "1:4294967295"] {
            assert_eq!(check(&format!("user={user}")), None, "{user}");
        }
    }

    #[test]
    fn an_admin_has_no_restrictions() {
        assert_eq!(check("admin=on"), Some((Role::Admin, 0)));
        assert_eq!(["admin&user=1:2", "admin&read_only", "admin&path=/a"].map(check), [None; 3]);
    }

    #[test]
    fn a_lifetime_of_zero_is_not_endless() {
        assert_eq!(
            ["expires=", "expires=0", "expires=2s"].map(|form| check(form).unwrap().1),
            [0, 1000, 2000]
        );
    }
}
