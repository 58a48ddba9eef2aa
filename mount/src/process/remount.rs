//! Remounting (`mount -o remount`): changes the flags that the kernel enforces. It fails, and changes
//! nothing, if it is asked to change another option.

use super::failure::Failure;
use super::fixed_options;
use super::mountpoint;
use super::namespace::read_mountinfo;
use super::options::Options;
use super::unmount::{check_mounted, flush};
use dfs_client::mount_ioctl::Description;
use dfs_env::mountinfo::{self, Entry};
use std::io;
use std::path::Path;

/// Changes a mount. What was written before it became read-only is durable when this returns.
///
/// # Errors
/// No dfs is mounted there; a file is open to write, or removed and open, and the mount is to be read-only;
/// an option of the process would change; only root may do it.
pub fn run(named: &Path, options: &Options) -> Result<(), Failure> {
    let shown = named.display();
    let place = mountpoint::resolve(named).map_err(|error| Failure::usage(format!("{shown}: {error}")))?;
    check_mounted(&place, named)?;

    let table = read_mountinfo().map_err(|error| Failure::operation(format!("/proc: {error}")))?;
    let entry = mountinfo::entries(&table).filter(|entry| entry.mount_point() == place).last();
    let entry = entry.ok_or_else(|| Failure::operation(format!("{shown} has been unmounted")))?;

    let impossible = impossible_changes(&place, options, &entry).map_err(|error| {
        let hint =
            if error.raw_os_error() == Some(libc::ENOTTY) { "; run dfs-mount --takeover first" } else { "" };
        Failure::operation(format!("{shown}: cannot read the mount's options: {error}{hint}"))
    })?;
    if !impossible.is_empty() {
        let names = impossible.join(", ");
        return Err(Failure::usage(format!(
            "a remount cannot change {names}: unmount {shown} and mount again"
        )));
    }

    // mount(8) passes neither `suid` nor `dev` on, so their absence says nothing.
    let suid = options.suid.or(Some(!entry.mount_options.contains("nosuid")));
    let dev = options.dev.or(Some(!entry.mount_options.contains("nodev")));
    mountpoint::remount(&place, flags(&Options { suid, dev, ..options.clone() })).map_err(
        |error| match error.raw_os_error() {
            Some(libc::EBUSY) => Failure::operation(format!(
                "{shown} is busy: files are open to write, or removed and still open"
            )),
            _ => Failure::operation(format!("{shown}: {error}")),
        },
    )?;

    if options.read_only {
        flush(&place).map_err(|error| {
            Failure::operation(format!("{shown}: not everything could be written: {error}"))
        })?;
    }
    Ok(())
}

/// The names of the given options that the mount does not have, and that a remount cannot give it. mount(8)
/// repeats the options of fstab or of the mount table, which are no change.
fn impossible_changes(place: &Path, options: &Options, entry: &Entry<'_>) -> io::Result<Vec<String>> {
    let requested = fixed_options::requested(options);
    let mut names = Vec::new();
    // Only then is the mount asked, which may not respond.
    if !requested.is_empty() {
        names = fixed_options::changed(requested, &Description::of(place)?.options);
    }

    if options.dirsync && !entry.superblock_options.contains("dirsync") {
        names.push("dirsync".to_owned());
    }
    if options.allow_other == Some(!entry.superblock_options.contains("allow_other")) {
        names.push("allow_other".to_owned());
    }
    Ok(names)
}

/// The mount flags for the kernel. A remount without any flag for access times keeps the current ones.
pub fn flags(options: &Options) -> libc::c_ulong {
    let chosen = [
        (options.read_only, libc::MS_RDONLY),
        (options.noexec, libc::MS_NOEXEC),
        (options.suid != Some(true), libc::MS_NOSUID),
        (options.dev != Some(true), libc::MS_NODEV),
        (options.nosymfollow, libc::MS_NOSYMFOLLOW),
        (options.sync, libc::MS_SYNCHRONOUS),
        (options.noatime == Some(true), libc::MS_NOATIME),
        (options.noatime == Some(false), libc::MS_RELATIME),
        (options.nodiratime, libc::MS_NODIRATIME),
    ];
    chosen.into_iter().filter(|(wanted, _)| *wanted).fold(0, |flags, (_, flag)| flags | flag)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_kernel_options_become_flags() {
        let flags_of = |list: &str| {
            let mut options = Options::default();
            options.add(list).expect("good options");
            flags(&options)
        };
        assert_eq!(flags_of("remount,rw,suid,dev,noatime,subdir=/a,timeout=5"), libc::MS_NOATIME);
        assert_eq!(flags_of("rw"), libc::MS_NOSUID | libc::MS_NODEV);

        // As the mount table shows a mount.
        assert_eq!(
            flags_of(
                "remount,rw,nosuid,nodev,relatime,user_id=0,group_id=0,default_permissions,allow_other,ro"
            ),
            libc::MS_RDONLY | libc::MS_NOSUID | libc::MS_NODEV | libc::MS_RELATIME
        );
        assert_eq!(flags_of("remount,suid,dev,noexec,sync"), libc::MS_NOEXEC | libc::MS_SYNCHRONOUS);
    }

    #[test]
    fn remount_requires_a_dfs_mount() {
        let dir = tempfile::tempdir().expect("temporary directory");
        for place in [dir.path().to_owned(), dir.path().join("missing"), "/proc".into()] {
            assert_eq!(run(&place, &Options::default()).expect_err("not ours").status, 2);
        }
    }
}
