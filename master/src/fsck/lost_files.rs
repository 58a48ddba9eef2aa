//! The lost file report: one line, with the path, for each file that has data in a chunk without a complete,
//! reachable replica.

use super::PAGE;
use crate::chunks::manager::ChunkManager;
use crate::leader::store_failed;
use crate::state::{self, Kv};
use dfs_proto::v1::FsckReply;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::{ChunkId, FsError, FsResult, InodeNo};
use std::collections::{BTreeMap, BTreeSet};
use std::{io, mem};

/// Once this many files are known, further chunks are only counted.
const FILES_MAX: usize = 1000;

/// What is known of a chunk that could not be read. The worst is last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Loss {
    /// A daemon, a disk or a tier that may have it is unavailable, or its seal waits for space.
    Unchecked,
    /// All that is left of it is damaged or incomplete.
    Possible,
    Certain,
}

/// The lost data that a check has found.
#[derive(Default)]
pub struct Lost {
    /// Chunks without a complete replica on an available daemon, whose files are not known yet.
    pub chunks: BTreeMap<ChunkId, Loss>,
    /// Each with its worst chunk.
    files: BTreeMap<InodeNo, (ChunkId, Loss)>,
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

    /// The lines of the report. It counts their files in `reply`.
    pub async fn report(self, manager: &ChunkManager, reply: &mut FsckReply) -> FsResult<Vec<String>> {
        let kv = manager.kv();
        let resolve = move || {
            let lost = self.find_files(&*kv)?;
            Ok((describe(&*kv, &lost)?, lost))
        };
        let (lines, lost) =
            manager.leader.master.env.blocking(resolve).await.map_err(|error| unreadable(&error))?;

        for (_, loss) in lost.files.into_values() {
            match loss {
                Loss::Unchecked => reply.unchecked_files += 1,
                Loss::Possible | Loss::Certain => reply.lost_files += 1,
            }
        }
        Ok(lines)
    }

    fn find_files(mut self, kv: &dyn Kv) -> io::Result<Self> {
        for (chunk, loss) in mem::take(&mut self.chunks) {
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
                let worst = self.files.entry(ino).or_insert((chunk, loss));
                if loss > worst.1 {
                    *worst = (chunk, loss);
                }
            }
        }
        Ok(self)
    }
}

fn describe(kv: &dyn Kv, lost: &Lost) -> io::Result<Vec<String>> {
    let Lost { files, incomplete, .. } = lost;
    let paths = state::paths(kv, &files.keys().copied().collect())?;
    let mut lines = Vec::with_capacity(files.len() + 1);
    for (&ino, &(chunk, loss)) in files {
        let path = paths.get(&ino);
        let name = path.map_or_else(String::new, |path| format!(" {:?}", String::from_utf8_lossy(path)));
        let name = match state::attr(kv, ino)? {
            Some(holder) if !ino.is_live() => format!(" in a snapshot or version of inode {}", holder.parent),
            Some(attr) if attr.nlink == 0 && !state::is_orphan(kv, ino)? => " in the trash".to_owned(),
            _ => name,
        };

        let row = state::chunk_state(kv, chunk)?.unwrap_or_default();
        let condition = if loss == Loss::Unchecked && row.phase() == Phase::Fenced {
            format!("could not be checked: chunk {chunk} waits for a chunk daemon, a disk or free space")
        } else if loss == Loss::Unchecked {
            format!("could not be checked: a chunk daemon, disk or tier with chunk {chunk} is unavailable")
        } else if loss == Loss::Possible {
            format!("may lack bytes: no chunk daemon has all of chunk {chunk}")
        } else if row.form.is_some() {
            format!("has lost bytes: too few fragments or objects of chunk {chunk} are left")
        } else {
            format!("has lost bytes: no replica of chunk {chunk} is left")
        };
        lines.push(format!("file{name} (inode {ino}) {condition}"));
    }

    if *incomplete > 0 {
        lines.push(format!("the file list is incomplete for {incomplete} more chunks"));
    }
    Ok(lines)
}
