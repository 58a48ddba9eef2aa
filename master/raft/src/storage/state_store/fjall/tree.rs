//! One tree's directory: the library's settings, bulk loading, and the checks that the library leaves out.
//!
//! ```text
//! current     u64 N, u128 XXH3 of vN, u8 0; little endian
//! vN          the manifest: the tables of each level, with their checksums
//! tables/ID   immutable sorted blocks, each with a checksum
//! SUSPECT     empty: a read has failed, so the next start verifies every table
//! ```

use crate::storage::disk_reserve::{DiskReserve, SpaceLevel, is_full};
use crate::storage::files::{evict, invalid};
use dfs_env::Disk;
use dfs_env::disk::{OpenMode, RealDisk};
use lsm_tree::checksum::ChecksummedWriter;
use lsm_tree::compaction::{Factory, Leveled};
use lsm_tree::config::{CompressionPolicy, PartitioningPolicy};
use lsm_tree::file::CURRENT_VERSION_FILE;
use lsm_tree::{
    AbstractTree, AnyTree, Cache, CompressionType, Config, DescriptorTable, SeqNo, SequenceNumberCounter,
    Table,
};
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

const SUSPECT: &str = "SUSPECT";
const OPEN_FILES_MAX: usize = 1024;
/// A verification logs its progress after this many tables.
const PROGRESS_TABLES: usize = 50;
/// A bulk load or a compaction checks the free space after this many bytes of rows.
pub const SPACE_CHECK_BYTES: u64 = 256 << 10;

/// Rows in strictly ascending key order.
pub type SortedRows<'a> = dyn Iterator<Item = io::Result<(Vec<u8>, Vec<u8>)>> + 'a;

pub fn damaged(cause: impl std::fmt::Display) -> io::Error {
    invalid(format!("state store: its files are damaged: {cause}"))
}

pub fn is_damage(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

/// Tells damage from errors that say nothing about the files, such as a lack of space or of descriptors.
pub fn io_error(error: impl Into<lsm_tree::Error>) -> io::Error {
    let error = match error.into() {
        lsm_tree::Error::Io(error) => error,
        other => return damaged(other),
    };
    // A seek to the trailer of a truncated file gives EINVAL.
    let is_bad_file = matches!(
        error.raw_os_error(),
        Some(libc::EIO | libc::ENOENT | libc::EINVAL | libc::EBADMSG | libc::EUCLEAN)
    );
    if is_bad_file || error.kind() == io::ErrorKind::UnexpectedEof { damaged(error) } else { error }
}

/// The library asserts on its files' contents.
pub fn catch_panic<T>(act: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    std::panic::catch_unwind(AssertUnwindSafe(act)).unwrap_or_else(|_| Err(damaged("an assertion failed")))
}

fn config(dir: &Path, sequence: SequenceNumberCounter) -> Config {
    Config::new(dir, sequence, SequenceNumberCounter::default())
        .use_descriptor_table(Some(Arc::new(DescriptorTable::new(OPEN_FILES_MAX))))
        .data_block_compression_policy(CompressionPolicy::all(CompressionType::Lz4))
        // Partitions are read through the cache. Whole indexes and filters would grow with the namespace.
        .index_block_partitioning_policy(PartitioningPolicy::all(true))
        .filter_block_partitioning_policy(PartitioningPolicy::all(true))
        // The last level's filters would not fit in the cache, so each would cost the read that it may save.
        .expect_point_read_hits(true)
}

/// Writes a new tree, and syncs it.
pub fn create(dir: &Path, rows: &mut SortedRows<'_>, disk_reserve: &DiskReserve) -> io::Result<()> {
    let tree = config(dir, SequenceNumberCounter::default()).open().map_err(io_error)?;
    let mut ingestion = tree.ingestion().map_err(io_error)?;
    let mut unchecked = 0;
    for row in rows {
        let (key, value) = row?;
        unchecked += (key.len() + value.len()) as u64;
        if unchecked >= SPACE_CHECK_BYTES {
            disk_reserve.require(std::mem::take(&mut unchecked), SpaceLevel::Short)?;
        }
        ingestion.write(key, value).map_err(io_error)?;
    }
    ingestion.finish().map_err(io_error)?;

    // This only moves the tables to the last level. After a flush it would rewrite them all.
    tree.compact(Arc::new(Leveled::default()), SeqNo::MAX).map_err(io_error)
}

/// Opens an existing tree. The counter gives sequence numbers above all that it has.
pub fn open(
    dir: &Path,
    cache: Arc<Cache>,
    filter: Arc<dyn Factory>,
) -> io::Result<(AnyTree, SequenceNumberCounter)> {
    verify_manifest(dir)?;
    // A killed process may have renamed `current` without a sync, and opening deletes the older files.
    RealDisk.sync_dir(dir)?;

    let sequence = SequenceNumberCounter::default();
    let config = config(dir, sequence.clone()).use_cache(cache).with_compaction_filter_factory(Some(filter));
    let tree = config.open().map_err(io_error)?;
    sequence.set(tree.get_highest_persisted_seqno().map_or(0, |highest| highest + 1));

    if dir.join(SUSPECT).try_exists()? {
        tracing::warn!("a read of the state store has failed before: verifying all its files");
        for (done, table) in (1_usize..).zip(tree.current_version().iter_tables()) {
            verify_table(table)?;
            if done.is_multiple_of(PROGRESS_TABLES) {
                tracing::info!(done, tables = tree.table_count(), "verifying the state store");
            }
        }
        fs::remove_file(dir.join(SUSPECT))?;
    }
    Ok((tree, sequence))
}

/// Returns the manifest's number. The library ignores its checksum, and starts an empty tree if `current` is
/// missing.
pub fn verify_manifest(dir: &Path) -> io::Result<u64> {
    let current = fs::read(dir.join(CURRENT_VERSION_FILE)).map_err(io_error)?;
    let fields = current.split_first_chunk().and_then(|(number, rest)| Some((number, rest.first_chunk()?)));
    let (number, checksum) = fields.ok_or_else(|| damaged("`current` is truncated"))?;

    let number = u64::from_le_bytes(*number);
    verify(&dir.join(format!("v{number}")), u128::from_le_bytes(*checksum))?;
    Ok(number)
}

/// Reads a table from the medium.
pub fn verify_table(table: &Table) -> io::Result<()> {
    evict(&*RealDisk.open(&table.path, OpenMode::Read).map_err(io_error)?);
    verify(&table.path, table.checksum().into_u128())
}

fn verify(path: &Path, checksum: u128) -> io::Result<()> {
    let mut hasher = ChecksummedWriter::new(io::sink());
    fs::File::open(path).and_then(|mut file| io::copy(&mut file, &mut hasher)).map_err(io_error)?;
    if hasher.checksum().into_u128() != checksum {
        return Err(damaged(format!("{} has a wrong checksum", path.display())));
    }
    Ok(())
}

/// Makes the next start verify every table.
pub fn mark_suspect(dir: &Path) {
    if let Err(error) = fs::File::create(dir.join(SUSPECT)).and_then(|_| RealDisk.sync_dir(dir)) {
        tracing::error!(%error, "cannot record that the state store has failed");
    }
}

/// Whether a write was given up, and can be repeated later.
pub fn is_transient(error: &io::Error) -> bool {
    is_full(error) || error.kind() == io::ErrorKind::Interrupted
}
