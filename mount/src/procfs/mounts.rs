//! The mount table: the kernel's mounts of this file system, with their flags (proc_pid_mountinfo(5)).
//!
//! One FUSE connection serves all bind mounts, and a request does not name its mount. The mount namespace of
//! the calling thread and its open descriptors narrow that down.

use super::{field, instance, text};
use dfs_env::mountinfo::{self, Entry};
use parking_lot::Mutex;
use std::fs::File;
use std::io::{ErrorKind, Read, Seek};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// How long the table of another mount namespace is cached. An open file would report changes, but would also
/// keep that namespace and its mounts alive.
const FOREIGN_TTL: Duration = Duration::from_millis(20);
/// The most namespaces whose tables are cached, and the most threads whose namespaces are.
const FOREIGN_MAX: usize = 64;
/// The most descriptors of a thread that are searched for a file.
const DESCRIPTORS_MAX: usize = 256;

/// One mount of this file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MountFlags {
    pub id: u64,
    /// `noatime`, or `ro`, which implies it.
    pub noatime: bool,
    pub nodiratime: bool,
    pub idmapped: bool,
}

type Mounts = Arc<[MountFlags]>;

/// The mounts of this file system in each mount namespace.
#[derive(Default)]
pub struct MountTable {
    /// The major and minor number, once the file system is mounted.
    device: OnceLock<(u32, u32)>,
    own_namespace: OnceLock<Option<PathBuf>>,
    /// This process's `mountinfo`, and what it said last.
    own: Mutex<Option<(File, Mounts)>>,
    /// Other namespaces, with the time at which each was read.
    foreign: Mutex<Vec<(PathBuf, Instant, Mounts)>>,
    /// The result of [`MountTable::foreign_namespace`] for recent threads, with its expiry.
    threads: Mutex<Vec<(u32, Instant, Option<PathBuf>)>>,
}

impl MountTable {
    /// Sets the device number of the file system. Until then the table is empty.
    pub fn set_device(&self, major: u32, minor: u32) {
        self.device.get_or_init(|| (major, minor));
    }

    pub fn device(&self) -> Option<(u32, u32)> {
        self.device.get().copied()
    }

    /// The mounts in a thread's namespace. If it is unknown or has none, those in this process's.
    pub fn seen_by(&self, thread: u32) -> Mounts {
        let foreign = self.recent_namespace(thread).and_then(|namespace| self.foreign(thread, namespace));
        foreign.filter(|mounts| !mounts.is_empty()).or_else(|| self.own()).unwrap_or_default()
    }

    /// Whether a thread's namespace has an idmapped mount of this file system. This uses no outdated table.
    pub fn has_idmapped(&self, thread: u32) -> bool {
        let mounts = if self.foreign_namespace(thread).is_some() { self.read_of(thread) } else { self.own() };
        mounts.is_some_and(|mounts| mounts.iter().any(|mount| mount.idmapped))
    }

    /// A thread's mount namespace, unless it is known to be this process's.
    pub(super) fn foreign_namespace(&self, thread: u32) -> Option<PathBuf> {
        let own = self.own_namespace.get_or_init(|| std::fs::read_link("/proc/self/ns/mnt").ok());
        let link = instance::path(thread, "ns/mnt")?;
        match std::fs::read_link(&link) {
            // The link needs CAP_SYS_PTRACE, and `mountinfo` does not. The thread gets a table of its own.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Some(link),
            namespace => namespace.ok().filter(|other| Some(other) != own.as_ref()),
        }
    }

    /// The same, at most [`FOREIGN_TTL`] old. Otherwise the first read of every file would resolve a path in
    /// `/proc`.
    fn recent_namespace(&self, thread: u32) -> Option<PathBuf> {
        let mut cached = self.threads.lock();
        let now = Instant::now();
        cached.retain(|(_, until, _)| now < *until);
        if let Some((_, _, namespace)) = cached.iter().find(|(of, _, _)| *of == thread) {
            return namespace.clone();
        }
        let namespace = self.foreign_namespace(thread);
        if cached.len() < FOREIGN_MAX {
            cached.push((thread, now + FOREIGN_TTL, namespace.clone()));
        }
        namespace
    }

    fn own(&self) -> Option<Mounts> {
        let mut own = self.own.lock();
        let mut file = match own.take() {
            Some((file, mounts)) if !has_changed(&file) => {
                return Some(Arc::clone(&own.insert((file, mounts)).1));
            }
            Some((file, _)) => file,
            None => File::open(mountinfo::OWN).ok()?,
        };
        let mounts = self.read(&mut file)?;
        *own = Some((file, Arc::clone(&mounts)));
        Some(mounts)
    }

    fn foreign(&self, thread: u32, namespace: PathBuf) -> Option<Mounts> {
        let mut cached = self.foreign.lock();
        cached.retain(|(_, read_at, _)| read_at.elapsed() < FOREIGN_TTL);
        if let Some((_, _, mounts)) = cached.iter().find(|(of, _, _)| *of == namespace) {
            return Some(Arc::clone(mounts));
        }
        let mounts = self.read_of(thread)?;
        if cached.len() < FOREIGN_MAX {
            cached.push((namespace, Instant::now(), Arc::clone(&mounts)));
        }
        Some(mounts)
    }

    fn read_of(&self, thread: u32) -> Option<Mounts> {
        self.read(&mut File::open(instance::path(thread, "mountinfo")?).ok()?)
    }

    fn read(&self, file: &mut File) -> Option<Mounts> {
        let device = self.device.get()?;
        let mut text = Vec::new();
        file.rewind().and_then(|()| file.read_to_end(&mut text)).ok()?;
        Some(mountinfo::entries(&text).filter_map(|entry| flags_of(&entry, *device)).collect())
    }
}

/// Whether the namespace of an open `mountinfo` has changed since the last call.
fn has_changed(mountinfo: &File) -> bool {
    let mut watched = libc::pollfd { fd: mountinfo.as_raw_fd(), events: libc::POLLPRI, revents: 0 };
    // SAFETY: it points to one entry, which outlives the call.
    unsafe { libc::poll(&raw mut watched, 1, 0) != 0 }
}

/// None: it is a mount of another file system.
fn flags_of(entry: &Entry<'_>, device: (u32, u32)) -> Option<MountFlags> {
    let options = &entry.mount_options;
    (entry.device == device).then(|| MountFlags {
        id: entry.id,
        noatime: options.contains("noatime") || entry.is_read_only(),
        nodiratime: options.contains("nodiratime"),
        idmapped: options.contains("idmapped"),
    })
}

/// For each of a thread's descriptors of the inode with this `st_ino`, the one of `mounts` through which it
/// was opened. Needs Linux 5.14.
pub fn opened_through(thread: u32, st_ino: u64, mounts: &[MountFlags]) -> impl Iterator<Item = MountFlags> {
    let mount_of = move |descriptor: u32| {
        let info = text(thread, &format!("fdinfo/{descriptor}"))?;
        let number = |key| field(&info, key)?.parse::<u64>().ok();
        let id = number("mnt_id:").filter(|_| number("ino:") == Some(st_ino))?;
        mounts.iter().find(|mount| mount.id == id).copied()
    };
    // Not `/proc/TID/syscall`: reading it waits for a thread in execve(2), which may be waiting for this
    // mount.
    let listing = instance::path(thread, "fdinfo").and_then(|path| std::fs::read_dir(path).ok());
    let entries = listing.into_iter().flatten().take(DESCRIPTORS_MAX);
    entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).filter_map(mount_of)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_come_from_the_mount_and_its_superblock() {
        let parse = |options: &str, shared: &str| {
            let line =
                format!("41 29 0:52 /a /mnt\\040b {options} shared:7 - fuse.dfs dfs#c {shared},user_id=0");
            let entry = Entry::parse(line.as_bytes()).expect("well-formed");
            assert_eq!(flags_of(&entry, (0, 5)), None);
            let mount = flags_of(&entry, (0, 52)).expect("of this device");
            (mount.id, mount.noatime, mount.nodiratime, mount.idmapped)
        };
        assert_eq!(parse("rw,relatime", "rw"), (41, false, false, false));
        assert_eq!(parse("rw,nodiratime,relatime,idmapped", "rw"), (41, false, true, true));
        for (options, shared) in [("rw,noatime", "rw"), ("ro,relatime", "rw"), ("rw,relatime", "ro")] {
            assert_eq!(parse(options, shared), (41, true, false, false));
        }
    }
}
