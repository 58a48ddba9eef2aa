//! Remounting (`mount -o remount`): changes the flags that the kernel enforces. The options of the dfs-mount
//! process keep their values, and a warning names those that were given.

use super::failure::Failure;
use super::mountpoint;
use super::namespace::read_mountinfo;
use super::options::Options;
use super::unmount::{check_mounted, flush};
use dfs_env::mountinfo;
use std::path::Path;

/// Changes a mount. What was written before it became read-only is durable when this returns.
///
/// # Errors
/// No dfs is mounted there; a file is open to write, or removed and open, and the mount is to be read-only;
/// only root may do it.
pub fn run(named: &Path, options: &Options) -> Result<(), Failure> {
    let shown = named.display();
    let place = mountpoint::resolve(named).map_err(|error| Failure::usage(format!("{shown}: {error}")))?;
    check_mounted(&place, named)?;
    mountpoint::remount(&place, flags(options)).map_err(|error| match error.raw_os_error() {
        Some(libc::EBUSY) => {
            Failure::operation(format!("{shown} is busy: files are open to write, or removed and still open"))
        }
        _ => Failure::operation(format!("{shown}: {error}")),
    })?;

    if options.read_only {
        flush(&place).map_err(|error| {
            Failure::operation(format!("{shown}: not everything could be written: {error}"))
        })?;
    }

    // Not an error: mount(8) repeats the options of fstab, which the mount may have already.
    let table = read_mountinfo().unwrap_or_default();
    let entry = mountinfo::entries(&table).filter(|entry| entry.mount_point() == place).last();
    let ignored =
        ignored_options(options, |name| entry.is_some_and(|entry| entry.superblock_options.contains(name)));
    if !ignored.is_empty() {
        eprintln!(
            "dfs-mount: warning: a remount does not change {}: for that, unmount and mount again",
            ignored.join(", ")
        );
    }
    Ok(())
}

/// The given options that a remount cannot change. `has_flag` looks into the mount table. The kernel does not
/// report the options of the process.
fn ignored_options(options: &Options, has_flag: impl Fn(&str) -> bool) -> Vec<&'static str> {
    let mut of_source = Options::default();
    // The command line's parser has accepted it.
    let _valid = of_source.add_source(options.source.as_deref().unwrap_or_default());

    let given = [
        (options.operation_timeout == Some(None), "hard"),
        (options.soft, "soft"),
        (options.operation_timeout.flatten().is_some(), "timeout"),
        (options.masters != of_source.masters, "masters"),
        (options.subdir != of_source.subdir, "subdir"),
        (options.snapshot.is_some(), "snapshot"),
        (options.config.is_some(), "config"),
        (options.credential.is_some(), "credential"),
        (options.metrics.is_some(), "metrics"),
        (options.write_memory.is_some(), "write_memory"),
        (options.read_cache.is_some(), "read_cache"),
        (options.cache.is_some(), "cache"),
        (options.journal_dir.is_some(), "journal_dir"),
        (options.cache_dir.is_some(), "cache_dir"),
        (options.cache_size.is_some(), "cache_size"),
        (options.flush_on_close.is_some(), "flush_on_close"),
        (options.overlay, "overlay"),
        (options.noexpire, "noexpire"),
        (options.snapshot_times, "snapshot_times"),
        (options.idmap, "idmap"),
        (options.sync_dio, "sync_dio"),
        (!options.contexts.is_empty(), "SELinux labels"),
        (options.dirsync && !has_flag("dirsync"), "dirsync"),
        (options.allow_other.is_some_and(|wanted| wanted != has_flag("allow_other")), "allow_other"),
    ];
    given.into_iter().filter_map(|(is_given, name)| is_given.then_some(name)).collect()
}

/// The mount flags for the kernel. A remount without any flag for access times keeps the current ones.
pub fn flags(options: &Options) -> libc::c_ulong {
    let chosen = [
        (options.read_only, libc::MS_RDONLY),
        (options.noexec, libc::MS_NOEXEC),
        (options.suid == Some(false), libc::MS_NOSUID),
        (options.dev == Some(false), libc::MS_NODEV),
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
        assert_eq!(flags_of("remount,rw,noatime,subdir=/a,timeout=5"), libc::MS_NOATIME);

        // As the mount table shows a mount.
        assert_eq!(
            flags_of(
                "remount,rw,nosuid,nodev,relatime,user_id=0,group_id=0,default_permissions,allow_other,ro"
            ),
            libc::MS_RDONLY | libc::MS_NOSUID | libc::MS_NODEV | libc::MS_RELATIME
        );
        assert_eq!(flags_of("remount,noexec,sync"), libc::MS_NOEXEC | libc::MS_SYNCHRONOUS);
    }

    #[test]
    fn remount_requires_a_dfs_mount() {
        let dir = tempfile::tempdir().expect("temporary directory");
        for place in [dir.path().to_owned(), dir.path().join("missing"), "/proc".into()] {
            assert_eq!(run(&place, &Options::default()).expect_err("not ours").status, 2);
        }
    }
}
