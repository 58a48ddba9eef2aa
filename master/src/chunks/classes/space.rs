//! The space of each class, as files can use it.

use super::plan;
use crate::chunks::manager::ChunkManager;
use crate::chunks::placement::{Candidate, Health, min_free_space};
use crate::chunks::space::rooms::fitting;
use dfs_proto::ByteLen;
use dfs_proto::storage::StorageClass;
use dfs_proto::v1::{Attr, ClassSpace, FsStats};
use std::collections::BTreeMap;

/// All classes, for files with the default replication factor.
pub fn all(manager: &ChunkManager) -> Vec<ClassSpace> {
    manager.nodes.classes().into_keys().map(|class| of(manager, class, manager.leader.replicas)).collect()
}

fn of(manager: &ChunkManager, class: StorageClass, replicas: u32) -> ClassSpace {
    let replicas = replicas.max(1) as usize;
    let mut own = manager.nodes.candidates_in(class, min_free_space(ByteLen(manager.leader.chunk_size)));
    own.retain(|one| one.health != Health::Dead && !one.draining);

    let mut hosts = BTreeMap::<_, Vec<_>>::new();
    for one in &own {
        hosts.entry(&one.domain.host).or_default().push(one);
    }
    let usable = |bytes: fn(&Candidate) -> ByteLen| {
        if hosts.len() < replicas {
            return fitting(own.iter().map(|one| bytes(one).get()).collect(), replicas);
        }
        fitting(hosts.values().map(|host| host.iter().map(|one| bytes(one).get()).sum()).collect(), replicas)
    };

    let is_wide_enough = plan::spreads(&own, &manager.nodes.candidates(), replicas);
    ClassSpace {
        class: class.0,
        hosts: hosts.len() as u32,
        total_bytes: usable(|one| one.total),
        free_bytes: if is_wide_enough { usable(|one| one.free) } else { 0 },
    }
}

/// Makes statfs show the class of an inode, unless its writes spill over.
pub fn limit_stats(manager: &ChunkManager, attr: &Attr, stats: &mut FsStats) {
    let Some(policy) = attr.classes.filter(|policy| policy.hot() != StorageClass::NONE) else { return };
    let replicas = if attr.replicas == 0 { manager.leader.replicas } else { attr.replicas };
    let space = of(manager, policy.hot(), replicas);
    let spills = space.free_bytes == 0 || super::lacks_space(manager, policy.hot());
    if spills && !policy.is_strict {
        return;
    }

    // Some programs divide by the size.
    if space.total_bytes > 0 {
        stats.total_bytes = space.total_bytes;
    }
    stats.free_bytes = space.free_bytes;
    stats.used_bytes = stats.total_bytes.saturating_sub(space.free_bytes);
}
