//! `dfs cache warm`: has a mount copy files to its disk cache. It needs no session of its own, and has the
//! rights that its user has in the mount.

mod pass;
mod walk;

use crate::error::{About, CliError};
use crate::output::Output;
use crate::{Result, format, json};
use dfs_client::discovery::mount_table;
use dfs_client::mount_ioctl::CacheAction;
use pass::Target;
use std::path::{Path, PathBuf};

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Copy files to the disk cache of their mount (see dfs-mount -o cache_dir)
    Warm {
        /// A file in a mount, or a directory with everything below it
        path: PathBuf,
    },
}

pub fn run(output: Output, command: Command) -> Result {
    let Command::Warm { path } = command;
    warm(output, &path)
}

fn warm(output: Output, typed: &Path) -> Result {
    let name = walk::name(typed);
    let path = typed.canonicalize().about(&name)?;
    if mount_table::dfs_mount_of(&path).is_none() {
        return Err(CliError::Usage(format!("{name}: not in a dfs mount")));
    }

    let metadata = path.metadata().about(&name)?;
    if !metadata.is_file() && !metadata.is_dir() {
        return Err(CliError::Usage(format!("{name}: neither a file nor a directory")));
    }

    let target = Target::new(path, output);
    let before = target.status()?;
    let cache_size = before.cache_size;
    let loaded = target.pass(CacheAction::Load)?;
    let mut fetched_bytes = loaded.missing_bytes;

    let is_all_kept = target.status()?.losses == before.losses && fetched_bytes <= cache_size;
    let mut found = if is_all_kept {
        pass::Totals { missing_bytes: 0, ..loaded }
    } else {
        target.pass(CacheAction::Count)?
    };

    // Cache hits keep whole segments from eviction, with unrelated data. A reload packs this data densely.
    let was_partly_cached = loaded.missing_bytes < loaded.bytes;
    if found.missing_bytes > 0 && was_partly_cached && found.bytes < cache_size {
        target.pass(CacheAction::Forget)?;
        fetched_bytes += target.pass(CacheAction::Load)?.missing_bytes;
        found = target.pass(CacheAction::Count)?;
    }

    let cached_bytes = found.bytes - found.missing_bytes;
    let result =
        json::CacheWarmed { files: found.files, bytes: found.bytes, cached_bytes, fetched_bytes, cache_size };
    let [cached, fetched] = [cached_bytes, fetched_bytes].map(format::size);
    output
        .summary(&result, &format!("{} files: {cached} in the disk cache, {fetched} fetched", found.files))?;

    if found.missing_bytes > 0 {
        return Err(CliError::failed(name, explain_shortfall(found, cache_size)));
    }
    target.finish()
}

/// Data that was written after its file was loaded is missing too.
fn explain_shortfall(found: pass::Totals, cache_size: u64) -> String {
    let [all, missing, size] = [found.bytes, found.missing_bytes, cache_size].map(format::size);
    let shortfall = format!("does not fit in the disk cache, which lacks {missing} of it");
    let remedy = format!("raise cache_size ({size}), or free space on its disk");

    if found.bytes < cache_size {
        format!("{all} has changed meanwhile or {shortfall}: try again, {remedy}")
    } else {
        format!("{all} {shortfall}: {remedy}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_may_explain_a_shortfall_only_if_the_data_is_smaller_than_the_cache() {
        let found = pass::Totals { files: 1, bytes: 40 << 20, missing_bytes: 2 };
        assert!(explain_shortfall(found, 300 << 20).contains("has changed meanwhile"));
        assert!(explain_shortfall(found, 30 << 20).starts_with("40M does not fit"));
    }
}
