//! Personal certificates: a mount obtains one for a local user, who then needs no credential.
//!
//! It names the mount's identity, so it ends with that identity. It carries a narrower rule of its own: one
//! user, below one directory.
//!
//! The alternative was to run each command inside the mount. That would put every restore and listing into a
//! root process, behind a second protocol.
//!
//! | way out | what prevents it |
//! |---|---|
//! | Another user's ids | The mount takes them from the kernel, and its identity's rule applies to them |
//! | A bind mount's parent, or a write through a read-only one | It gets the ioctl's directory and flags |
//! | An overlay, which acts with its mounter's rights | It passes no ioctl on, unlike an xattr |
//! | The identity's keys, links, mirrors and lock grant | The gate and the session refuse those calls |
//! | Reading a file that the user may only execute | An open for execution counts as one for reading |
//! | A root below a directory that was once closed | It reaches no snapshot above its root |
//! | Keeping it | It is short-lived, and cannot be renewed without the mount |

pub mod rules;

use super::{AccessControl, internal};
use crate::namespace::confinement::AccessRule;
use crate::state;
use crate::state::access::scope::{self, Location};
use dfs_proto::v1::{IdentityRow, Kind, PersonalReply, PersonalRequest, Role};
use dfs_proto::{FeatureLevel, InodeNo};
use dfs_transport::tls::Subject;
use tonic::Status;

/// How long a user keeps the rights that the mount has confirmed. It must exceed the skew of the servers' clocks.
const LIFETIME_MS: u64 = 15 * 60_000;

impl AccessControl {
    /// `address`: the mount's.
    pub async fn issue_personal(
        &self,
        mount: &IdentityRow,
        address: &str,
        request: PersonalRequest,
    ) -> Result<PersonalReply, Status> {
        if self.level()? < FeatureLevel::V8 {
            let text = "this needs feature level 8: an admin must run `dfs cluster upgrade`";
            return Err(Status::failed_precondition(text));
        }

        let rule = AccessRule::new(mount, self.master.squashes_root_of(address));
        let personal = rules::derive(mount, &rule, &request)?;
        self.need_parent_index().await?;
        if !self.is_directory_in(&rule, InodeNo(personal.root))? {
            return Err(Status::failed_precondition("the directory is removed, or is part of a snapshot"));
        }

        let authorities = self.authorities()?;
        let now_ms = self.now_ms();
        let subject = Subject {
            id: mount.id,
            name: mount.name.clone(),
            role: Role::User,
            issued_ms: now_ms,
            expires_ms: now_ms + LIFETIME_MS,
            authorities: authorities.row.version,
            self_registering: false,
            delegated: true,
            personal: Some(Box::new(personal)),
        };
        let issued = authorities.issue(&subject, &request.public_key, self.master.node.voters());

        Ok(PersonalReply {
            certificates: Some(issued.map_err(|error| Status::invalid_argument(error.to_string()))?),
            is_required: self.master.requires_authentication(),
        })
    }

    fn is_directory_in(&self, rule: &AccessRule, dir: InodeNo) -> Result<bool, Status> {
        let kv = self.namespace.kv();
        let attr = state::attr(&*kv, dir).map_err(internal)?.unwrap_or_default();
        if !dir.is_live() || attr.kind() != Kind::Dir || attr.nlink == 0 {
            return Ok(false);
        }

        let Some(scope) = &rule.scope else { return Ok(true) };
        Ok(scope::locate(&*kv, scope, dir).map_err(internal)? == Location::Inside)
    }
}
