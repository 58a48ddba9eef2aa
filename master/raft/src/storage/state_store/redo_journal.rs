//! The redo journal: keeps a batch atomic although sled receives it in parts.
//!
//! sled blocks readers while it applies a batch, so the rows go in singly. A kill between two rows would
//! leave a state that never existed. So the whole batch stays in a file until sled has flushed the last part,
//! and opening the store replays it. The file gets its name only when it is complete. It guards against kills
//! only and is not fsynced: after a power loss the store is rebuilt anyway.
//!
//! ```text
//! row      u32 key length  u32 value length, or u32::MAX: the row is removed  key  value      repeated
//! end      u32 u32::MAX  u32 CRC-32C of all before
//! ```
//!
//! Numbers are little endian.

use crate::state::WriteSet;
use crate::storage::files::{create_anew, invalid};
use dfs_env::Disk;
use dfs_env::disk::if_exists;
use dfs_proto::checksum::crc32c;
use std::io;
use std::path::Path;

const FILE: &str = "PARTS";
const UNFINISHED: &str = "PARTS.tmp";
const END: u32 = u32::MAX;
const REMOVED: u32 = u32::MAX;

/// Writes the journal into a store's directory.
///
/// # Errors
/// Most often when the disk is full. No file is left then.
pub fn put(disk: &dyn Disk, dir: &Path, writes: &WriteSet) -> io::Result<()> {
    let path = dir.join(UNFINISHED);
    let write = || {
        create_anew(disk, &path)?.write_all_at(&encode(writes)?, 0)?;
        disk.rename(&path, &dir.join(FILE))
    };
    write().inspect_err(|_| drop(disk.remove(&path)))
}

/// Reads the journal: the rows that the store may lack. Empty if there is no journal.
///
/// # Errors
/// When the file cannot be read or is damaged: what the store lacks is not known.
pub fn find(disk: &dyn Disk, dir: &Path) -> io::Result<WriteSet> {
    let Some(bytes) = if_exists(disk.read(&dir.join(FILE)))? else { return Ok(WriteSet::new()) };
    decode(&bytes).ok_or_else(|| invalid("its redo journal is damaged"))
}

/// Removes the journal, once the store has all its rows.
///
/// # Errors
/// When the file cannot be removed.
pub fn remove(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    if_exists(disk.remove(&dir.join(FILE))).map(drop)
}

fn encode(writes: &WriteSet) -> io::Result<Vec<u8>> {
    let length = |bytes: &[u8]| {
        let length = u32::try_from(bytes.len()).ok().filter(|length| *length < END);
        length.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "a row of 4 GiB"))
    };
    let lengths = writes.iter().map(|(key, value)| 8 + key.len() + value.as_ref().map_or(0, Vec::len));

    let mut bytes = Vec::with_capacity(lengths.sum::<usize>() + 8);
    for (key, value) in writes {
        bytes.extend(length(key)?.to_le_bytes());
        bytes.extend(value.as_ref().map_or(Ok(REMOVED), |value| length(value))?.to_le_bytes());
        bytes.extend_from_slice(key);
        bytes.extend_from_slice(value.as_deref().unwrap_or_default());
    }

    bytes.extend(END.to_le_bytes());
    bytes.extend(crc32c(&bytes).to_le_bytes());
    Ok(bytes)
}

/// None: damaged.
fn decode(bytes: &[u8]) -> Option<WriteSet> {
    let (checked, sum) = bytes.split_last_chunk()?;
    if crc32c(checked) != u32::from_le_bytes(*sum) {
        return None;
    }

    let mut writes = WriteSet::new();
    let mut left = checked;
    loop {
        let key = number(&mut left)?;
        if key == END {
            return left.is_empty().then_some(writes);
        }
        let value = number(&mut left)?;
        let key = take(&mut left, key)?;
        let value = if value == REMOVED { None } else { Some(take(&mut left, value)?) };
        writes.insert(key.into(), value);
    }
}

fn number(left: &mut &[u8]) -> Option<u32> {
    let (number, rest) = left.split_first_chunk()?;
    *left = rest;
    Some(u32::from_le_bytes(*number))
}

fn take(left: &mut &[u8], length: u32) -> Option<Vec<u8>> {
    let (taken, rest) = left.split_at_checked(usize::try_from(length).ok()?)?;
    *left = rest;
    Some(taken.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::write_set;
    use dfs_env::disk::RealDisk;
    use proptest::prelude::*;
    use std::fs;

    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(any::<u8>(), 0..20)
    }

    proptest! {
        #[test]
        fn what_is_put_is_found_whole_or_not_at_all(
            writes in prop::collection::btree_map(bytes(), prop::option::of(bytes()), 0..20)
                .prop_map(write_set),
            cut in any::<prop::sample::Index>(),
            flip in any::<prop::sample::Index>(),
        ) {
            let dir = tempfile::tempdir().unwrap();
            put(&RealDisk, dir.path(), &writes).unwrap();
            prop_assert_eq!(&find(&RealDisk, dir.path()).unwrap(), &writes);
            let whole = encode(&writes).unwrap();
            let mut damaged = whole.clone();
            damaged[flip.index(whole.len())] ^= 1;
            fs::write(dir.path().join(FILE), &damaged).unwrap();
            prop_assert_eq!(find(&RealDisk, dir.path()).unwrap_err().kind(), io::ErrorKind::InvalidData);
            prop_assert_eq!(decode(&whole[..cut.index(whole.len())]), None);
            remove(&RealDisk, dir.path()).unwrap();
            prop_assert_eq!(find(&RealDisk, dir.path()).unwrap(), WriteSet::new());
            remove(&RealDisk, dir.path()).unwrap();
        }
    }
}
