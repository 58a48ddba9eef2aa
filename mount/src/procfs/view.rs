//! A thread's view of a directory that it has open: what the mount through which it opened that allows.

use super::{MountTable, field, instance};
use dfs_env::mountinfo;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct View {
    pub is_read_only: bool,
    pub is_idmapped: bool,
    /// Other mounts hide a part of it, or make that read-only.
    pub is_masked: bool,
}

impl MountTable {
    /// None: the descriptor cannot be inspected, or is not of this file system's inode `st_ino`.
    ///
    /// The descriptor need not be the one of the request: having it open is the right that counts.
    pub fn view(&self, thread: u32, descriptor: u32, st_ino: u64) -> Option<View> {
        // This sends no FUSE request. While it is open, no other mount can get the same id.
        let link = instance::path(thread, &format!("fd/{descriptor}"))?;
        let pinned = File::options().read(true).custom_flags(libc::O_PATH).open(link).ok()?;

        let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", pinned.as_raw_fd())).ok()?;
        let number = |key| field(&info, key)?.parse::<u64>().ok();
        if number("ino:")? != st_ino {
            return None;
        }

        // In a namespace of its own, a thread can make its paths look as it likes, so every mount on top counts.
        let (table, dir) = if self.foreign_namespace(thread).is_some() {
            (instance::path(thread, "mountinfo")?, PathBuf::from("/"))
        } else {
            (mountinfo::OWN.into(), std::fs::read_link(format!("/proc/self/fd/{}", pinned.as_raw_fd())).ok()?)
        };
        view_in(&std::fs::read(table).ok()?, number("mnt_id:")?, self.device()?, &dir)
    }
}

fn view_in(table: &[u8], id: u64, device: (u32, u32), dir: &Path) -> Option<View> {
    let own = mountinfo::entries(table).find(|entry| entry.id == id && entry.device == device)?;
    let mut on_top = mountinfo::entries(table).filter(|entry| entry.parent == id && entry.id != id);

    Some(View {
        is_read_only: own.is_read_only(),
        is_idmapped: own.mount_options.contains("idmapped"),
        is_masked: on_top.any(|entry| entry.mount_point().starts_with(dir)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &[u8] = b"20 1 8:1 / / rw - ext4 /dev/a rw
41 20 0:52 / /mnt rw - fuse.dfs dfs rw
42 41 0:60 / /mnt/container rw - overlay overlay rw
43 20 0:52 /a /data ro - fuse.dfs dfs rw
44 20 0:52 /b /project rw - fuse.dfs dfs rw
45 44 0:52 /b/raw /project/raw ro - fuse.dfs dfs rw";

    #[test]
    fn a_view_is_that_of_one_mount_of_this_file_system() {
        let view = |id, dir| {
            view_in(TABLE, id, (0, 52), Path::new(dir)).map(|view| (view.is_read_only, view.is_masked))
        };
        assert_eq!((view(41, "/mnt/home"), view(41, "/mnt")), (Some((false, false)), Some((false, true))));
        assert_eq!((view(43, "/"), view(44, "/")), (Some((true, false)), Some((false, true))));
        assert_eq!((view(20, "/"), view(99, "/")), (None, None));
    }
}
