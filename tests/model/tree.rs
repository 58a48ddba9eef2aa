//! Reads objects and whole trees, and compares them.

use super::act::{Seen, bytes, digest, lstat_at, seen};
use super::op::{ACCESS_ACL, DEFAULT_ACL};
use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::{AsRawFd, RawFd};

/// An object in one tree.
#[derive(Debug, PartialEq, Eq)]
pub enum Object {
    Missing(i32),
    There { seen: Seen, bytes: Option<String> },
}

fn read_all(root: RawFd, path: &str) -> Option<String> {
    let path = bytes(path);
    // SAFETY: the path ends with a zero; the descriptor becomes the file's, which closes it.
    let mut file = unsafe {
        let fd = libc::openat(root, path.as_ptr(), libc::O_RDONLY | libc::O_NOATIME | libc::O_CLOEXEC);
        (fd >= 0).then(|| <File as std::os::fd::FromRawFd>::from_raw_fd(fd))?
    };
    let mut all = Vec::new();
    match std::io::Read::read_to_end(&mut file, &mut all) {
        Ok(_) => Some(digest(&all)),
        Err(error) => Some(error.to_string()),
    }
}

pub fn look(root: RawFd, path: &str, before: Option<&libc::stat>) -> Object {
    match lstat_at(root, path) {
        Err(errno) => Object::Missing(errno),
        Ok(stat) => {
            let is_file = stat.st_mode & libc::S_IFMT == libc::S_IFREG;
            let bytes = if is_file { read_all(root, path) } else { None };
            Object::There { seen: seen(before, &stat), bytes }
        }
    }
}

/// Those of the named xattrs that a path has, each with its value.
pub fn xattrs(path: &str, names: &[&str]) -> Vec<String> {
    let path = bytes(path);
    let mut found = Vec::new();
    for name in names {
        let mut value = vec![0_u8; 1024];
        let name_bytes = bytes(name);
        // SAFETY: both strings end with a zero, the buffer is as long as it says.
        let n = unsafe {
            libc::lgetxattr(path.as_ptr(), name_bytes.as_ptr(), value.as_mut_ptr().cast(), value.len())
        };
        if let Ok(n) = usize::try_from(n) {
            found.push(format!("{name}={}", digest(&value[..n])));
        }
    }
    found
}

/// What `path` and everything below it is, by name.
pub fn walk(root: RawFd, path: &str, all: &mut BTreeMap<String, String>) {
    let Ok(stat) = lstat_at(root, path) else {
        all.insert(path.to_owned(), "missing".to_owned());
        return;
    };

    let object = look(root, path, None);
    let proc_path = format!("/proc/self/fd/{root}/{path}");
    let kind = stat.st_mode & libc::S_IFMT;
    let names = ["user.a", "user.b", "trusted.t", ACCESS_ACL, DEFAULT_ACL];
    let xattrs =
        if kind != libc::S_IFLNK && path.is_ascii() { xattrs(&proc_path, &names) } else { Vec::new() };

    all.insert(path.to_owned(), format!("{object:?} {xattrs:?}"));
    if kind == libc::S_IFDIR {
        let names = std::fs::read_dir(&proc_path).map(|names| {
            names
                .filter_map(Result::ok)
                .map(|entry| {
                    std::os::unix::ffi::OsStrExt::as_bytes(entry.file_name().as_os_str())
                        .iter()
                        .map(|byte| char::from(*byte))
                        .collect::<String>()
                })
                .collect::<Vec<_>>()
        });

        for name in names.unwrap_or_default() {
            walk(root, &format!("{path}/{name}"), all);
        }
    }
}

/// Says where two trees differ.
pub fn compare_trees(roots: &[File; 2]) -> Result<(), String> {
    let [ours, theirs] = roots.each_ref().map(|root| {
        let mut all = BTreeMap::new();
        walk(root.as_raw_fd(), ".", &mut all);
        all
    });

    for path in ours.keys().chain(theirs.keys()) {
        if ours.get(path) != theirs.get(path) {
            return Err(format!(
                "{path}\n  dfs       {:?}\n  reference {:?}",
                ours.get(path),
                theirs.get(path)
            ));
        }
    }
    Ok(())
}
