//! Finds the files below a path of a mount. It follows no symlink, and enters no other file system.

use crate::error::About;
use crate::{Result, format};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

pub fn name(path: &Path) -> String {
    format::name(path.as_os_str().as_bytes())
}

pub struct Walk {
    device: u64,
    directories: Vec<PathBuf>,
    /// Of one directory, with their inode numbers. The last comes next.
    files: Vec<(u64, PathBuf)>,
}

impl Walk {
    pub fn new(top: &Path) -> Result<Self> {
        let metadata = top.metadata().about(name(top))?;
        let mut walk = Self { device: metadata.dev(), directories: Vec::new(), files: Vec::new() };
        walk.add(top.to_owned(), metadata.ino(), metadata.file_type());
        Ok(walk)
    }

    fn add(&mut self, path: PathBuf, ino: u64, kind: fs::FileType) {
        if kind.is_dir() {
            self.directories.push(path);
        } else if kind.is_file() {
            self.files.push((ino, path));
        }
    }

    fn enter(&mut self, directory: &Path) -> io::Result<()> {
        if directory.symlink_metadata()?.dev() != self.device {
            return Ok(());
        }
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            self.add(entry.path(), entry.ino(), entry.file_type()?);
        }

        // The order of creation is also that in the chunks, and lets the mount prefetch layouts.
        self.files.sort_unstable_by_key(|(ino, _)| std::cmp::Reverse(*ino));
        Ok(())
    }
}

impl Iterator for Walk {
    type Item = Result<PathBuf>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.files.is_empty() {
            let directory = self.directories.pop()?;
            match self.enter(&directory) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Some(Err(error).about(name(&directory)));
                }
                _ => {}
            }
        }
        self.files.pop().map(|(_, path)| Ok(path))
    }
}
