//! Keeps the tables' index partitions in the cache, so that a cold row costs one read instead of two.
//!
//! A large store has tens of thousands of partitions, and lookups alone would take long to load them. They
//! are loaded in key order, which puts inodes and names first, until they fill their share of the cache.

use super::generation::Generation;
use super::tree::{damaged, io_error};
use lsm_tree::table::block::BlockType;
use lsm_tree::table::{Block, BlockHandle, IndexBlock};
use lsm_tree::{AbstractTree, GlobalTableId, Table};
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The partitions may take one in this many bytes of the cache.
const CACHE_SHARE: u64 = 3;
/// A pass reloads what was evicted, and marks the rest as used.
const INTERVAL: Duration = Duration::from_secs(30);

pub struct IndexLoader {
    due: Instant,
}

impl IndexLoader {
    pub fn new() -> Self {
        Self { due: Instant::now() }
    }

    pub fn run_if_due(&mut self, generation: &Generation) {
        if Instant::now() < self.due {
            return;
        }
        if let Err(error) = super::tree::catch_panic(|| load(generation)) {
            generation.note_read_error(&error);
        }
        self.due = Instant::now() + INTERVAL;
    }
}

fn load(generation: &Generation) -> io::Result<()> {
    let tables = Arc::clone(&generation.layers().tables);
    let mut in_key_order: Vec<&Table> = tables.iter().filter(|table| table.regions.index.is_some()).collect();
    in_key_order.sort_by_key(|table| table.metadata.key_range.min());

    let mut room = generation.shared.cache.capacity() / CACHE_SHARE;
    for table in in_key_order {
        if room == 0 || generation.brake.is_stopped() {
            break;
        }
        let id = GlobalTableId::from((generation.tree.id(), table.id()));
        room = load_table(table, id, room)?;
    }
    Ok(())
}

/// Returns how much of `room` is left.
fn load_table(table: &Table, id: GlobalTableId, mut room: u64) -> io::Result<u64> {
    let file = File::open(&*table.path).map_err(io_error)?;
    let read = |handle: BlockHandle| {
        let block = Block::from_file(&file, handle, table.metadata.index_block_compression);
        let block = block.map_err(io_error)?;
        if block.header.block_type == BlockType::Index {
            Ok(block)
        } else {
            Err(damaged("not an index block"))
        }
    };

    let top_level = IndexBlock::new(read(table.regions.tli)?);
    for partition in top_level.iter() {
        let block = match table.cache.get_block(id, partition.offset) {
            Some(block) => block,
            None => {
                let block = read(BlockHandle::new(partition.offset, partition.size))?;
                table.cache.insert_block(id, partition.offset, block.clone());
                block
            }
        };

        room = room.saturating_sub(block.size() as u64);
        if room == 0 {
            break;
        }
    }
    Ok(room)
}
