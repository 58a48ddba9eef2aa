//! The lost file report: one line, with the path, for each file that has data in a chunk without a complete,
//! reachable replica.

use super::PROBLEMS_MAX;
use crate::state;
use dfs_proto::ChunkId;
use dfs_proto::limits::PATH_MAX;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Chunks without a complete replica on an available daemon. True: the chunk may recover when a daemon or its
/// disk returns.
pub type Lost = BTreeMap<ChunkId, bool>;

/// Report lines for the files with data in these chunks.
pub fn report(kv: &dyn state::Kv, lost: &Lost) -> io::Result<Vec<String>> {
    let mut files = BTreeMap::new();
    let mut incomplete = 0;
    for (chunk, may_return) in lost {
        // Data that was synced just before its client was lost is committed or dropped when the chunk is
        // sealed.
        let waiting = state::prepared_in(kv, *chunk)?;
        // Its files may have been removed meanwhile, or their bytes moved.
        if waiting.is_empty() && state::chunk_state(kv, *chunk)?.is_none_or(|state| state.live == 0) {
            continue;
        }

        let found = if files.len() < PROBLEMS_MAX {
            let mut found = state::files_in(kv, *chunk, PROBLEMS_MAX)?;
            found.extend(waiting.into_iter().map(|(ino, _)| ino));
            found
        } else {
            BTreeSet::new()
        };
        incomplete += u64::from(found.is_empty() || found.len() >= PROBLEMS_MAX);

        for ino in found {
            let worst = files.entry(ino).or_insert((*chunk, *may_return));
            if !may_return {
                *worst = (*chunk, false);
            }
        }
    }

    let paths = state::paths(kv, &files.keys().copied().collect())?;
    let mut lines = Vec::with_capacity(files.len() + 1);
    for (ino, (chunk, may_return)) in files {
        let path = paths.get(&ino).filter(|path| path.len() <= PATH_MAX);
        let name = path.map_or_else(String::new, |path| format!(" {:?}", String::from_utf8_lossy(path)));
        let name = match state::attr(kv, ino)? {
            Some(holder) if !ino.is_live() => format!(" in a snapshot or version of inode {}", holder.parent),
            Some(attr) if attr.nlink == 0 && !state::is_orphan(kv, ino)? => " in the trash".to_owned(),
            _ => name,
        };

        let condition = if may_return {
            format!(
                "may lack bytes: no available chunk daemon has all of chunk {chunk}; \
                 they are lost unless one returns"
            )
        } else if state::chunk_state(kv, chunk)?.is_some_and(|state| state.form.is_some()) {
            format!("has lost bytes: too few fragments or objects of chunk {chunk} are left")
        } else {
            format!("has lost bytes: no replica of chunk {chunk} is left")
        };
        lines.push(format!("file{name} (inode {ino}) {condition}"));
    }

    if incomplete > 0 {
        lines.push(format!("the file list is incomplete for {incomplete} more lost or unavailable chunks"));
    }
    Ok(lines)
}
