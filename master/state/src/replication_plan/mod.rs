//! Replication change policy: which chunks of a file with a pending replication change need a new factor.
//!
//! ```text
//!   pending files ──▶ their chunks ──▶ factor too low ──▶ raise it
//!                                  ──▶ too high for all its files ──▶ lower it if sealed;
//!                                                                     else seal it, and the file waits
//!                     nothing to change ──▶ the file is done
//! ```
//!
//! After a change to one of its chunks a file is checked again. It is done when a check finds nothing.
//! Meanwhile no chunk is lowered below the factor of a file that uses it (see
//! `ops/data/replication_factor.rs`), so what held at the file's first chunk still holds at its last.
//!
//! The planner reads in pages and uses bounded memory for files of any size. The leader proposes the changes.

use crate::kv::Tx;
use crate::{FurtherUser, Kv};
use dfs_proto::limits::{REVIEW_CHUNKS, WISHES_PER_COMMAND};
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{ChunkState, SliceRow, Wish};
use dfs_proto::{ByteLen, ByteOffset, ChunkId, InodeNo};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Slices, extents and users read at once.
const PAGE: usize = if cfg!(test) { 2 } else { 1024 };

/// A file with a pending replication change, and the version at which the change was recorded.
pub type PendingChange = (InodeNo, u64);

/// The result of planning. Files in neither list wait for a chunk to be sealed.
#[derive(Default, Debug)]
pub struct PlanOutcome {
    /// Every chunk of these files has the file's replication factor, or a higher one that another file needs.
    pub done: Vec<PendingChange>,
    /// Chunks of these files were given a new factor.
    pub updated: Vec<PendingChange>,
}

/// The work that the caller must do before the planner continues.
#[derive(Default, PartialEq, Debug)]
pub struct Todo {
    /// At most [`WISHES_PER_COMMAND`].
    pub wishes: Vec<Wish>,
    /// Open chunks to seal, so that their factor can be lowered.
    pub seals: Vec<ChunkId>,
}

/// The remaining work for a chunk or a file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Remaining {
    Nothing,
    /// It was given a new factor, and must be checked again.
    Updated,
    /// Its factor cannot be changed yet.
    Waits,
}

/// Plans the factors of the chunks of some files, one file at a time.
pub struct ReplicationPlanner<'f> {
    files: &'f [PendingChange],
    /// The position in the first file.
    from: ByteOffset,
    last: Option<ChunkId>,
    left: Remaining,
    outcome: PlanOutcome,
    todo: Todo,
    /// The factors that `todo` sets.
    updated: BTreeMap<ChunkId, u32>,
    /// Chunks whose factor some file needs: that factor, and the chunk's `joined` count at the time.
    justified: BTreeMap<ChunkId, (u32, u64)>,
    /// Chunks that are to be sealed first.
    waiting: BTreeSet<ChunkId>,
}

impl<'f> ReplicationPlanner<'f> {
    /// Starts to plan for these files.
    #[must_use]
    pub fn of(files: &'f [PendingChange]) -> Self {
        Self {
            files,
            from: ByteOffset(0),
            last: None,
            left: Remaining::Nothing,
            outcome: PlanOutcome::default(),
            todo: Todo::default(),
            updated: BTreeMap::new(),
            justified: BTreeMap::new(),
            waiting: BTreeSet::new(),
        }
    }

    /// Continues until there is work for the caller; None: every file was checked. The previous work must
    /// have been applied.
    ///
    /// # Errors
    /// The store's.
    pub async fn next(&mut self, kv: &dyn Kv) -> io::Result<Option<Todo>> {
        self.updated.clear();
        while let Some((file, rest)) = self.files.split_first() {
            let page = match factor_of(kv, file.0)? {
                Some(factor) => {
                    let page = crate::slices(kv, file.0, self.from, PAGE)?;
                    if !self.slices(kv, &page, factor).await? {
                        return Ok(Some(std::mem::take(&mut self.todo)));
                    }
                    page
                }
                // The file is gone.
                None => Vec::new(),
            };
            if let Some((at, _)) = page.last().filter(|_| page.len() == PAGE) {
                self.from = *at + ByteLen(1);
                tokio::task::yield_now().await;
                continue;
            }

            match std::mem::replace(&mut self.left, Remaining::Nothing) {
                Remaining::Nothing => self.outcome.done.push(*file),
                Remaining::Updated => self.outcome.updated.push(*file),
                Remaining::Waits => {}
            }
            self.files = rest;
            self.from = ByteOffset(0);
            self.last = None;
        }

        let todo = std::mem::take(&mut self.todo);
        Ok((todo != Todo::default()).then_some(todo))
    }

    /// The result of planning.
    #[must_use]
    pub fn end(self) -> PlanOutcome {
        self.outcome
    }

    /// Checks the chunks of a page of a file's slices. False: the caller has work to do first, and the
    /// planner resumes from here.
    async fn slices(
        &mut self,
        kv: &dyn Kv,
        page: &[(ByteOffset, SliceRow)],
        factor: u32,
    ) -> io::Result<bool> {
        for (at, slice) in page {
            // Slices of one chunk often lie side by side.
            let id = ChunkId(slice.chunk);
            if self.last.replace(id) == Some(id) {
                continue;
            }

            let left = self.chunk(kv, id, factor).await?;
            self.left = self.left.max(left);
            if self.todo.wishes.len().max(self.todo.seals.len()) >= WISHES_PER_COMMAND {
                self.from = *at + ByteLen(1);
                return Ok(false);
            }
        }

        Ok(true)
    }

    /// Checks one chunk of a file whose replication factor is `factor`.
    async fn chunk(&mut self, kv: &dyn Kv, id: ChunkId, factor: u32) -> io::Result<Remaining> {
        // Read the chunk before its users, so that its `joined` count exposes any user that is added later.
        let Some(chunk) = crate::chunk_state(kv, id)? else {
            // Compaction has just moved the bytes.
            return Ok(Remaining::Updated);
        };
        if self.updated.get(&id).is_some_and(|updated| *updated >= factor) {
            return Ok(Remaining::Updated);
        }

        let wanted = chunk.wanted_replicas;
        if factor < wanted && self.waiting.contains(&id) {
            return Ok(Remaining::Waits);
        }

        let replicas = if factor >= wanted {
            factor
        } else if self.justified.get(&id) == Some(&(wanted, chunk.joined)) {
            wanted
        } else {
            most(kv, &chunk, factor_of).await?.max(factor)
        };

        if replicas >= wanted {
            if self.justified.len() >= REVIEW_CHUNKS {
                self.justified.clear();
            }
            self.justified.insert(id, (replicas, chunk.joined));
        }

        if replicas == wanted {
            return Ok(Remaining::Nothing);
        }

        if replicas < wanted && chunk.phase() != Phase::Sealed {
            if chunk.phase() == Phase::Open {
                self.todo.seals.push(id);
            }
            if self.waiting.len() >= REVIEW_CHUNKS {
                self.waiting.clear();
            }
            self.waiting.insert(id);
            return Ok(Remaining::Waits);
        }

        self.todo.wishes.push(Wish { chunk: id.get(), replicas, joined: chunk.joined });
        self.updated.insert(id, replicas);
        Ok(Remaining::Updated)
    }
}

/// A file's replication factor; None: the file no longer exists.
fn factor_of(kv: &dyn Kv, ino: InodeNo) -> io::Result<Option<u32>> {
    let attr = crate::attr(kv, ino)?;
    let cluster = crate::cluster_row(kv)?;
    Ok(attr.zip(cluster).map(|(attr, cluster)| crate::replication_factor_of(&cluster, &attr)))
}

type FactorOf = fn(&dyn Kv, InodeNo) -> io::Result<Option<u32>>;

/// The highest replication factor among a chunk's users, without the trash, snapshots and versions.
pub async fn most_of_live_files(kv: &dyn Kv, chunk: &ChunkState) -> io::Result<u32> {
    let if_live: FactorOf = |kv, ino| {
        let is_retained = Tx::new(kv).find_inode(ino)?.is_some_and(|inode| inode.is_retained());
        if is_retained { Ok(None) } else { factor_of(kv, ino) }
    };
    most(kv, chunk, if_live).await
}

/// Finds the highest replication factor among a chunk's users. The search stops once it reaches the chunk's
/// current factor.
struct Users<'k> {
    kv: &'k dyn Kv,
    factor_of: FactorOf,
    enough: u32,
    most: u32,
    /// Slices of one file lie side by side.
    last: Option<InodeNo>,
}

impl Users<'_> {
    /// Includes one file. Returns whether the search can stop.
    fn include(&mut self, ino: InodeNo) -> io::Result<bool> {
        if self.last.replace(ino) != Some(ino) {
            self.most = (self.factor_of)(self.kv, ino)?.unwrap_or(0).max(self.most);
        }
        Ok(self.most >= self.enough)
    }
}

/// The highest replication factor among the files that use a chunk. Reads the first users of extents before
/// the further users: a further user cannot become a first user without changing [`ChunkState::joined`].
async fn most(kv: &dyn Kv, chunk: &ChunkState, factor_of: FactorOf) -> io::Result<u32> {
    let id = ChunkId(chunk.chunk);
    let mut from = ByteOffset(0);
    let mut users = Users { kv, factor_of, enough: chunk.wanted_replicas, most: 0, last: None };
    loop {
        let page = crate::extents(kv, id, from, PAGE)?;
        for (_, extent) in page.iter().filter(|(_, extent)| extent.has_first) {
            if users.include(InodeNo(extent.first_ino))? {
                return Ok(users.most);
            }
        }
        let Some((at, last)) = page.last().filter(|_| page.len() == PAGE) else { break };
        from = *at + ByteLen(last.length);
        tokio::task::yield_now().await;
    }

    let mut from = FurtherUser { extent: ByteOffset(0), ino: InodeNo(0), at: ByteOffset(0) };
    loop {
        let page = crate::further_users(kv, id, from, PAGE)?;
        for user in &page {
            if users.include(user.ino)? {
                return Ok(users.most);
            }
        }
        let Some(last) = page.last().filter(|_| page.len() == PAGE) else { return Ok(users.most) };
        from = FurtherUser { at: last.at + ByteLen(1), ..*last };
        tokio::task::yield_now().await;
    }
}
