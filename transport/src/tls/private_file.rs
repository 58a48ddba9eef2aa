//! Files that hold secrets. They are private from their creation, and appear whole or not at all.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

/// A file that is not in its place yet. Creating it first shows that the directory is writable.
pub struct PrivateFile {
    file: File,
    temporary: PathBuf,
    path: PathBuf,
}

impl PrivateFile {
    /// Begins a new file with mode 0600.
    ///
    /// # Errors
    /// The file exists, or its directory cannot be written.
    pub fn create(path: &Path) -> io::Result<Self> {
        if path.symlink_metadata().is_ok() {
            return Err(io::Error::new(
                io::ErrorKind::AlreadyExists,
                "the file exists, and is not overwritten",
            ));
        }
        Self::create_beside(std::path::absolute(path)?)
    }

    /// Begins a replacement with the file's owner and mode, or a new file. Follows symbolic links.
    ///
    /// # Errors
    /// The directory cannot be written, or the owner cannot be kept.
    pub fn replace(path: &Path) -> io::Result<Self> {
        let Ok(old) = path.metadata() else { return Self::create(path) };
        let new = Self::create_beside(path.canonicalize()?)?;
        fchown(&new.file, Some(old.uid()), None)?;

        // After `chown USER FILE`, the owner is not in the file's group. That matters if it has access.
        let group_has_access = old.mode() & 0o070 != 0;
        if let Err(error) = fchown(&new.file, None, Some(old.gid()))
            && group_has_access
        {
            return Err(error);
        }

        new.file.set_permissions(old.permissions())?;
        Ok(new)
    }

    /// Begins a file with the owner and readers of `model`, or a private one if this user may not set those.
    /// It replaces whatever has its name, and follows no symbolic link.
    pub(crate) fn create_like(path: PathBuf, model: &Path) -> io::Result<Self> {
        let model = model.metadata()?;
        let new = Self::create_beside(path)?;
        if fchown(&new.file, Some(model.uid()), Some(model.gid())).is_ok() {
            new.file.set_permissions(Permissions::from_mode(model.mode() & 0o644))?;
        }
        Ok(new)
    }

    fn create_beside(path: PathBuf) -> io::Result<Self> {
        let temporary = path.with_file_name(format!(".dfs-{:016x}.tmp", rand::random::<u64>()));
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
        Ok(Self { file, temporary, path })
    }

    /// The open file, to set its owner and mode.
    #[must_use]
    pub const fn file(&self) -> &File {
        &self.file
    }

    /// Writes the contents and puts the file in its place, durably.
    ///
    /// # Errors
    /// Those of the disk.
    pub fn commit(mut self, contents: &[u8]) -> io::Result<()> {
        self.file.write_all(contents)?;
        self.file.sync_all()?;
        fs::rename(&self.temporary, &self.path)?;
        File::open(self.path.parent().unwrap_or(&self.path))?.sync_all()
    }
}

/// Replaces a small text file, atomically if possible. It overwrites the file in place if this user may write
/// nothing else or cannot keep its owner and readers, or if it is a mount point.
pub(super) fn rewrite(path: &Path, text: &str) -> io::Result<()> {
    use io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem, ResourceBusy};

    match PrivateFile::replace(path).and_then(|file| file.commit(text.as_bytes())) {
        Err(error) if matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem | ResourceBusy) => {}
        result => return result,
    }

    // One write and no truncation, so that a killed process leaves a whole file.
    let mut file = OpenOptions::new().write(true).open(path)?;
    let old_length = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
    let padding = "\n".repeat(old_length.saturating_sub(text.len()));
    file.write_all(format!("{text}{padding}").as_bytes())?;
    file.sync_all()
}

impl Drop for PrivateFile {
    fn drop(&mut self) {
        // After a commit the name is gone.
        let _removed = fs::remove_file(&self.temporary);
    }
}
