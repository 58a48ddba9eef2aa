//! The paths on the command line: what a trailing slash means, and which combinations are refused.

use super::options::Options;
use crate::error::CliError;
use crate::file_access::{Remote, base_name, ends_with_dot, join};
use crate::typed_path::normalized;
use crate::{Result, format, mount_table};
use std::collections::HashSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

pub struct Request {
    pub sources: Vec<Operand>,
    pub target: Operand,
    pub options: Options,
}

pub struct Operand {
    pub path: Vec<u8>,
    /// None: the path stands for the contents of a directory.
    pub name: Option<Vec<u8>>,
}

impl Operand {
    pub fn new(typed: &[u8]) -> Self {
        let means_contents = typed.ends_with(b"/") || ends_with_dot(typed);
        Self { path: typed.to_vec(), name: base_name(typed).filter(|_| !means_contents) }
    }

    /// Where a source goes in a directory.
    pub fn place_in(&self, dir: &[u8]) -> Vec<u8> {
        self.name.as_ref().map_or_else(|| dir.to_vec(), |name| join(dir, name))
    }
}

/// Sources that share a directory of the target would delete each other's files.
pub fn refuse_merging(sources: &[Operand], options: &Options) -> Result {
    let names: HashSet<_> = sources.iter().filter_map(|source| source.name.as_ref()).collect();
    if options.delete && sources.len() > 1 && names.len() < sources.len() {
        let line = "with --delete, several sources need different names and no trailing slash";
        return Err(CliError::Usage(line.to_owned()));
    }
    Ok(())
}

/// Through a mount, a transfer could copy its own output without end, or delete its source.
pub async fn refuse_overlap(remote: &Remote, local: &[u8], in_cluster: &[u8]) -> Result {
    let Some(mounted) = path_in_cluster(remote, as_path(local)).await else { return Ok(()) };
    let other = normalized(in_cluster);
    if as_path(&mounted).starts_with(as_path(&other)) || as_path(&other).starts_with(as_path(&mounted)) {
        return Err(CliError::Usage(format!(
            "{} is in a mount of this cluster, and overlaps with {}",
            format::name(local),
            format::name(in_cluster)
        )));
    }
    Ok(())
}

/// The cluster's name for a local path, whose last names need not exist.
async fn path_in_cluster(remote: &Remote, local: &Path) -> Option<Vec<u8>> {
    let local = std::path::absolute(local).ok()?;
    let existing = local.ancestors().find(|above| above.is_dir())?;
    let real = existing.canonicalize().ok()?;

    let dir = remote.through_mount(&mount_table::dfs_mount_of(&real)?, &real).await?;
    Some(normalized(&join(&dir, local.strip_prefix(existing).ok()?.as_os_str().as_bytes())))
}

pub fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slash_or_dots_at_the_end_mean_the_contents() {
        for typed in ["a/", "a/.", "a/..", ".", "/"] {
            assert_eq!(Operand::new(typed.as_bytes()).place_in(b"/t"), b"/t");
        }
        assert_eq!(Operand::new(b"a/b.").place_in(b"/t"), b"/t/b.");
    }
}
