//! The paths on the command line: what a trailing slash means, and which combinations are refused.

use super::options::Options;
use crate::Result;
use crate::error::CliError;
use crate::file_access::{base_name, ends_with_dot, join};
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

    /// Whether a source that is a symlink stands for what it leads to.
    pub fn is_followed(&self, options: &Options) -> bool {
        self.name.is_none() || !options.archive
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
