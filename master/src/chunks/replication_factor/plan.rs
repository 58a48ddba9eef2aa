//! Replication change policy: which chunks of a file with a pending replication change need a new factor.
//!
//! ```text
//!   pending files ──▶ their chunks ──▶ factor too low ──▶ raise it
//!                                  ──▶ too high for all its files ──▶ lower it if sealed; else seal it, and the file waits
//!                     nothing to change ──▶ the file is done
//! ```
//!
//! After a change to one of its chunks a file is reviewed again. It is done when a review finds nothing. Meanwhile no chunk is
//! lowered below the factor of a file that uses it (see `state/ops/data/replication_factor.rs`), so what held at the file's first
//! chunk still holds at its last.
//!
//! The review reads in pages and uses bounded memory for files of any size. `run.rs` proposes the changes.

use crate::state::{self, FurtherUser, Kv};
use dfs_proto::limits::{REVIEW_CHUNKS, WISHES_PER_COMMAND};
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{ChunkState, SliceRow, Wish};
use dfs_proto::{ByteLen, ByteOffset, ChunkId, InodeNo};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Slices, extents and users read at once.
const PAGE: usize = if cfg!(test) { 2 } else { 1024 };

/// A file with a pending replication change, and the version at which the change was recorded.
pub type Noted = (InodeNo, u64);

/// The result of a review. Files in neither list wait for a chunk to be sealed.
#[derive(Default, Debug)]
pub struct Looked {
    /// Every chunk of these files has the file's replication factor, or a higher one that another file needs.
    pub done: Vec<Noted>,
    /// Chunks of these files were given a new factor.
    pub told: Vec<Noted>,
}

/// The work that the caller must do before the review continues.
#[derive(Default, PartialEq, Debug)]
pub struct Todo {
    /// At most [`WISHES_PER_COMMAND`].
    pub wishes: Vec<Wish>,
    /// Open chunks to seal, so that their factor can be lowered.
    pub seals: Vec<ChunkId>,
}

/// The remaining work for a chunk or a file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Left {
    Nothing,
    /// It was given a new factor, and must be reviewed again.
    Told,
    /// Its factor cannot be changed yet.
    Waits,
}

/// A review of files, one after the other.
pub struct ReplicationReview<'f> {
    files: &'f [Noted],
    /// The position in the first file.
    from: ByteOffset,
    last: Option<ChunkId>,
    left: Left,
    looked: Looked,
    todo: Todo,
    /// The factors that `todo` sets.
    told: BTreeMap<ChunkId, u32>,
    /// Chunks whose factor some file needs: that factor, and the chunk's `joined` count at the time.
    justified: BTreeMap<ChunkId, (u32, u64)>,
    /// Chunks that are to be sealed first.
    waiting: BTreeSet<ChunkId>,
}

impl<'f> ReplicationReview<'f> {
    /// Starts a review of these files.
    #[must_use]
    pub fn of(files: &'f [Noted]) -> Self {
        Self {
            files,
            from: ByteOffset(0),
            last: None,
            left: Left::Nothing,
            looked: Looked::default(),
            todo: Todo::default(),
            told: BTreeMap::new(),
            justified: BTreeMap::new(),
            waiting: BTreeSet::new(),
        }
    }

    /// Continues until there is work for the caller; None: every file was reviewed. The previous work must have been applied.
    ///
    /// # Errors
    /// The store's.
    pub async fn next(&mut self, kv: &dyn Kv) -> io::Result<Option<Todo>> {
        self.told.clear();
        while let Some((file, rest)) = self.files.split_first() {
            let page = match wish_of(kv, file.0)? {
                Some(wish) => {
                    let page = state::slices(kv, file.0, self.from, PAGE)?;
                    if !self.slices(kv, &page, wish).await? {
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
            match std::mem::replace(&mut self.left, Left::Nothing) {
                Left::Nothing => self.looked.done.push(*file),
                Left::Told => self.looked.told.push(*file),
                Left::Waits => {}
            }
            (self.files, self.from, self.last) = (rest, ByteOffset(0), None);
        }
        let todo = std::mem::take(&mut self.todo);
        Ok((todo != Todo::default()).then_some(todo))
    }

    /// The result of the review.
    #[must_use]
    pub fn end(self) -> Looked {
        self.looked
    }

    /// Reviews the chunks of a page of a file's slices. False: the caller has work to do first, and the review resumes from here.
    async fn slices(&mut self, kv: &dyn Kv, page: &[(ByteOffset, SliceRow)], wish: u32) -> io::Result<bool> {
        for (at, slice) in page {
            // Slices of one chunk often lie side by side.
            let id = ChunkId(slice.chunk);
            if self.last.replace(id) == Some(id) {
                continue;
            }
            let left = self.chunk(kv, id, wish).await?;
            self.left = self.left.max(left);
            if self.todo.wishes.len().max(self.todo.seals.len()) >= WISHES_PER_COMMAND {
                self.from = *at + ByteLen(1);
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reviews one chunk of a file whose replication factor is `wish`.
    async fn chunk(&mut self, kv: &dyn Kv, id: ChunkId, wish: u32) -> io::Result<Left> {
        // Read the chunk before its users, so that its `joined` count exposes any user that is added later.
        let Some(chunk) = state::chunk_state(kv, id)? else {
            // Compaction has just moved the bytes.
            return Ok(Left::Told);
        };
        if self.told.get(&id).is_some_and(|told| *told >= wish) {
            return Ok(Left::Told);
        }
        let wanted = chunk.wanted_replicas;
        if wish < wanted && self.waiting.contains(&id) {
            return Ok(Left::Waits);
        }
        let replicas = if wish >= wanted {
            wish
        } else if self.justified.get(&id) == Some(&(wanted, chunk.joined)) {
            wanted
        } else {
            most(kv, &chunk).await?.max(wish)
        };
        if replicas >= wanted {
            if self.justified.len() >= REVIEW_CHUNKS {
                self.justified.clear();
            }
            self.justified.insert(id, (replicas, chunk.joined));
        }
        if replicas == wanted {
            return Ok(Left::Nothing);
        }
        if replicas < wanted && chunk.phase() != Phase::Sealed {
            if chunk.phase() == Phase::Open {
                self.todo.seals.push(id);
            }
            if self.waiting.len() >= REVIEW_CHUNKS {
                self.waiting.clear();
            }
            self.waiting.insert(id);
            return Ok(Left::Waits);
        }
        self.todo.wishes.push(Wish { chunk: id.get(), replicas, joined: chunk.joined });
        self.told.insert(id, replicas);
        Ok(Left::Told)
    }
}

/// A file's replication factor; None: the file no longer exists.
fn wish_of(kv: &dyn Kv, ino: InodeNo) -> io::Result<Option<u32>> {
    let (attr, cluster) = (state::attr(kv, ino)?, state::cluster_row(kv)?);
    Ok(attr.zip(cluster).map(|(attr, cluster)| state::wish(&cluster, &attr)))
}

/// Finds the highest replication factor among a chunk's users. The search stops once it reaches the chunk's current factor.
struct Users<'k> {
    kv: &'k dyn Kv,
    enough: u32,
    most: u32,
    /// Slices of one file lie side by side.
    last: Option<InodeNo>,
}

impl Users<'_> {
    /// Includes one file. Returns whether the search can stop.
    fn look(&mut self, ino: InodeNo) -> io::Result<bool> {
        if self.last.replace(ino) != Some(ino) {
            self.most = wish_of(self.kv, ino)?.unwrap_or(0).max(self.most);
        }
        Ok(self.most >= self.enough)
    }
}

/// The highest replication factor among the files that use a chunk. Reads the first users of extents before the further users: a
/// further user cannot become a first user without changing [`ChunkState::joined`].
async fn most(kv: &dyn Kv, chunk: &ChunkState) -> io::Result<u32> {
    let (id, mut from) = (ChunkId(chunk.chunk), ByteOffset(0));
    let mut users = Users { kv, enough: chunk.wanted_replicas, most: 0, last: None };
    loop {
        let page = state::extents(kv, id, from, PAGE)?;
        for (_, extent) in page.iter().filter(|(_, extent)| extent.has_first) {
            if users.look(InodeNo(extent.first_ino))? {
                return Ok(users.most);
            }
        }
        let Some((at, last)) = page.last().filter(|_| page.len() == PAGE) else { break };
        from = *at + ByteLen(last.length);
        tokio::task::yield_now().await;
    }
    let mut from = FurtherUser { extent: ByteOffset(0), ino: InodeNo(0), at: ByteOffset(0) };
    loop {
        let page = state::further_users(kv, id, from, PAGE)?;
        for user in &page {
            if users.look(user.ino)? {
                return Ok(users.most);
            }
        }
        let Some(last) = page.last().filter(|_| page.len() == PAGE) else { return Ok(users.most) };
        from = FurtherUser { at: last.at + ByteLen(1), ..*last };
        tokio::task::yield_now().await;
    }
}
