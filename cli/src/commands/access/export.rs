//! `dfs access export`: prints the identities of people and their machines for another cluster.

use crate::commands::admin_session::with_admin;
use crate::context::Context;
use crate::error::{About, CliError, print_error};
use crate::{Result, format, json};
use dfs_client::v1::{IdentityRow, Role};
use dfs_client::{ErrorCode, FileSystem};
use std::collections::{BTreeMap, BTreeSet};

pub async fn run(context: &Context, names: &[String]) -> Result {
    let (identities, is_complete) = with_admin(context, async |fs, admin| {
        let keys = admin.identity_keys().await.about("the identities")?;
        let mounts: BTreeSet<_> = keys.into_iter().flat_map(|row| row.mounts).collect();

        let mut rows = admin.identities().await.about("the identities")?;
        rows.retain(|row| matches!(row.role(), Role::User | Role::Machine) && !mounts.contains(&row.id));
        rows.retain(|row| names.is_empty() || names.contains(&row.name));

        // Of one name, the active one or else the newest counts.
        let now_ms = fs.now().millis();
        rows.sort_by_key(|row| (row.is_active(now_ms), row.created_ms));
        let by_name: BTreeMap<_, _> = rows.iter().map(|row| (&row.name, row)).collect();
        if let Some(name) = names.iter().find(|name| !by_name.contains_key(name)) {
            return Err(CliError::Failed(format!("there is no identity {name} of a user or a machine")));
        }

        let mut identities = Vec::new();
        for row in by_name.values() {
            if row.is_active(now_ms) && !has_its_root(&fs, row).await? {
                let path = format::name(&row.path);
                print_error(&format!("{} is left out, because its directory {path} was removed", row.name));
            } else {
                identities.push(describe(row, now_ms));
            }
        }

        let is_complete = identities.len() == by_name.len();
        Ok((identities, is_complete))
    })
    .await?;

    context.output.value(&json::IdentityFile { identities })?;
    if is_complete { Ok(()) } else { Err(CliError::Reported) }
}

/// The path of a removed root may lead to somebody else's directory.
async fn has_its_root(fs: &FileSystem, row: &IdentityRow) -> Result<bool> {
    if row.root == 0 {
        return Ok(true);
    }

    match fs.stat(&row.path).await {
        Ok(found) => Ok(found.ino == row.root),
        Err(error) if matches!(error.code, ErrorCode::ErrorNotFound | ErrorCode::ErrorNotDir) => Ok(false),
        Err(error) => Err(error).about(&row.name),
    }
}

fn describe(row: &IdentityRow, now_ms: u64) -> json::ExportedIdentity {
    let json::Identity { name, role, path, read_only, root_squash, user, .. } =
        json::Identity::new(row, now_ms);
    let time = |ms| (ms != 0).then(|| format::utc_time(Some(dfs_client::v1::Timestamp::from_millis(ms))));
    json::ExportedIdentity {
        name,
        role: role.to_owned(),
        path,
        read_only,
        root_squash,
        user,
        expires: time(row.expires_ms),
        revoked: time(row.revoked_ms),
    }
}
