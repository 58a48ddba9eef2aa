//! System call classification: why a thread requests a directory's attributes. FUSE sends the same GETATTR
//! for `stat` and for a permission check.

use crate::procfs;
use libc::c_long;

/// How often a reader yields its CPU to a caller that has not gone to sleep yet.
const YIELDS: usize = 3;

const CHANGES_NAMES: &[c_long] = &[
    libc::SYS_mkdirat,
    libc::SYS_mknodat,
    libc::SYS_unlinkat,
    libc::SYS_renameat2,
    libc::SYS_linkat,
    libc::SYS_symlinkat,
];

/// The calls that newer architectures have dropped.
#[cfg(target_arch = "x86_64")]
const LEGACY: &[c_long] = &[
    libc::SYS_creat,
    libc::SYS_mkdir,
    libc::SYS_mknod,
    libc::SYS_unlink,
    libc::SYS_rmdir,
    libc::SYS_rename,
    libc::SYS_renameat,
    libc::SYS_link,
    libc::SYS_symlink,
];
/// `renameat` of asm-generic/unistd.h.
#[cfg(not(target_arch = "x86_64"))]
const LEGACY: &[c_long] = &[38];

/// What the system call of a waiting thread does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syscall {
    /// It may create, remove or rename, and returns no attributes.
    ChangesNames,
    /// It opens an existing name, and returns no attributes.
    Opens,
    Other,
    /// The thread cannot be inspected.
    Unknown,
}

impl Syscall {
    /// None: the thread has not gone to sleep yet.
    #[must_use]
    pub fn of(thread: u32) -> Option<Self> {
        procfs::syscall(thread).map_or(Some(Self::Unknown), |text| Self::parse(&text))
    }

    /// The same for a thread that has just sent a request. The reader that it woke has often preempted it.
    #[must_use]
    pub fn of_sender(thread: u32) -> Option<Self> {
        let retry = |_| {
            std::thread::yield_now();
            Self::of(thread)
        };
        Self::of(thread).or_else(|| (0..YIELDS).find_map(retry))
    }

    /// Parses `/proc/TID/syscall`: the number, then the arguments in hexadecimal.
    fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split_ascii_whitespace();
        let first = fields.next().filter(|first| *first != "running")?;
        let Ok(number) = first.parse::<c_long>() else { return Some(Self::Other) };

        if number == libc::SYS_openat {
            let flags =
                fields.nth(2).and_then(|flags| i64::from_str_radix(flags.strip_prefix("0x")?, 16).ok());
            let creates = |flags| flags & i64::from(libc::O_CREAT) != 0;
            return Some(match flags {
                Some(flags) if creates(flags) => Self::ChangesNames,
                Some(_) => Self::Opens,
                None => Self::Other,
            });
        }

        let changes_names = CHANGES_NAMES.contains(&number) || LEGACY.contains(&number);
        Some(if changes_names { Self::ChangesNames } else { Self::Other })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_classified_by_its_number_and_open_flags() {
        let of = |number: c_long, third: i32| {
            Syscall::parse(&format!("{number} 0xffffff9c 0x7f00 {third:#x} 0x0\n"))
        };
        assert_eq!(of(libc::SYS_openat, libc::O_WRONLY | libc::O_CREAT), Some(Syscall::ChangesNames));
        assert_eq!(of(libc::SYS_openat, libc::O_RDWR), Some(Syscall::Opens));
        assert_eq!(of(libc::SYS_unlinkat, 0), Some(Syscall::ChangesNames));
        assert_eq!(of(libc::SYS_statx, libc::O_CREAT), Some(Syscall::Other));
        assert_eq!((Syscall::parse("running\n"), Syscall::of(0)), (None, Some(Syscall::Unknown)));
    }
}
