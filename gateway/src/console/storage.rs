//! A folder's quotas, and the policy that its new files inherit.

use super::api::Api;
use super::files::{Node, Walk, at, is_shown};
use super::history::needs_force;
use super::messages::{Form, Json, PathRequest, Reply, text};
use super::request::{Seconds, Size, request};
use super::user::User;
use crate::files::join;
use crate::http::{self, Failure, Field};
use crate::sorted_dirs::PARALLEL;
use dfs_client::history::NEEDS_FORCE;
use dfs_client::v1::tree_change::Op;
use dfs_client::v1::tree_query::Topic;
use dfs_client::v1::{AccountUsage, ErasurePolicy, Quota, SetAttr, SetTrash};
use dfs_client::{Attr, FsResult, Inode};
use dfs_proto::quota::Account;
use futures::future::join_all;
use schemars::JsonSchema;
use serde::Serialize;

pub fn routes(api: Api) -> Api {
    api.section("Storage")
        .get("/api/storage", "Describes a folder's policy, and the quotas at and below it.", describe)
        .post("/api/quota", "Sets a folder's quota.", set_quota)
        .post("/api/policy", "Changes a policy. An empty parameter stays as it is.", set_policy)
}

#[derive(Serialize, JsonSchema)]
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

#[derive(Serialize, JsonSchema)]
struct QuotaUsage {
    name: String,
    path: String,
    bytes: u64,
    /// Directories count too.
    files: u64,
    /// What the quota counts: each file once, and without its holes.
    counted_bytes: u64,
    counted_files: u64,
    bytes_limit: Option<u64>,
    files_limit: Option<u64>,
}

impl QuotaUsage {
    /// The masters give a tree's path from `top`, the folder that was asked about.
    fn new(top: &[u8], entry: &AccountUsage) -> Self {
        let tree = entry.tree.clone().unwrap_or_default();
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
            counted_bytes: entry.counted_bytes,
            counted_files: entry.counted_files,
            bytes_limit: quota.bytes,
            files_limit: quota.files,
        }
    }
}

pub async fn describe(user: User, Form(request): Form<PathRequest>) -> Reply<Storage> {
    let dir = user.managed_inode(&request.path).await?;
    let own_tree = dir.query_tree(Topic::Usage).await?.usages.pop().unwrap_or_default();
    let mut quotas = dir.quotas().await?;
    quotas.retain(|entry| entry.account == Account::All.number());

    let attr = dir.attr();
    Ok(Json(Storage {
        replicas: attr.replicas,
        min_replicas: attr.min_replicas,
        erasure: attr.erasure.map(|code| code.to_string()),
        versions: attr.versions,
        trash: own_tree.trash_s,
        quotas: quotas.iter().map(|entry| QuotaUsage::new(&request.path, entry)).collect(),
    }))
}

request! {
    pub struct QuotaRequest {
        /// The folder.
        path: Vec<u8>,
        /// A size such as `100GiB`. Empty: no limit.
        bytes: Field<Size>,
        /// The number of files and folders. Empty: no limit.
        files: Field<u64>,
        /// Sets it even if a lower history allowance deletes trash or versions. Otherwise that gets status 428.
        force: bool,
    }
}

pub async fn set_quota(user: User, Form(request): Form<QuotaRequest>) -> Reply {
    let quota = Quota { bytes: request.bytes?.map(|Size(bytes)| bytes), files: request.files? };
    let dir = user.managed_inode(&request.path).await?;

    let outcome =
        if request.force { dir.force_quota(quota).await } else { dir.change_tree(Op::SetQuota(quota)).await };
    match outcome {
        Ok(()) => Ok(Json(())),
        Err(error) if error.code == NEEDS_FORCE => Err(needs_force(&error.message)),
        Err(error) => Err(error.into()),
    }
}

request! {
    pub struct PolicyRequest {
        /// A file, or a folder whose new files inherit the policy.
        path: Vec<u8>,
        /// 0: the cluster's default.
        replicas: Field<u32>,
        /// The copies that must be durable before a write is acknowledged. 0: the cluster's default.
        min_replicas: Field<u32>,
        /// A code such as `4+2`, or `off`.
        erasure: Field<ErasurePolicy>,
        /// How long a folder's trash keeps files, such as `7d`. 0: not at all.
        trash: Field<Seconds>,
        /// How many versions of a file are kept. Any further ones are deleted.
        versions: Field<u32>,
        /// Also changes the files and folders below it. The time in the trash always applies to them.
        recursive: bool,
    }
}

/// The parts of a policy, each of which the masters accept or refuse on its own.
#[derive(Clone, Copy)]
enum Step {
    Redundancy(SetAttr),
    Versions(u32),
    Trash(u64),
}

impl Step {
    fn name(self) -> &'static str {
        match self {
            Self::Redundancy(_) => "the redundancy",
            Self::Versions(_) => "the number of versions",
            Self::Trash(_) => "the time in the trash",
        }
    }

    /// None for the trash, whose former time may have been inherited.
    fn inverse(self, old: &Attr) -> Option<Self> {
        match self {
            Self::Redundancy(new) => Some(Self::Redundancy(SetAttr {
                replicas: new.replicas.and(Some(old.replicas)),
                min_replicas: new.min_replicas.and(Some(old.min_replicas)),
                erasure: new.erasure.and(Some(old.erasure.unwrap_or_default())),
                ..SetAttr::default()
            })),
            Self::Versions(_) => Some(Self::Versions(old.versions)),
            Self::Trash(_) => None,
        }
    }

    async fn take(self, inode: &Inode) -> FsResult<()> {
        match self {
            Self::Redundancy(change) => inode.set(change).await.map(drop),
            Self::Versions(count) => inode.change_tree(Op::SetVersions(count)).await,
            Self::Trash(seconds) => {
                inode.change_tree(Op::SetTrash(SetTrash { seconds: Some(seconds) })).await
            }
        }
    }
}

/// The step that cannot be undone comes last: a folder's trash, or a file's versions.
pub async fn set_policy(user: User, Form(request): Form<PolicyRequest>) -> Reply {
    let inode = user.managed_inode(&request.path).await?;

    // Every field is parsed before the first change.
    let protection = SetAttr {
        replicas: request.replicas?,
        min_replicas: request.min_replicas?,
        erasure: request.erasure?,
        ..SetAttr::default()
    };
    let redundancy = protection.sets_policy().then_some(Step::Redundancy(protection));
    let versions = request.versions?.map(Step::Versions);
    let trash = request.trash?.map(|Seconds(seconds)| Step::Trash(seconds));
    if trash.is_some() && !inode.is_dir() {
        return Err(Failure::new(hyper::StatusCode::NOT_FOUND, "trash: only a folder has this setting"));
    }

    let steps: Vec<_> = [redundancy, versions, trash].into_iter().flatten().collect();
    for (taken, step) in steps.iter().enumerate() {
        if let Err(error) = step.take(&inode).await {
            return Err(Failure::from(error).after(undo(&inode, &steps[..taken]).await));
        }
    }

    if request.recursive && inode.is_dir() {
        let inherited: Vec<_> = [redundancy, versions].into_iter().flatten().collect();
        let mut changed = 0;
        let result = apply_below(Node { path: request.path, inode }, &inherited, &mut changed).await;
        let done = format!("Only the folder and {changed} of the entries below it have the whole policy.");
        result.map_err(|error| Failure::from(error).after(done))?;
    }
    Ok(Json(()))
}

async fn apply_below(top: Node, steps: &[Step], changed: &mut usize) -> FsResult<()> {
    let mut walk = Walk::of(top);
    while let Some(page) = walk.next().await? {
        for nodes in page.nodes(is_shown).await?.chunks(PARALLEL) {
            let results = join_all(nodes.iter().map(|node| apply(node, steps))).await;
            *changed += results.iter().flatten().count();
            for (node, result) in nodes.iter().zip(results) {
                result?;
                walk.enter(node);
            }
        }
    }
    Ok(())
}

async fn apply(node: &Node, steps: &[Step]) -> FsResult<()> {
    for step in steps {
        step.take(&node.inode).await.map_err(at(&node.path))?;
    }
    Ok(())
}

/// Says what stays changed.
async fn undo(inode: &Inode, taken: &[Step]) -> String {
    let mut kept = Vec::new();
    for step in taken {
        match step.inverse(inode.attr()) {
            Some(inverse) if inverse.take(inode).await.is_ok() => {}
            _ => kept.push(step.name()),
        }
    }

    if kept.is_empty() {
        "Nothing was changed.".to_owned()
    } else {
        format!("Only this was changed: {}.", kept.join(" and "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_is_shown_with_its_whole_path() {
        for (top, below, expected) in
            [("/a", "", "/a"), ("/a", "/", "/a"), ("/a", "/b c", "/a/b%20c"), ("/", "/b", "/b")]
        {
            let mut entry = AccountUsage::default();
            entry.tree.get_or_insert_default().path = below.into();
            assert_eq!(QuotaUsage::new(top.as_bytes(), &entry).path, expected);
        }
    }
}
