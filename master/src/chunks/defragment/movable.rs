//! Decides which slices of a file can be copied. Shared slices cannot: a copy would undo the space saving.

use crate::state::{self, Kv};
use dfs_proto::v1::SliceRow;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::{ByteOffset, ChunkId, InodeNo};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

pub(super) struct Movable {
    kv: Arc<dyn Kv>,
    ino: InodeNo,
    /// Cached results: whether a chunk is sealed and has only replicas, and whether an extent belongs to this
    /// file only.
    chunks: BTreeMap<u64, bool>,
    extents: BTreeMap<(u64, u64), bool>,
    waits: bool,
}

impl Movable {
    pub const fn new(kv: Arc<dyn Kv>, ino: InodeNo) -> Self {
        Self { kv, ino, chunks: BTreeMap::new(), extents: BTreeMap::new(), waits: false }
    }

    /// Whether a slice was excluded only for now: its chunk is not sealed, or it has moved since it was read.
    pub const fn waits(&self) -> bool {
        self.waits
    }

    pub fn includes(&mut self, slice: &SliceRow) -> io::Result<bool> {
        Ok(self.can_copy_from(slice.chunk)? && self.is_sole_user(slice)?)
    }

    fn can_copy_from(&mut self, id: u64) -> io::Result<bool> {
        if let Some(known) = self.chunks.get(&id) {
            return Ok(*known);
        }

        let chunk = state::chunk_state(&*self.kv, ChunkId(id))?;
        let sealed = chunk.filter(|chunk| chunk.phase() == Phase::Sealed);
        self.waits |= sealed.is_none();

        // The new chunk has only replicas, which may protect less than fragments or a tier.
        let can_copy = sealed.is_some_and(|chunk| chunk.form.is_none());
        self.chunks.insert(id, can_copy);
        Ok(can_copy)
    }

    fn is_sole_user(&mut self, slice: &SliceRow) -> io::Result<bool> {
        let extent = (slice.chunk, slice.extent);
        if let Some(known) = self.extents.get(&extent) {
            return Ok(*known);
        }

        let is_sole_user = !state::is_shared(&*self.kv, self.ino, slice)?;
        // Compaction does not change the file's version, so nothing else would queue the file again.
        let has_moved =
            !is_sole_user && !state::has_extent(&*self.kv, ChunkId(slice.chunk), ByteOffset(slice.extent))?;
        self.waits |= has_moved;

        self.extents.insert(extent, is_sole_user);
        Ok(is_sole_user)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{MemKv, keys, write_set};
    use dfs_proto::v1::{ChunkState, ExtentRow};
    use prost::Message;

    const INO: InodeNo = InodeNo(7);
    const CHUNK: ChunkId = ChunkId(3);

    /// Whether a slice is movable, and whether it waits. `user` is None if its extent is gone.
    fn verdict(phase: Phase, user: Option<InodeNo>) -> (bool, bool) {
        let chunk = ChunkState { chunk: CHUNK.get(), phase: phase.into(), ..Default::default() };
        let extent =
            user.map(|user| ExtentRow { has_first: true, first_ino: user.get(), ..Default::default() });
        let rows = [
            (keys::chunk(CHUNK), Some(chunk.encode_to_vec())),
            (keys::extent(CHUNK, ByteOffset(0)), extent.map(|row| row.encode_to_vec())),
        ];
        let kv = MemKv::new();
        kv.apply(&write_set(rows)).unwrap();

        let mut movable = Movable::new(Arc::new(kv), INO);
        let slice = SliceRow { chunk: CHUNK.get(), length: 4096, ..Default::default() };
        (movable.includes(&slice).unwrap(), movable.waits())
    }

    #[test]
    fn only_an_unshared_slice_of_a_sealed_chunk_is_movable() {
        assert_eq!(verdict(Phase::Sealed, Some(INO)), (true, false));
        assert_eq!(verdict(Phase::Sealed, Some(InodeNo(8))), (false, false));
        assert_eq!(verdict(Phase::Open, Some(INO)), (false, true));
    }

    #[test]
    fn a_slice_that_compaction_has_moved_since_it_was_read_waits_for_the_next_pass() {
        assert_eq!(verdict(Phase::Sealed, None), (false, true));
    }
}
