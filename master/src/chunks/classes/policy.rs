//! Refuses a class policy that the cluster's disks cannot satisfy.

use crate::chunks::manager::ChunkManager;
use crate::leader::store_failed;
use crate::state;
use dfs_proto::storage::StorageClass;
use dfs_proto::v1::{ErrorCode, SetAttr};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::collections::BTreeSet;

/// A class that the inode already has is always allowed.
pub async fn check_policy(manager: &ChunkManager, set: &SetAttr) -> FsResult<()> {
    let Some(policy) = set.classes else { return Ok(()) };
    let attr = state::attr(&*manager.kv(), InodeNo(set.ino))
        .map_err(|error| store_failed("reading an inode", &error))?
        .unwrap_or_default();
    let old = attr.classes.unwrap_or_default();
    let replicas = match set.replicas.unwrap_or(attr.replicas) {
        0 => manager.leader.replicas,
        own => own,
    };

    for class in [policy.hot(), policy.cold()] {
        let is_new = ![StorageClass::NONE, old.hot(), old.cold()].contains(&class);
        if is_new && check_class(manager, class, replicas).is_err() {
            // A new leader knows only the disks of the daemons that have reported.
            manager.nodes.await_arrivals().await;
            check_class(manager, class, replicas)?;
        }
    }
    Ok(())
}

fn check_class(manager: &ChunkManager, class: StorageClass, replicas: u32) -> FsResult<()> {
    let refusal = |text| Err(FsError::new(ErrorCode::ErrorInvalid, text));
    let known = manager.nodes.classes();
    let Some(hosts) = known.get(&class) else {
        let names: Vec<_> = known.keys().map(StorageClass::to_string).collect();
        if names.is_empty() {
            return refusal(format!("there is no class {class}, and no other: see `dfs disk set --class`"));
        }
        return refusal(format!("there is no class {class}: the classes are {}", names.join(", ")));
    };

    let needed = BTreeSet::from_iter(manager.nodes.hosts()).len().min(replicas as usize);
    if hosts.len() < needed {
        return refusal(format!(
            "{replicas} replicas need class {class} on {needed} hosts, and it is on {}: add such disks, or set \
             fewer --replicas",
            hosts.len()
        ));
    }
    Ok(())
}
