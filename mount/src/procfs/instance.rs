//! The procfs instance in which callers are looked up, and how much it shows of them.
//!
//! FUSE numbers threads as this process's pid namespace does. If `/proc` belongs to an outer namespace, those
//! numbers name unrelated threads there, and with `hidepid` it may omit them. A private instance has neither
//! problem.
//!
//! Some files of a thread also need `CAP_SYS_PTRACE`:
//!
//! | file | use | without it |
//! |---|---|---|
//! | `ns/user` | the scope of capabilities | the id maps are compared |
//! | `ns/mnt` | sharing a mount table between threads | each thread's `mountinfo` is read |
//! | `stat` | the exit status, to end a killed program's closes | the pending signals in `status` |
//! | `syscall` | the barrier | it waits for the names' time-outs |
//! | `syscall` | saving round trips in a shared directory | the leader is asked |
//! | `syscall` | recognizing a copy-up by overlayfs | the copy loses set-id bits and file capabilities |
//! | `syscall` | recognizing the truncation after a failed direct write | `ftruncate` can return EINTR once |
//! | `fdinfo` | choosing between mounts with different atime flags | the access time is updated |

use super::field;
use crate::detached_mount;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// `CAP_SYS_PTRACE` of linux/capability.h, as a bit.
const SYS_PTRACE: u64 = 1 << 19;

enum Instance {
    Shared,
    Private(OwnedFd),
    Missing,
}

static INSTANCE: LazyLock<Instance> = LazyLock::new(|| {
    let is_foreign = is_of_outer_namespace(&own_status());
    let hides_threads = !Path::new("/proc/1/status").exists();
    if !is_foreign && !hides_threads {
        return Instance::Shared;
    }

    detached_mount::mount(c"proc").map_or_else(
        |error| {
            tracing::warn!(%error, "/proc does not show all programs, and no other instance can be mounted");
            if is_foreign { Instance::Missing } else { Instance::Shared }
        },
        Instance::Private,
    )
});

pub(super) fn own_status() -> String {
    std::fs::read_to_string("/proc/self/status").unwrap_or_default()
}

/// `NSpid` has one id for each namespace from that of the instance down to the thread's own.
fn is_of_outer_namespace(status: &str) -> bool {
    field(status, "NSpid:").is_some_and(|ids| ids.split_ascii_whitespace().count() > 1)
}

/// The path of a thread's file. None: no instance shows this pid namespace.
pub(super) fn path(thread: u32, name: &str) -> Option<PathBuf> {
    match &*INSTANCE {
        Instance::Shared => Some(format!("/proc/{thread}/{name}").into()),
        Instance::Private(root) => Some(format!("/proc/self/fd/{}/{thread}/{name}", root.as_raw_fd()).into()),
        Instance::Missing => None,
    }
}

/// The text of a thread's file. None: the thread is gone or cannot be inspected.
#[must_use]
pub fn text(thread: u32, name: &str) -> Option<String> {
    std::fs::read_to_string(path(thread, name)?).ok()
}

/// Whether this process may read the system calls of all threads in its pid namespace.
#[must_use]
pub fn shows_syscalls() -> bool {
    let can_trace = super::rights::parse_effective(&own_status()) & SYS_PTRACE != 0;
    text(super::own_thread(), "syscall").is_some() && can_trace
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_id_reveals_the_instance_of_an_outer_namespace() {
        assert!(is_of_outer_namespace("Pid:\t812\nNSpid:\t812\t2\n"));
        assert!(!is_of_outer_namespace("Pid:\t812\nNSpid:\t812\n"));
    }
}
