//! Splits a file that the state machine has just written into many. Their bytes are counted already, so
//! only the counts of files change besides their own rows.

use crate::rows::Rows;
use dfs_master::state::keys::{self, tag};
use dfs_master::state::{Kv, WriteSet};
use dfs_proto::posix::dir_cookie;
use dfs_proto::v1::{
    ChunkState, ClusterRow, CounterRow, DentryRow, DirectoryRow, ExtentRow, InodeRow, SliceRow, Timestamp,
};
use dfs_proto::{ByteOffset, ChunkId, InodeNo};
use prost::Message;
use std::io;

pub struct Part {
    pub name: String,
    pub length: u64,
    pub modified: Timestamp,
    pub created: Timestamp,
    pub changed: Timestamp,
}

fn decode<M: Message + Default>(value: &[u8]) -> io::Result<M> {
    M::decode(value).map_err(io::Error::other)
}

fn change<M: Message + Default>(value: &mut Vec<u8>, edit: impl FnOnce(&mut M)) -> io::Result<()> {
    let mut row: M = decode(value)?;
    edit(&mut row);
    *value = row.encode_to_vec();
    Ok(())
}

/// Removes the last row of a table, which is the new file's.
fn take(writes: &mut WriteSet, table: u8) -> io::Result<Vec<u8>> {
    let key = writes.keys().rfind(|key| key[0] == table).cloned();
    let value = key.and_then(|key| writes.remove(&key)).flatten();
    value.ok_or_else(|| io::Error::other(format!("the file has no row in table {table}")))
}

/// Adds `more` to each count that the file has raised.
fn raise_counts(before: &dyn Kv, writes: &mut WriteSet, more: u64) -> io::Result<()> {
    for (key, value) in writes {
        let Some(value) = value else { continue };
        match key[0] {
            tag::CLUSTER => change(value, |row: &mut ClusterRow| {
                row.files += more;
                row.next_ino += more;
            })?,
            tag::INODE => change(value, |dir: &mut InodeRow| dir.attr.get_or_insert_default().size += more)?,
            tag::CHUNK => change(value, |row: &mut ChunkState| row.joined += more)?,
            tag::COUNTER => change(value, |row: &mut CounterRow| row.files += more)?,
            tag::DIRECTORY => {
                let old: DirectoryRow = decode(&before.get(key)?.unwrap_or_default())?;
                change(value, |row: &mut DirectoryRow| {
                    for counter in row.ledgers.iter_mut().flat_map(|ledger| &mut ledger.counters) {
                        if !old.ledgers.iter().any(|ledger| ledger.counters.contains(counter)) {
                            counter.files += more;
                        }
                    }
                })?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// `writes`: the creation of one file in `dir`, with one slice that is as long as all parts.
pub fn store(
    rows: &mut Rows,
    mut writes: WriteSet,
    dir: InodeNo,
    hash_key: &[u8; 16],
    parts: &[Part],
) -> io::Result<()> {
    let mut inode: InodeRow = decode(&take(&mut writes, tag::INODE)?)?;
    let mut entry: DentryRow = decode(&take(&mut writes, tag::DENTRY)?)?;
    let mut slice: SliceRow = decode(&take(&mut writes, tag::SLICE)?)?;
    let mut extent: ExtentRow = decode(&take(&mut writes, tag::EXTENT)?)?;
    let link = take(&mut writes, tag::PARENT)?;
    raise_counts(&rows.resident, &mut writes, parts.len() as u64 - 1)?;
    rows.resident.apply(&writes)?;

    for part in parts {
        let attr = inode.attr.get_or_insert_default();
        attr.ino = entry.ino;
        attr.size = part.length;
        attr.blocks = part.length.div_ceil(512);
        attr.atime = Some(part.created);
        attr.btime = Some(part.created);
        attr.ctime = Some(part.changed);
        attr.mtime = Some(part.modified);
        inode.mapped_bytes = part.length;
        slice.length = part.length;
        extent.length = part.length;
        extent.first_ino = entry.ino;

        let ino = InodeNo(entry.ino);
        let name = part.name.as_bytes();
        rows.push(keys::inode(ino), inode.encode_to_vec())?;
        rows.push(keys::dentry(dir, dir_cookie::of_name(hash_key, name), name), entry.encode_to_vec())?;
        rows.push(keys::slice(ino, ByteOffset(0)), slice.encode_to_vec())?;
        rows.push(keys::extent(ChunkId(slice.chunk), ByteOffset(slice.extent)), extent.encode_to_vec())?;
        rows.push(keys::parent(ino, dir, name), link.clone())?;

        entry.ino += 1;
        slice.chunk_offset += part.length;
        slice.extent += part.length;
    }
    Ok(())
}
