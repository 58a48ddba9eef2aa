//! Record packing: short pieces bound for one chunk at the same time are sent and stored as one record, a
//! *pack*. No I/O.
//!
//! A daemon's cost for a short record hardly depends on its length, so batched small files and scattered
//! writes to one file share that cost. A replica holds a record entirely or not at all, and is truncated only
//! between records. A commit therefore names the end of the pack, wherever its own data lies within it.
//!
//! The header of a pack does not name its files. Only the masters know them.

use super::Action;
use super::core::Core;
use crate::data::encrypt::stored_length;
use dfs_proto::v1::AppendRequest;
use dfs_proto::{ChunkId, InodeNo};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The longest piece that is packed. Copying a longer one costs more than a record of its own.
const PIECE_MAX: usize = 32 << 10;
/// The longest pack. A corrupt header costs a replica the whole pack. Daemons also treat longer records as
/// part of a stream, and do not keep them in memory.
const PACK_MAX: usize = 64 << 10;

/// Consecutive appends to one chunk.
struct Pack {
    /// The index of the first append among the actions.
    at: usize,
    others: Vec<AppendRequest>,
    len: usize,
}

impl Core {
    /// Packs the short appends among the actions from `first` on. No commit names their records yet, and none
    /// requests a sync.
    pub(super) fn pack(&mut self, first: usize) {
        if self.actions.len() < first + 2 {
            return;
        }

        let mut open: BTreeMap<ChunkId, Pack> = BTreeMap::new();
        for action in self.actions.split_off(first) {
            let Action::Append { address, request, encryption } = action else {
                self.actions.push(action);
                continue;
            };

            let chunk = ChunkId(request.chunk);
            let len = stored_length(&request, encryption.as_ref());
            let is_packed = len <= PIECE_MAX && self.has_space_for_packs(chunk);
            if let Some(pack) = open.get_mut(&chunk).filter(|pack| is_packed && pack.len + len <= PACK_MAX) {
                pack.len += len;
                pack.others.push(request);
                continue;
            }

            if let Some(before) = open.remove(&chunk) {
                self.join(&before);
            }
            if is_packed {
                open.insert(chunk, Pack { at: self.actions.len(), others: Vec::new(), len });
            }
            self.actions.push(Action::Append { address, request, encryption });
        }

        for pack in open.values() {
            self.join(pack);
        }
    }

    /// No packing under backpressure: a nearly full daemon would refuse a whole pack even if some pieces fit.
    fn has_space_for_packs(&self, chunk: ChunkId) -> bool {
        let pool = self.chunks.get(&chunk).and_then(|chunk| self.pools.get(&chunk.policy));
        pool.is_some_and(|pool| pool.tight.is_none())
    }

    /// Merges a pack's appends into one request.
    fn join(&mut self, pack: &Pack) {
        if pack.others.is_empty() {
            return;
        }
        let Some(Action::Append { request, encryption, .. }) = self.actions.get_mut(pack.at) else { return };

        let pieces = || std::iter::once(&*request).chain(&pack.others);
        let owners: BTreeSet<InodeNo> = pieces().map(|piece| InodeNo(piece.ino)).collect();
        let payload = pieces().map(|piece| &piece.payload[..]).collect::<Vec<_>>().concat();
        if let Some(encryption) = encryption {
            encryption.pieces = pieces().map(|piece| piece.payload.len()).collect();
        }

        // A pack does not correspond to one range of one file.
        request.ino = 0;
        request.file_offset = 0;
        request.payload = payload.into();
        let chunk = ChunkId(request.chunk);
        let range = request.offset..request.offset + pack.len as u64;
        for ino in owners {
            self.note_pack(ino, chunk, &range);
        }
    }

    /// Marks an inode's records in this chunk range as parts of one pack.
    fn note_pack(&mut self, ino: InodeNo, chunk: ChunkId, range: &Range<u64>) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        let latest_first = inode.sent.iter_mut().rev().filter(|record| record.chunk == chunk);
        for record in latest_first.take_while(|record| record.chunk_offset >= range.start) {
            if record.chunk_offset < range.end {
                record.record_end = range.end;
            }
        }
    }
}
