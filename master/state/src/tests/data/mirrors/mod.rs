//! Tests of change lists and of mirrors, and their shared helpers.

mod changes;
mod fence;
mod holds;
mod replay;
mod settings;

use super::*;
use bytes::Bytes;
use dfs_proto::v1::mirror_change::Op as MirrorOp;
use dfs_proto::v1::snapshot_change::Action;
use dfs_proto::v1::tree_change::Op as Change;
use dfs_proto::v1::{ChangePage, ChangesQuery, SnapshotChange};
use prost::Message;

/// No list of these tests is longer.
const PAGES_MAX: usize = 10_000;

fn settled() -> World {
    let w = World::new();
    w.settle();
    w
}

fn creation(name: &str) -> Change {
    Change::CreateSnapshot(v1::CreateSnapshot { name: name.to_owned().into(), ..Default::default() })
}

fn deletion(name: &str) -> Change {
    Change::DeleteSnapshot(name.to_owned().into())
}

fn between(old: u64, new: u64) -> ChangesQuery {
    ChangesQuery { old, new, bytes_max: u64::MAX, inodes: Vec::new() }
}

fn data_of(kv: &dyn Kv, cred: &Cred, op: v1::TreeQuery) -> FsResult<Bytes> {
    let answer = query(kv, cred, &v1::Query { op: Some(v1::query::Op::Tree(op)) }).unwrap();
    match body(Applied::Answer(answer))? {
        answer::Body::Data(data) => Ok(data),
        other => panic!("{other:?}"),
    }
}

fn page_of(kv: &dyn Kv, cred: &Cred, ino: u64, query: &ChangesQuery, cursor: Bytes) -> FsResult<ChangePage> {
    let op = v1::TreeQuery { ino, cursor, changes: Some(query.clone().into()), ..Default::default() };
    Ok(ChangePage::from_compressed(&data_of(kv, cred, op)?).unwrap())
}

/// The changes from a cursor to the end.
fn follow(
    mut cursor: Bytes,
    mut page: impl FnMut(Bytes) -> FsResult<ChangePage>,
) -> FsResult<Vec<SnapshotChange>> {
    let mut all = Vec::new();
    for _ in 0..PAGES_MAX {
        let ChangePage { changes, next } = page(cursor)?;
        all.extend(changes);
        if next.is_empty() {
            return Ok(all);
        }
        cursor = next;
    }
    panic!("the list does not end")
}

impl World {
    fn dir_in(&self, parent: u64, name: &str) -> u64 {
        self.make(&root(), parent, name, Kind::Dir, 0o755).unwrap().ino
    }

    fn file_in(&self, parent: u64, name: &str) -> u64 {
        self.make(&root(), parent, name, Kind::File, 0o644).unwrap().ino
    }

    fn mirror_report(&self, ino: u64) -> FsResult<v1::MirrorReport> {
        let data = data_of(&self.kv, &root(), v1::TreeQuery { ino, mirrors: true, ..Default::default() })?;
        Ok(v1::MirrorReport::decode(data).unwrap())
    }
}
