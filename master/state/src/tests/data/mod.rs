//! Tests of file data, and their shared helpers.

mod allowances;
mod commits;
mod damage;
mod dead_bytes;
mod encryption;
mod history;
mod lifecycle;
mod mirrors;
mod model;
mod quotas;
mod steps;
mod tiers;
mod time;
mod trash_entries;
mod versions;

use super::*;

/// The chunk that is being filled. In the model, a byte's value is its location: (chunk, offset) + 1.
struct Writer {
    chunk: ChunkAccess,
    offset: u64,
}

impl World {
    fn writer(&self) -> Writer {
        Writer { chunk: self.alloc(1).remove(0), offset: 0 }
    }

    fn file(&self, name: &str) -> u64 {
        self.make(&root(), ROOT, name, Kind::File, 0o644).unwrap().ino
    }

    /// The location of every byte of the file according to its layout; 0 is a hole.
    pub(super) fn bytes(&self, ino: u64) -> Vec<u64> {
        let size = self.attr(ino).unwrap().size;
        let mut bytes = vec![0; usize::try_from(size).unwrap()];
        let mut offset = 0;
        while offset < size {
            let op = v1::GetSlices { ino, offset, length: size - offset, max_slices: 3 };
            let answer::Body::Layout(layout) = self.ask(&root(), v1::query::Op::GetSlices(op)).unwrap()
            else {
                panic!("a layout was asked for")
            };

            for slice in &layout.slices {
                assert!(layout.chunks.iter().any(|chunk| chunk.chunk == slice.chunk));
                for at in 0..slice.length {
                    bytes[usize::try_from(slice.file_offset + at).unwrap()] =
                        place(slice.chunk, slice.chunk_offset + at);
                }
            }

            assert!(layout.complete_to > offset);
            offset = layout.complete_to;
        }

        bytes
    }
}

fn place(chunk: u64, offset: u64) -> u64 {
    chunk * CHUNK + offset + 1
}

impl Writer {
    fn slice(&mut self, file_offset: u64, length: u64) -> v1::CommitSlice {
        let chunk_offset = self.offset;
        self.offset += length;
        let chunk = self.chunk.chunk;
        let epoch = self.chunk.epoch;
        v1::CommitSlice {
            file_offset,
            chunk,
            chunk_offset,
            length,
            epoch,
            record_end: self.offset,
            envelope: None,
        }
    }
}
