//! A folder's quotas, and the policy that its new files inherit.

use super::messages::{Form, Json, PathRequest, Reply, text};
use super::user::User;
use crate::files::join;
use crate::http::{self, Field, Parameters};
use dfs_client::v1::tree_change::Op;
use dfs_client::v1::tree_query::Topic;
use dfs_client::v1::{ErasurePolicy, Quota, SetAttr, SetTrash, TreeUsage};
use dfs_env::settings::seconds;
use dfs_proto::units::parse_bytes;
use serde::Serialize;

#[derive(Default, Serialize)]
pub struct Storage {
    replicas: u32,
    min_replicas: u32,
    erasure: Option<String>,
    versions: u32,
    /// In seconds.
    trash: u64,
    /// At or below the folder.
    quotas: Vec<QuotaUsage>,
}

#[derive(Default, Serialize)]
struct QuotaUsage {
    name: String,
    path: String,
    bytes: u64,
    /// Directories count too.
    files: u64,
    bytes_limit: Option<u64>,
    files_limit: Option<u64>,
}

impl QuotaUsage {
    /// The masters give a tree's path from `top`, the folder that was asked about.
    fn new(top: &[u8], tree: &TreeUsage) -> Self {
        let path = match tree.path.get(1..) {
            None | Some([]) => top.to_vec(),
            Some(below) => join(top, below),
        };
        let usage = tree.usage.unwrap_or_default();
        let quota = tree.quota.unwrap_or_default();

        Self {
            name: text(&path),
            path: http::encode(path),
            bytes: usage.bytes,
            files: usage.files + usage.directories,
            bytes_limit: quota.bytes,
            files_limit: quota.files,
        }
    }
}

pub async fn describe(user: User, Form(request): Form<PathRequest>) -> Reply<Storage> {
    let dir = user.managed_inode(&request.path).await?;
    let own_tree = dir.query_tree(Topic::Usage).await?.usages.pop().unwrap_or_default();
    let limited_trees = dir.query_tree(Topic::Quotas).await?.usages;

    let attr = dir.attr();
    Ok(Json(Storage {
        replicas: attr.replicas,
        min_replicas: attr.min_replicas,
        erasure: attr.erasure.map(|code| code.to_string()),
        versions: attr.versions,
        trash: own_tree.trash_s,
        quotas: limited_trees.iter().map(|tree| QuotaUsage::new(&request.path, tree)).collect(),
    }))
}

/// An empty field means no limit.
pub struct QuotaRequest {
    path: Vec<u8>,
    bytes: Field<u64>,
    files: Field<u64>,
}

impl From<&Parameters> for QuotaRequest {
    fn from(form: &Parameters) -> Self {
        Self {
            path: form.bytes("path").into(),
            bytes: form.parsed("bytes", parse_bytes),
            files: form.number("files"),
        }
    }
}

pub async fn set_quota(user: User, Form(request): Form<QuotaRequest>) -> Reply {
    let quota = Quota { bytes: request.bytes?, files: request.files? };
    user.managed_inode(&request.path).await?.change_tree(Op::SetQuota(quota)).await?;
    Ok(Json(()))
}

/// An empty field stays as it is.
pub struct PolicyRequest {
    path: Vec<u8>,
    replicas: Field<u32>,
    min_replicas: Field<u32>,
    erasure: Field<ErasurePolicy>,
    trash_s: Field<u64>,
    versions: Field<u32>,
}

impl From<&Parameters> for PolicyRequest {
    fn from(form: &Parameters) -> Self {
        Self {
            path: form.bytes("path").into(),
            replicas: form.number("replicas"),
            min_replicas: form.number("min_replicas"),
            erasure: form.parsed("erasure", str::parse),
            trash_s: form.parsed("trash", seconds),
            versions: form.number("versions"),
        }
    }
}

pub async fn set_policy(user: User, Form(request): Form<PolicyRequest>) -> Reply {
    let dir = user.managed_inode(&request.path).await?;

    // Every field is parsed before the first change.
    let protection = SetAttr {
        replicas: request.replicas?,
        min_replicas: request.min_replicas?,
        erasure: request.erasure?,
        ..SetAttr::default()
    };
    let trash = request.trash_s?.map(|seconds| Op::SetTrash(SetTrash { seconds: Some(seconds) }));
    let versions = request.versions?.map(Op::SetVersions);

    for retention in [trash, versions].into_iter().flatten() {
        dir.change_tree(retention).await?;
    }
    if protection.sets_policy() {
        dir.set(protection).await?;
    }
    Ok(Json(()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::console::messages::assert_matches_typedef;

    #[test]
    fn responses_have_the_keys_that_the_page_expects() {
        assert_matches_typedef::<Storage>();
        assert_matches_typedef::<QuotaUsage>();
    }

    #[test]
    fn a_quota_is_shown_with_its_whole_path() {
        for (top, below, expected) in
            [("/a", "", "/a"), ("/a", "/", "/a"), ("/a", "/b c", "/a/b%20c"), ("/", "/b", "/b")]
        {
            let tree = TreeUsage { path: below.into(), ..TreeUsage::default() };
            assert_eq!(QuotaUsage::new(top.as_bytes(), &tree).path, expected);
        }
    }
}
