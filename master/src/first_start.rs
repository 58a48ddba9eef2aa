//! The first start: a master whose settings have no `bootstrap` may form a cluster only once.
//!
//! An empty data directory is either new, or the mount point of a missing disk. So every master leaves a
//! *start record* on another disk, beside the cluster key. It gives itself the founding marker only together
//! with that record. A master that cannot keep a record never does. Nothing shows that a container's own layer
//! is short-lived, so the image sets `bootstrap = false`.
//!
//! The permission is a file on the data disk, because settings and keys outlive that disk, and the systemd
//! unit makes the settings read-only.

use crate::storage::{founding_marker, identity};
use crate::{Config, StartError};
use dfs_env::disk::RealDisk;
use dfs_env::mountinfo;
use dfs_transport::tls::authority::SPARE_SEEDS_DIR;
use dfs_transport::tls::private_file::PrivateFile;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

const RECORD: &[u8] =
    b"This master has run before, and so creates no file system in an empty data directory.\n";

/// Records this master's start, and lets it form a cluster if it is the first. Blocks.
pub fn record(config: &Config) -> Result<(), StartError> {
    let may_be_first = !has_data(config) && config.bootstrap.is_none() && !config.join;

    if !may_be_first {
        record_without_marker(config);
        return Ok(());
    }

    let record = match begin_record(config) {
        Ok(record) => record,
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
        Err(error) => {
            tracing::warn!(%error, "cannot tell a first start from a missing disk: no record can be kept");
            return Ok(());
        }
    };

    let _lock = identity::lock(&RealDisk, &config.data)?;
    identity::refuse_foreign(&RealDisk, &config.data)?;

    // The marker comes first, so that a first start that fails can be repeated.
    let recorded = founding_marker::create(&RealDisk, &config.data).and_then(|()| record.commit(RECORD));
    recorded.map_err(|error| StartError::Failed(format!("cannot record the first start: {error}")))
}

/// Records that this master has run, if its data directory shows that. Release 0.3.0 kept no record, and the
/// disk may be missing at the first start after an upgrade. Blocks.
pub fn record_earlier_start(config: &Config) {
    if has_data(config) {
        record_without_marker(config);
    }
}

fn has_data(config: &Config) -> bool {
    config.data.join("IDENTITY").exists()
}

fn record_without_marker(config: &Config) {
    // Where no record can begin, the next start on an empty directory gets no marker either.
    if let Ok(record) = begin_record(config)
        && let Err(error) = record.commit(RECORD)
    {
        tracing::warn!(%error, "cannot record this master's start beside the cluster key");
    }
}

/// Fails with `AlreadyExists` if this master has run before.
fn begin_record(config: &Config) -> io::Result<PrivateFile> {
    let key_file =
        config.key_file.as_ref().ok_or_else(|| io::Error::other("the cluster key is not a file"))?;
    let name = format!("started-{}-{}", config.key.cluster_id(), config.id);
    let beside_key = key_file.with_file_name(&name);

    // The systemd unit may write only this directory there.
    let spare_dir = key_file.with_file_name(SPARE_SEEDS_DIR);
    let path = if spare_dir.is_dir() && !beside_key.exists() { spare_dir.join(name) } else { beside_key };

    if is_in_memory(&path) && !is_in_memory(&config.data) {
        return Err(io::Error::other("the cluster key's directory does not outlast a reboot"));
    }
    if mount_point_of(key_file)? != mount_point_of(&key_file.with_file_name("."))? {
        return Err(io::Error::other("the cluster key is mounted by itself, and may outlast its directory"));
    }
    PrivateFile::create(&path)
}

/// The mount that a path leads to. Device numbers do not tell: overlayfs may give a file that of its layer.
fn mount_point_of(path: &Path) -> io::Result<Option<PathBuf>> {
    let path = path.canonicalize()?;
    let table = fs::read(mountinfo::OWN).unwrap_or_default();

    let mount_points = mountinfo::entries(&table).map(|mount| mount.mount_point());
    Ok(mount_points.filter(|mount_point| path.starts_with(mount_point)).max())
}

/// Whether a path is on a tmpfs, or would be if it existed.
fn is_in_memory(path: &Path) -> bool {
    let path = std::path::absolute(path).unwrap_or_default();
    let Some(nearest) = path.ancestors().find_map(|ancestor| ancestor.metadata().ok()) else { return false };
    let device = (libc::major(nearest.dev()), libc::minor(nearest.dev()));

    let table = fs::read(mountinfo::OWN).unwrap_or_default();
    mountinfo::entries(&table)
        .any(|mount| mount.device == device && matches!(mount.fs_type, b"tmpfs" | b"ramfs"))
}
