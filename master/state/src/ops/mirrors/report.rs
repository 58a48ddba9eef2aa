//! Lists the targets of mirrors, and the snapshots that mirrors keep at their source.

use super::{fence, holds, key, settings};
use crate::kv::{Kv, Tx, at_one_moment};
use crate::rows::{OpResult, number, refused};
use crate::usage::Directories;
use crate::{feature_level, keys};
use bytes::Bytes;
use dfs_proto::limits::PATH_MAX;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::mirror_row::State;
use dfs_proto::v1::{ClusterRow, Cred, ErrorCode, HeldSnapshot, MirrorReport, MirrorTarget, TreeQuery};
use dfs_proto::{FeatureLevel, InodeNo};
use prost::Message;
use std::io;

pub(crate) fn answer(tx: &Tx<'_>, cluster: &ClusterRow, cred: &Cred, query: &TreeQuery) -> OpResult<Body> {
    feature_level::require(FeatureLevel::of(cluster.format), FeatureLevel::V7, dfs_proto::mirror::FEATURE)?;
    if !cred.is_root() {
        return refused(ErrorCode::ErrorNotPermitted, "a mirror needs an identity that may act as root");
    }

    let dir = InodeNo(query.ino);
    let mut report = MirrorReport { dir: query.ino, ..MirrorReport::default() };
    match query.mirror_settings.map(|wanted| wanted.stored) {
        None => report = below(tx, cluster, dir)?,
        Some(None) => report.in_force = Some(settings::in_force(tx, dir, &query.cursor)?),
        Some(Some(id)) => report.stored = Some(settings::stored(tx, dir, id)?),
    }
    Ok(Body::Data(report.encode_to_vec().into()))
}

/// # Errors
/// The store's.
pub fn of_cluster(kv: &dyn Kv) -> io::Result<MirrorReport> {
    at_one_moment(kv, |kv| {
        let tx = Tx::new(kv);
        below(&tx, &tx.row(&keys::cluster())?.unwrap_or_default(), InodeNo::ROOT)
    })
}

fn below(tx: &Tx<'_>, cluster: &ClusterRow, top: InodeNo) -> io::Result<MirrorReport> {
    let mut directories = Directories::default();
    let mut path_of = |dir: u64| -> io::Result<Option<Bytes>> {
        let chain = directories.chain(tx, InodeNo(dir))?;
        let Some(depth) = chain.iter().position(|(above, _)| *above == top) else { return Ok(None) };
        let names: Vec<&[u8]> = chain[..depth].iter().rev().map(|(_, row)| &row.name[..]).collect();
        Ok(Some(names.join(&b'/').into_iter().take(PATH_MAX).collect()))
    };

    let mut report = MirrorReport { dir: top.get(), ..MirrorReport::default() };
    if let row @ Some(_) = tx.row(&key(top, State::Promoted))? {
        report.targets.push(MirrorTarget { dir: top.get(), row, ..MirrorTarget::default() });
    }

    for fence in fence::all(cluster) {
        let Some(path) = path_of(fence.dir)? else { continue };
        let mut row = super::row(tx, InodeNo(fence.dir))?.unwrap_or_default();
        if let Some(progress) = row.progress.as_mut().filter(|_| fence.dir != top.get()) {
            progress.cursor.clear();
        }
        report.targets.push(MirrorTarget {
            dir: fence.dir,
            path,
            row: Some(row),
            session: fence.session,
            is_running: false,
        });
    }

    for (key, hold) in holds::all(tx)? {
        let dir = number(&key, 0)?;
        let name = String::from_utf8_lossy(keys::tail(&key, 1).unwrap_or_default()).into_owned();
        report.held.extend(path_of(dir)?.map(|path| HeldSnapshot { dir, path, name, hold: Some(hold) }));
    }

    Ok(report)
}
