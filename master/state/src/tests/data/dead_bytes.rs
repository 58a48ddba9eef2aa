//! Dead bytes inside extents: their count, and moves of the used parts.

use super::*;
use dfs_proto::ByteOffset;
use dfs_proto::encryption::{UNIT, stored_len};

fn row_of(w: &World, chunk: u64) -> v1::ChunkState {
    chunk_state(&w.kv, ChunkId(chunk)).unwrap().unwrap()
}

fn slices_of(w: &World, ino: u64) -> Vec<v1::SliceRow> {
    slices(&w.kv, InodeNo(ino), ByteOffset(0), 99).unwrap().into_iter().map(|(_, row)| row).collect()
}

/// A file that uses the bytes 10..20 and 90..100 of a sealed extent, and its chunk.
fn punched(w: &World) -> (u64, u64) {
    let ino = w.file("a");
    let slice = w.writer().slice(0, 100);
    w.commit(ino, vec![slice]).unwrap();
    assert_eq!(w.seal(slice.chunk).uncounted_bytes(), 0);
    w.punch(ino, 0, 10);
    w.punch(ino, 20, 70);
    (ino, slice.chunk)
}

fn reserve(w: &World) -> (u64, Option<v1::NewChunk>) {
    let v1::ClusterRow { next_chunk, data_key, .. } = cluster_row(&w.kv).unwrap().unwrap();
    w.system(system::Op::ReserveChunk(v1::ReserveChunk::default())).unwrap();
    let new =
        v1::NewChunk { length: 1 << 20, nodes: vec![1, 2, 3], replicas: 3, data_key, ..Default::default() };
    (next_chunk, Some(new))
}

/// Moves parts of the chunk's first extent, each given with its offset in a new chunk.
fn move_parts(w: &World, chunk: u64, parts: &[(u64, u64, u64)]) -> FsResult<u64> {
    let (to, new) = reserve(w);
    let length = extents(&w.kv, ChunkId(chunk), ByteOffset(0), 1).unwrap()[0].1.length;
    let moves = parts.iter().map(|&(start, end, to_offset)| v1::Move {
        chunk,
        extent: 0,
        length,
        to_offset,
        part: Some(v1::ByteRange { start, end }),
    });
    w.system(system::Op::Relocate(v1::Relocate { to, new, moves: moves.collect() }))?;
    w.check();
    Ok(to)
}

#[test]
fn a_count_lowers_the_live_bytes_but_never_to_zero_and_keeps_later_cuts() {
    let w = World::new();
    let (ino, chunk) = punched(&w);
    assert_eq!(row_of(&w, chunk).uncounted_bytes(), 80);
    w.punch(ino, 95, 5);

    for (dead, live) in [(100, 100), (80, 20), (80, 20)] {
        let extents = vec![v1::DeadBytes { extent: 0, dead }];
        w.system(system::Op::CountDead(v1::CountDead { chunk, extents, cut_bytes: Some(80) })).unwrap();
        assert_eq!((row_of(&w, chunk).live, row_of(&w, chunk).uncounted_bytes()), (live, 5));
        w.check();
    }

    w.punch(ino, 0, 100);
    assert!(row_of(&w, chunk).is_idle());
    w.check();
}

#[test]
fn a_slice_moves_only_with_a_part_that_has_all_its_bytes() {
    let w = World::new();
    let (ino, chunk) = punched(&w);
    let places = || Vec::from_iter(slices_of(&w, ino).iter().map(|row| (row.chunk, row.chunk_offset)));

    let first = move_parts(&w, chunk, &[(8, 20, 0), (90, 99, 12)]).unwrap();
    assert_eq!(places(), [(first, 2), (chunk, 90)]);
    assert_eq!((row_of(&w, first).live, row_of(&w, first).uncounted_bytes()), (12, 12));

    let second = move_parts(&w, chunk, &[(10, 20, 0), (90, 100, 10)]).unwrap();
    assert_eq!(places(), [(first, 2), (second, 10)]);
    assert!(row_of(&w, chunk).is_idle());
}

#[test]
fn a_part_of_an_envelope_consists_of_units_that_keep_their_origin() {
    let w = World::new();
    encryption::set_keys(&w, 1, &[1]).unwrap();
    let ino = w.file("a");
    let length = 2 * UNIT + 100;
    let plain = w.writer().slice(0, length);
    let chunk = plain.chunk;
    let end = stored_len(length);
    let envelope = Some(v1::Envelope::at(chunk, 0, length));
    w.commit(ino, vec![v1::CommitSlice { envelope, record_end: end, ..plain }]).unwrap();
    w.seal(chunk);
    w.punch(ino, 0, UNIT + 7);

    let start = stored_len(UNIT);
    assert_eq!(code(move_parts(&w, chunk, &[(start - 1, end, 50)])), ErrorCode::ErrorInvalid);
    move_parts(&w, chunk, &[(start, end, 50)]).unwrap();

    let moved = slices_of(&w, ino)[0];
    assert_eq!(moved.chunk_offset, 57);
    assert_eq!(
        moved.envelope,
        Some(v1::Envelope { start: 50, ..v1::Envelope::at(chunk, start, UNIT + 100) })
    );
}

#[test]
fn a_run_is_defragmented_after_a_compaction_but_not_after_a_write() {
    for is_written in [false, true] {
        let w = World::new();
        let (ino, chunk) = punched(&w);
        let version = Some(w.attr(ino).unwrap().version);
        let run =
            v1::Run { ino, file_offset: 10, to_offset: 0, slices: vec![slices_of(&w, ino)[0]], version };

        move_parts(&w, chunk, &[(10, 20, 0)]).unwrap();
        if is_written {
            w.commit(ino, vec![w.writer().slice(10, 10)]).unwrap();
        }

        let (to, new) = reserve(&w);
        w.system(system::Op::Defragment(v1::Defragment { to, new, runs: vec![run] })).unwrap();
        assert_eq!(slices_of(&w, ino)[0].chunk == to, !is_written);
        w.check();
    }
}
