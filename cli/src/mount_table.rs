//! The mount table. Reading it never waits for a mount.

use crate::Result;
use crate::error::About;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

const MOUNTINFO: &str = "/proc/self/mountinfo";

/// All mount points, and whether each is of dfs.
pub fn all() -> Result<Vec<(PathBuf, bool)>> {
    Ok(parse(&std::fs::read(MOUNTINFO).about(MOUNTINFO)?))
}

pub fn dfs_mounts() -> Result<Vec<PathBuf>> {
    Ok(all()?.into_iter().filter_map(|(point, is_dfs)| is_dfs.then_some(point)).collect())
}

pub fn is_dfs_mount(dir: &Path) -> bool {
    dfs_mount_of(dir).is_some_and(|point| point == dir)
}

/// The mount point of the file system that holds an absolute path, if that is dfs. Symlinks are not resolved.
pub fn dfs_mount_of(path: &Path) -> Option<PathBuf> {
    let above = all().ok()?.into_iter().filter(|(point, _)| path.starts_with(point));
    // Of equal mount points this takes the last, which covers the others.
    let (point, is_dfs) = above.max_by_key(|(point, _)| point.as_os_str().len())?;
    is_dfs.then_some(point)
}

/// Field 5 of proc_pid_mountinfo(5) is the mount point. The type follows a lone dash.
fn parse(text: &[u8]) -> Vec<(PathBuf, bool)> {
    let mounts = text.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut fields = line.split(|byte| *byte == b' ');
        let point = fields.nth(4)?;
        let kind = fields.skip_while(|field| *field != b"-").nth(1)?;
        Some((OsString::from_vec(unescape(point)).into(), kind == b"fuse.dfs"))
    });
    mounts.collect()
}

/// Undoes the kernel's `\040` for a space, and the like.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(field.len());
    let mut at = 0;
    while at < field.len() {
        let code = field.get(at + 1..at + 4).filter(|_| field[at] == b'\\');
        let byte = code
            .and_then(|code| std::str::from_utf8(code).ok())
            .and_then(|code| u8::from_str_radix(code, 8).ok());
        match byte {
            Some(byte) => {
                bytes.push(byte);
                at += 4;
            }
            None => {
                bytes.push(field[at]);
                at += 1;
            }
        }
    }

    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dfs_mounts_are_found_in_the_mount_table() {
        let text = b"36 35 98:0 / /mnt rw,noatime master:1 - ext3 /dev/root rw\n\
            40 35 0:50 / /mnt/a\\040b rw shared:5 - fuse.dfs dfs rw\n\
            41 35 0:51 / /mnt/x rw - fuse.other x rw\n";
        assert_eq!(
            parse(text),
            [("/mnt".into(), false), ("/mnt/a b".into(), true), ("/mnt/x".into(), false)]
        );
        assert_eq!(unescape(b"\\134\\0"), b"\\\\0");
    }
}
