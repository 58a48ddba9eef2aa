//! The lost file report: one line, with the path, for each file that has data in a chunk without a complete,
//! reachable replica.

use super::PAGE;
use crate::chunks::manager::ChunkManager;
use crate::leader::store_failed;
use crate::state::{self, Kv};
use dfs_proto::{ChunkId, FsError, FsResult, InodeNo};
use std::collections::{BTreeMap, BTreeSet};
use std::{io, mem};

/// Once this many files are known, further chunks are only counted.
const FILES_MAX: usize = 1000;

/// The lost data that a check has found.
#[derive(Default)]
pub struct Lost {
    /// Chunks without a complete replica on an available daemon, whose files are not known yet. True: the
    /// chunk may recover when a daemon or its disk returns.
    pub chunks: BTreeMap<ChunkId, bool>,
    /// Each with its worst chunk.
    files: BTreeMap<InodeNo, (ChunkId, bool)>,
    /// The chunks that may have further files.
    incomplete: u64,
}

fn unreadable(error: &io::Error) -> FsError {
    store_failed("finding files with lost or unavailable data", error)
}

impl Lost {
    /// Replaces the chunks by their files, if there are many.
    pub async fn limit(&mut self, manager: &ChunkManager) -> FsResult<()> {
        if self.chunks.len() >= PAGE {
            let kv = manager.kv();
            let lost = mem::take(self);
            let resolved = manager.leader.master.env.blocking(move || lost.find_files(&*kv)).await;
            *self = resolved.map_err(|error| unreadable(&error))?;
        }
        Ok(())
    }

    /// The lines of the report.
    pub async fn report(self, manager: &ChunkManager) -> FsResult<Vec<String>> {
        let kv = manager.kv();
        let lines = manager.leader.master.env.blocking(move || describe(&*kv, self.find_files(&*kv)?)).await;
        lines.map_err(|error| unreadable(&error))
    }

    fn find_files(mut self, kv: &dyn Kv) -> io::Result<Self> {
        for (chunk, may_return) in mem::take(&mut self.chunks) {
            // Data that was synced just before its client was lost is committed or dropped when the chunk is
            // sealed.
            let waiting = state::prepared_in(kv, chunk)?;
            // Its files may have been removed meanwhile, or their bytes moved.
            if waiting.is_empty() && state::chunk_state(kv, chunk)?.is_none_or(|state| state.live == 0) {
                continue;
            }

            let found = if self.files.len() < FILES_MAX {
                let mut found = state::files_in(kv, chunk, FILES_MAX)?;
                found.extend(waiting.into_iter().map(|(ino, _)| ino));
                found
            } else {
                BTreeSet::new()
            };
            self.incomplete += u64::from(found.is_empty() || found.len() >= FILES_MAX);

            for ino in found {
                let worst = self.files.entry(ino).or_insert((chunk, may_return));
                if !may_return {
                    *worst = (chunk, false);
                }
            }
        }
        Ok(self)
    }
}

fn describe(kv: &dyn Kv, lost: Lost) -> io::Result<Vec<String>> {
    let Lost { files, incomplete, .. } = lost;
    let paths = state::paths(kv, &files.keys().copied().collect())?;
    let mut lines = Vec::with_capacity(files.len() + 1);
    for (ino, (chunk, may_return)) in files {
        let path = paths.get(&ino);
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
