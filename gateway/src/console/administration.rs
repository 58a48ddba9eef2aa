//! Identities, quotas, storage policy and draining. The masters audit them under the signed-in identity.

use super::{Call, Result, text};
use crate::files::join;
use crate::http::{self, Failure};
use dfs_client::v1::change_node_request::Change;
use dfs_client::v1::tree_change::Op;
use dfs_client::v1::tree_query::Topic;
use dfs_client::v1::{IdentityRow, Quota, Role, SetAttr, SetTrash, TreeUsage};
use dfs_client::{Cred, Inode};
use dfs_env::settings::seconds;
use dfs_proto::units::parse_bytes;
use serde_json::{Value, json};

impl Call<'_> {
    /// The path's inode. An admin manages it as root, whichever user it writes files as.
    pub async fn managed(&self) -> Result<Inode> {
        if self.admin().is_ok() {
            Ok(self.fs.as_user(Cred::default()).inode(self.path()).await?)
        } else {
            self.inode().await
        }
    }

    pub async fn identities(&self) -> Result {
        let mut all = self.admin()?.identities().await?;
        all.sort_by_key(|row| (row.role().is_node(), row.name.clone()));
        let row = |row: &IdentityRow| {
            json!({"name": row.name, "role": row.role().name(), "path": text(&row.path), "read_only": row.read_only, "expires": row.expires_ms,
                "user": row.user.as_ref().map(|user| format!("{}:{}", user.uid, user.gid)), "revoked": row.revoked_ms != 0, "active": row.is_active(crate::now_ms())})
        };
        Ok(all.iter().map(row).collect())
    }

    pub async fn create_identity(&self) -> Result {
        let admin = self.admin()?;
        let form = &self.parameters;
        let parse_user = |text: &str| {
            text.split_once(':')
                .and_then(|(uid, gid)| {
                    Some(Cred { uid: uid.parse().ok()?, gid: gid.parse().ok()?, groups: Vec::new() })
                })
                .ok_or("expected UID:GID, as in 1000:1000")
        };

        let user = form.parsed("user", parse_user)?;
        let role =
            if form.has("admin") { Role::Admin } else { user.as_ref().map_or(Role::Machine, |_| Role::User) };
        let rule = IdentityRow {
            name: form.text("name").to_owned(),
            role: role.into(),
            root: self.managed().await?.attr().ino,
            path: self.path().to_vec().into(),
            read_only: form.has("read_only"),
            user,
            ..IdentityRow::default()
        };

        let credential = admin
            .create_identity(
                rule,
                form.parsed("expires", seconds)?.map_or(0, |seconds| seconds.max(1).saturating_mul(1000)),
            )
            .await?;

        let mut created = self.access_key().await?;
        created["credential"] = credential.into();
        Ok(created)
    }

    pub async fn access_key(&self) -> Result {
        let key = self.admin()?.access_key(self.parameters.text("name")).await?;
        Ok(json!({"access_key": key.access_key, "secret_key": key.secret_key}))
    }

    pub async fn storage(&self) -> Result {
        let dir = self.managed().await?;
        let attr = dir.attr();
        let own = dir.query_tree(Topic::Usage).await?.usages.pop().unwrap_or_default();
        let quota = |tree: &TreeUsage| {
            let path = tree
                .path
                .get(1..)
                .filter(|below| !below.is_empty())
                .map_or_else(|| self.path().to_vec(), |below| join(self.path(), below));
            let usage = tree.usage.unwrap_or_default();
            let quota = tree.quota.unwrap_or_default();
            json!({"name": text(&path), "path": http::encode(path), "bytes": usage.bytes, "files": usage.files + usage.directories,
                "bytes_limit": quota.bytes, "files_limit": quota.files})
        };

        let quotas: Value = dir.query_tree(Topic::Quotas).await?.usages.iter().map(quota).collect();
        Ok(
            json!({"replicas": attr.replicas, "min_replicas": attr.min_replicas, "versions": attr.versions, "trash": own.trash_s, "quotas": quotas,
                "erasure": attr.erasure.map(|code| code.to_string())}),
        )
    }

    pub async fn set_quota(&self) -> Result<()> {
        let quota = Quota {
            bytes: self.parameters.parsed("bytes", parse_bytes)?,
            files: self.parameters.number("files")?,
        };
        Ok(self.managed().await?.change_tree(Op::SetQuota(quota)).await?)
    }

    /// An empty field stays as it is.
    pub async fn set_policy(&self) -> Result<()> {
        let dir = self.managed().await?;
        let form = &self.parameters;
        let change = SetAttr {
            replicas: form.number("replicas")?,
            min_replicas: form.number("min_replicas")?,
            erasure: form.parsed("erasure", str::parse)?,
            ..SetAttr::default()
        };

        let trash =
            form.parsed("trash", seconds)?.map(|seconds| Op::SetTrash(SetTrash { seconds: Some(seconds) }));
        for retention in [trash, form.number("versions")?.map(Op::SetVersions)].into_iter().flatten() {
            dir.change_tree(retention).await?;
        }
        if change.sets_policy() {
            dir.set(change).await?;
        }
        Ok(())
    }

    pub async fn drain(&self, drains: bool) -> Result<()> {
        let node = u64::from_str_radix(self.parameters.text("id"), 16)
            .map_err(|_| Failure::bad_request("id: expected a chunk daemon's number"))?;
        Ok(self.admin()?.change_node(node, if drains { Change::Drain } else { Change::Undrain }).await?)
    }
}
