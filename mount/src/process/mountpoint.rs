//! Mount point handling: validation, lookup in the mount table, and unmounting.

use super::failure::Failure;
use super::namespace::read_mountinfo;
use dfs_env::mountinfo;
use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// The type that mounts of dfs show.
pub const FS_TYPE: &str = mountinfo::DFS_TYPE;
/// How long to wait for a mount's process to respond before assuming that it is alive.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an existing mount may take to go away: its unmount flushes all data first.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the mount table is polled during that wait.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How to unmount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnmountMode {
    /// Not while it is used.
    Now,
    /// Out of the tree at once; files that are open keep it alive until they are closed.
    Lazy,
    /// As `Lazy`, and whatever waits for the file system gets an error first (root only; else as `Lazy`).
    Abort,
}

/// A mounted file system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    pub major: u32,
    pub minor: u32,
    pub place: PathBuf,
    pub fs_type: String,
    /// The user who mounted a FUSE file system.
    pub owner: Option<u32>,
}

/// The mounts in the text of `/proc/self/mountinfo` (proc(5)), oldest first.
#[must_use]
pub fn parse_mounts(text: &[u8]) -> Vec<Mount> {
    let mounts = mountinfo::entries(text).map(|entry| Mount {
        major: entry.device.0,
        minor: entry.device.1,
        place: entry.mount_point(),
        fs_type: String::from_utf8_lossy(entry.fs_type).into_owned(),
        owner: entry.owner(),
    });
    mounts.collect()
}

/// What is mounted on `place`, the topmost.
///
/// # Errors
/// When `/proc` cannot be read.
pub fn mounted_on(place: &Path) -> io::Result<Option<Mount>> {
    let mounts = parse_mounts(&read_mountinfo()?);
    Ok(mounts.into_iter().rev().find(|mount| mount.place == place))
}

/// The dfs that is mounted on a path. It sends no request to that mount, which may have no process.
#[must_use]
pub fn find_dfs(named: &Path) -> Option<Mount> {
    let mut place = std::path::absolute(named).ok()?;
    for _ in 0..dfs_proto::limits::SYMLINKS_MAX {
        let parent = place.parent()?.canonicalize().ok()?;
        place = parent.join(place.file_name()?);
        if let Some(mount) = mounted_on(&place).ok()? {
            return Some(mount).filter(|mount| mount.fs_type == FS_TYPE);
        }
        place = parent.join(place.read_link().ok()?);
    }
    None
}

/// A mount point at which the file system with this device number is the topmost.
///
/// # Errors
/// When `/proc` cannot be read.
pub fn reachable_place(device: (u32, u32)) -> io::Result<Option<PathBuf>> {
    let mounts = parse_mounts(&read_mountinfo()?);
    let is_topmost = |at: usize| mounts[at + 1..].iter().all(|later| later.place != mounts[at].place);
    let found =
        (0..mounts.len()).find(|at| (mounts[*at].major, mounts[*at].minor) == device && is_topmost(*at));
    Ok(found.map(|at| mounts[at].place.clone()))
}

/// How often the file system of a mount is mounted: more than once with bind mounts.
///
/// # Errors
/// When `/proc` cannot be read.
pub fn times_mounted(mount: &Mount) -> io::Result<usize> {
    Ok(times_in(&parse_mounts(&read_mountinfo()?), mount))
}

fn times_in(mounts: &[Mount], mount: &Mount) -> usize {
    let device = (mount.major, mount.minor);
    mounts.iter().filter(|other| (other.major, other.minor) == device).count()
}

/// The mount point that a user named, absolute, if it can be used. The remains of a dfs-mount that was killed
/// are cleared away, and a mount that is being unmounted is waited for.
///
/// # Errors
/// It is missing, no directory, or dfs is mounted there already.
pub fn check(named: &Path) -> Result<PathBuf, Failure> {
    let shown = named.display();
    let place = resolve(named).map_err(|error| match error.raw_os_error() {
        Some(libc::ENOENT) => Failure::usage(format!("mount point {shown} does not exist")),
        Some(libc::ENOTDIR) => Failure::usage(format!("mount point {shown} is not a directory")),
        _ => Failure::usage(format!("mount point {shown}: {error}")),
    })?;

    let unknown = |error| Failure::operation(format!("/proc: {error}"));
    while let Some(mount) = mounted_on(&place).map_err(unknown)?.filter(|mount| mount.fs_type == FS_TYPE) {
        if !is_dead(&place) {
            if wait_until_unmounted(&mount).map_err(unknown)? {
                continue;
            }
            return Err(Failure::usage(format!("mount point {shown} is busy: dfs is mounted there already")));
        }
        unmount(&place, UnmountMode::Lazy).map_err(|error| {
            Failure::operation(format!("{shown}: a dead mount is there and could not be removed: {error}"))
        })?;
    }

    if !place.is_dir() {
        return Err(Failure::usage(format!("mount point {shown} is not a directory")));
    }
    Ok(place)
}

/// Waits for a mount to disappear; false on timeout. It polls the mount table, because a call on the mount
/// would make it busy.
fn wait_until_unmounted(mount: &Mount) -> io::Result<bool> {
    let began = Instant::now();
    while mounted_on(&mount.place)?.as_ref() == Some(mount) {
        if began.elapsed() >= UNMOUNT_TIMEOUT {
            return Ok(false);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(true)
}

/// The absolute path of a place, without symlinks, also if what is mounted there is dead.
///
/// # Errors
/// There is nothing.
pub fn resolve(named: &Path) -> io::Result<PathBuf> {
    match named.canonicalize() {
        Err(error) if error.raw_os_error() == Some(libc::ENOTCONN) => std::path::absolute(named),
        resolved => resolved,
    }
}

/// Whether a mount on this place, which is absolute and without symlinks, covers a file.
#[must_use]
pub fn covers(place: &Path, file: &Path) -> bool {
    let found = file.canonicalize().or_else(|_| file.parent().unwrap_or(file).canonicalize());
    found.is_ok_and(|found| found.starts_with(place))
}

/// Whether a FUSE file system is mounted there whose process is gone. An unresponsive one counts as alive.
#[must_use]
pub fn is_dead(place: &Path) -> bool {
    let (sender, response) = std::sync::mpsc::channel();
    let place = place.to_owned();
    let spawned = std::thread::Builder::new().name("statfs".to_owned()).spawn(move || {
        // The receiver is gone after a timeout.
        let _late = sender.send(statfs(&place));
    });
    let Ok(thread) = spawned else { return false };
    let Ok(response) = response.recv_timeout(PROBE_TIMEOUT) else { return false };
    // Daemonizing, which follows, requires a single-threaded process.
    let _ended = thread.join();
    response.is_err_and(|error| error.raw_os_error() == Some(libc::ENOTCONN))
}

/// statfs(2), which always reaches the FUSE process. The kernel may serve stat(2) from its cache after that
/// process has died.
pub fn statfs(place: &Path) -> io::Result<()> {
    let path = CString::new(place.as_os_str().as_bytes())?;
    let mut space = std::mem::MaybeUninit::<libc::statfs>::uninit();
    // SAFETY: `path` ends with a zero byte, `space` is large enough for the result, and both outlive the
    // call.
    if unsafe { libc::statfs(path.as_ptr(), space.as_mut_ptr()) } == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Unmounts. Now and lazily it may wait for the file system to take what programs have changed in shared
/// mappings.
///
/// # Errors
/// As umount2(2); EBUSY when it is used.
pub fn unmount(place: &Path, how: UnmountMode) -> io::Result<()> {
    let path = CString::new(place.as_os_str().as_bytes())?;
    let flags = libc::UMOUNT_NOFOLLOW
        | match how {
            UnmountMode::Now => 0,
            UnmountMode::Lazy => libc::MNT_DETACH,
            UnmountMode::Abort => libc::MNT_DETACH | libc::MNT_FORCE,
        };

    // SAFETY: `path` ends with a zero byte and outlives the call.
    if unsafe { libc::umount2(path.as_ptr(), flags) } == 0 {
        return Ok(());
    }

    let error = io::Error::last_os_error();
    if error.raw_os_error() != Some(libc::EPERM) {
        return Err(error);
    }

    // Not root: the set-user-id helper may.
    let mut helper = Command::new("fusermount3");
    helper.arg("-u").args((how != UnmountMode::Now).then_some("-z")).arg("--").arg(place);

    let output =
        helper.output().map_err(|cause| io::Error::new(cause.kind(), format!("fusermount3: {cause}")))?;
    if output.status.success() {
        return Ok(());
    }

    // fusermount3 exits with 1 whatever the cause, so only its output shows a busy mount.
    let stderr_text = String::from_utf8_lossy(&output.stderr);
    if stderr_text.contains("busy") {
        Err(io::Error::from_raw_os_error(libc::EBUSY))
    } else {
        Err(io::Error::other(stderr_text.trim().to_owned()))
    }
}

/// Changes the flags of a mount (`MS_RDONLY` and the like); those of access times stay.
///
/// # Errors
/// As mount(2); EBUSY when it is to be read-only and a file is open to write.
pub fn remount(place: &Path, flags: libc::c_ulong) -> io::Result<()> {
    let path = CString::new(place.as_os_str().as_bytes())?;
    let nothing: *const libc::c_char = std::ptr::null();
    let flags = flags | libc::MS_REMOUNT;
    // SAFETY: `path` ends with a zero byte and outlives the call; source, type and data may be null.
    if unsafe { libc::mount(nothing, path.as_ptr(), nothing, flags, nothing.cast()) } == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Lets the kernel read ahead further than the FUSE library can ask for. Root only, and a matter of speed: a
/// failure is logged.
pub fn set_read_ahead(mount: &Mount, kib: u32) {
    let path = format!("/sys/class/bdi/{}:{}/read_ahead_kb", mount.major, mount.minor);
    if let Err(error) = std::fs::write(&path, kib.to_string()) {
        tracing::info!(path, %error, "cannot set the readahead size; using the kernel's default");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &[u8] = b"21 1 0:20 / / rw shared:1 - ext4 /dev/vda rw\n\
        36 21 0:33 / /mnt/a\\040b rw,nosuid shared:2 master:1 - fuse.dfs dfs#x rw,user_id=0\n\
        37 21 0:34 / /mnt/c rw - fuse.sshfs host rw\nnonsense\n";

    #[test]
    fn mounts_are_read_with_blanks_in_their_names() {
        let mounts = parse_mounts(TEXT);
        assert_eq!(mounts.len(), 3);
        let wanted = Mount {
            major: 0,
            minor: 33,
            place: "/mnt/a b".into(),
            fs_type: "fuse.dfs".to_owned(),
            owner: Some(0),
        };
        assert_eq!(mounts[1], wanted);
        assert_eq!(mounts[2].fs_type, "fuse.sshfs");
        assert_eq!(parse_mounts(b"1 0 0:1 / a\\0 rw - x y rw")[0].place, Path::new("a\\0"));
    }

    #[test]
    fn a_bind_mount_shares_its_file_system() {
        let bound: &[u8] = b"38 21 0:33 /home /home rw - fuse.dfs dfs#x rw,user_id=0\n";
        let mounts = parse_mounts(&[TEXT, bound].concat());
        let times = mounts.iter().map(|mount| times_in(&mounts, mount)).collect::<Vec<_>>();
        assert_eq!(times, [1, 2, 1, 2]);
    }

    #[test]
    fn a_mount_point_must_be_a_directory() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let file = dir.path().join("file");
        std::fs::write(&file, "").expect("written");
        assert!(check(dir.path()).is_ok());
        for (place, line) in [
            (file.clone(), "is not a directory"),
            (file.join("x"), "is not a directory"),
            (dir.path().join("x"), "does not exist"),
        ] {
            let failure = check(&place).expect_err("unusable");
            assert!(failure.status == 2 && failure.line.contains(line), "{failure}");
        }
    }

    #[test]
    fn a_mount_covers_paths_below_it_also_through_symlinks() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let top = dir.path().canonicalize().expect("there");
        let place = top.join("mnt");
        let link = top.join("link");
        std::fs::create_dir(&place).expect("made");
        std::os::unix::fs::symlink(&place, &link).expect("made");
        assert!(covers(&place, &place.join("log")) && covers(&place, &link.join("log")));
        assert!(!covers(&place, &top.join("log")) && !covers(&place, &top.join("mnt.log")));
    }

    #[test]
    fn the_root_is_mounted_and_a_plain_directory_is_not() {
        assert!(mounted_on(Path::new("/proc")).expect("readable").is_some());
        let dir = tempfile::tempdir().expect("temporary directory");
        assert_eq!(mounted_on(dir.path()).expect("readable"), None);
        assert!(!is_dead(dir.path()) && !is_dead(&dir.path().join("missing")));
    }
}
