//! Refuses a class policy that the cluster's disks cannot satisfy.

use super::Width;
use crate::chunks::manager::ChunkManager;
use crate::leader::store_failed;
use crate::state;
use dfs_proto::storage::StorageClass;
use dfs_proto::v1::{Attr, ErrorCode, SetAttr};
use dfs_proto::{FsError, FsResult, InodeNo};

/// A class, and how many replicas or fragments it must hold.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Need {
    class: StorageClass,
    count: usize,
    unit: &'static str,
}

/// Fragments end up in the last class.
fn needs_of(attr: &Attr, default_replicas: u32) -> Vec<Need> {
    let policy = attr.classes.unwrap_or_default();
    let count = if attr.replicas == 0 { default_replicas } else { attr.replicas } as usize;
    let mut needs =
        Vec::from([policy.hot(), policy.cold()].map(|class| Need { class, count, unit: "replicas" }));
    needs.retain(|need| need.class != StorageClass::NONE);

    if let Some((last, code)) = needs.last().zip(attr.erasure.filter(|code| code.form().is_coded())) {
        needs.push(Need { class: last.class, count: code.form().width(), unit: "fragments" });
    }
    needs
}

/// What the inode already asks for is always allowed.
pub async fn check_policy(manager: &ChunkManager, set: &SetAttr) -> FsResult<()> {
    if set.classes.is_none() && set.erasure.is_none() && set.replicas.is_none() {
        return Ok(());
    }

    let old = state::attr(&*manager.kv(), InodeNo(set.ino))
        .map_err(|error| store_failed("reading an inode", &error))?
        .unwrap_or_default();
    let new = Attr {
        classes: set.classes.or(old.classes),
        erasure: set.erasure.or(old.erasure),
        replicas: set.replicas.unwrap_or(old.replicas),
        ..old
    };

    let before = needs_of(&old, manager.leader.replicas);
    for need in needs_of(&new, manager.leader.replicas) {
        if !before.contains(&need) && check_need(manager, need).is_err() {
            // A new leader knows only the disks of the daemons that have reported.
            manager.nodes.await_arrivals().await;
            check_need(manager, need)?;
        }
    }
    Ok(())
}

fn check_need(manager: &ChunkManager, Need { class, count, unit }: Need) -> FsResult<()> {
    let refusal = |text| Err(FsError::new(ErrorCode::ErrorInvalid, text));
    let known = manager.nodes.classes();
    let Some(daemons) = known.get(&class) else {
        let names: Vec<_> = known.keys().map(StorageClass::to_string).collect();
        if names.is_empty() {
            return refusal(format!("there is no class {class}, and no other: see `dfs disk set --class`"));
        }
        return refusal(format!("there is no class {class}: the classes are {}", names.join(", ")));
    };

    let own = Width::of(daemons.values());
    let all = manager.nodes.candidates();
    let needed = Width::of(all.iter().filter(|one| !one.draining).map(|one| &one.domain)).needed_for(count);
    let levels = [
        ("hosts", own.hosts, needed.hosts),
        ("chunk daemons", own.daemons, needed.daemons),
        ("racks", own.racks, needed.racks),
    ];
    match levels.into_iter().find(|(_, has, needs)| has < needs) {
        Some((level, has, needs)) => refusal(format!(
            "{count} {unit} need class {class} on {needs} {level}, and it is on {has}: add such disks, or ask for \
             fewer {unit}"
        )),
        None => Ok(()),
    }
}
