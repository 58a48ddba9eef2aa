//! How many chunks a stream uses.

use super::world::World;
use dfs_proto::{ChunkId, InodeNo};

const MIB: usize = 1 << 20;

fn cluster(nodes: u64) -> World {
    let mut world = World::new(64 << 20, 256 << 20);
    world.nodes = nodes;
    world
}

/// Buffers a stream, of which the cluster has stored nothing yet.
fn write_backlog(world: &mut World) {
    world.write(1, 0, 60 * MIB);
    world.flush(1);
    world.deliver_alloc();
}

fn used_chunks(world: &World) -> usize {
    world.chunks.values().filter(|chunk| !chunk.ends.is_empty()).count()
}

/// After `millis`, the daemons answer the appends so far, except for those to `stalled`.
fn answer_after(world: &mut World, millis: u64, stalled: Option<u64>) {
    let due: Vec<u64> = world.appends.iter().map(|request| request.chunk).collect();
    world.tick(millis);
    world.deliver_alloc();

    for chunk in due.into_iter().filter(|chunk| Some(*chunk) != stalled) {
        world.deliver_append(world.appends.iter().position(|request| request.chunk == chunk).unwrap());
        world.deliver_alloc();
    }
}

fn finish(mut world: World) {
    world.settle();
    assert!(world.committed[&InodeNo(1)] == world.written[&InodeNo(1)] && world.lost.is_empty());
}

#[test]
fn a_backlog_uses_more_chunks_on_more_disks() {
    for (nodes, stripes) in [(2, 2), (4, 12), (6, 18)] {
        let mut world = cluster(nodes);
        write_backlog(&mut world);
        for _ in 0..4 {
            answer_after(&mut world, 200, None);
        }

        assert_eq!(used_chunks(&world), stripes);
        finish(world);
    }
}

#[test]
fn a_slow_writer_keeps_one_chunk() {
    let mut world = cluster(12);
    for mib in 0..12 {
        world.write(1, mib << 20, MIB);
        world.store();
        world.tick(200);
    }

    assert_eq!(used_chunks(&world), 1);
    finish(world);
}

#[test]
fn a_slow_link_gets_few_chunks() {
    let mut world = cluster(12);
    write_backlog(&mut world);
    for _ in 0..3 {
        answer_after(&mut world, 3000, None);
    }

    assert_eq!(used_chunks(&world), 11, "the first eight, and three for their rate");
    finish(world);
}

#[test]
fn a_chunk_that_lags_gets_no_more_of_a_stream() {
    let mut world = cluster(4);
    world.write(1, 60 << 20, 60 * MIB);
    write_backlog(&mut world);
    let slow = world.appends[0].chunk;
    answer_after(&mut world, 3000, Some(slow));
    answer_after(&mut world, 100, Some(slow));
    answer_after(&mut world, 100, None);

    assert!(world.core.inodes[&InodeNo(1)].queued_bytes > 0);
    world.store();
    assert_eq!(world.chunks[&slow].replicas[0].1.len(), 2 * MIB);
    finish(world);
}

#[test]
fn fenced_stripes_are_not_tried_one_by_one() {
    let mut world = cluster(6);
    write_backlog(&mut world);
    for _ in 0..4 {
        answer_after(&mut world, 200, None);
    }
    world.settle();
    world.chunks.values_mut().for_each(|chunk| chunk.fenced = true);

    world.write(2, 0, 4096);
    world.flush(2);
    for _ in 0..10 {
        answer_after(&mut world, 100, None);
        world.deliver_commit(0);
    }
    assert!(world.committed.contains_key(&InodeNo(2)));
}

#[test]
fn keep_alives_extend_a_chunks_time_out_up_to_a_limit() {
    let mut world = cluster(3);
    world.write(1, 0, MIB);
    world.deliver_alloc();
    let chunk = ChunkId(world.appends[0].chunk);
    let address = world.appends[0].to[0].clone();
    let patience = world.core.chunks[&chunk].patience(world.core.settings.append_progress, 0);
    let began = world.now;

    while world.core.chunks.contains_key(&chunk) {
        assert!(world.now - began < 20 * patience, "the chunk is never abandoned");
        world.core.heard_from(&address, world.now);
        world.tick(500);
    }
    assert!(world.now - began > 3 * patience, "abandoned after {:?}", world.now - began);
}

#[test]
fn pieces_are_sent_on_request_once_they_would_fill_a_record() {
    let mut world = cluster(3);
    for number in 0..16 {
        assert_eq!(world.core.inodes.values().map(|inode| inode.queued_bytes).sum::<u64>(), 0);
        world.write(1, number << 18, MIB / 16);
        world.core.send_pieces(InodeNo(1), world.now);
        world.act();
    }

    world.deliver_alloc();
    assert_eq!(world.appends.iter().map(|request| request.payload.len()).sum::<usize>(), MIB);
    finish(world);
}
