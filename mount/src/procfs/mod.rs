//! Thread inspection through `/proc`: the pending signals, current system call, rights and mounts of a thread
//! that made a request.

mod activity;
mod ancestry;
mod instance;
mod mounts;
mod process;
mod rights;
mod view;

pub use activity::{ThreadActivity, activity};
pub use ancestry::{Role, ancestry, has_ended};
pub use instance::{shows_syscalls, text};
pub use mounts::{MountFlags, MountTable, opened_through};
pub use process::{process_of, runs_rm};
pub use rights::{Rights, has_all_of_root, lacks_linux_immutable, mounter_capabilities, rights};
pub use view::View;

use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// Threads whose files are kept open, at most.
const OPEN_MAX: usize = 64;
/// The initial buffer for a status file, in bytes. It suffices for a thread with few groups.
const STATUS_BUFFER: usize = 4096;

/// Nearly every request of a user other than root reads this.
static STATUS: ThreadFiles = ThreadFiles::new("status");
/// Every permission check in a shared directory reads this.
static SYSCALL: ThreadFiles = ThreadFiles::new("syscall");

/// One file of `/proc/TID`, kept open for recent threads. Opening and closing it takes longer than reading
/// it.
struct ThreadFiles {
    name: &'static str,
    /// Indexed by thread id.
    open: [Mutex<Option<(u32, File)>>; OPEN_MAX],
}

impl ThreadFiles {
    const fn new(name: &'static str) -> Self {
        Self { name, open: [const { Mutex::new(None) }; OPEN_MAX] }
    }

    /// The file's current text; `None` if the thread is gone or cannot be inspected.
    fn read(&self, thread: u32) -> Option<String> {
        // A read can block, so it holds no lock.
        let slot = || self.open[thread as usize % OPEN_MAX].lock();
        let with_text = |file: File| Some((read(&file).ok()?, file));
        let kept = slot().take().filter(|(of, _)| *of == thread);
        // The kept file fails if its thread is gone, but another thread may have that id now.
        let reopen = || with_text(File::open(instance::path(thread, self.name)?).ok()?);
        let (text, file) = kept.and_then(|(_, file)| with_text(file)).or_else(reopen)?;
        *slot() = Some((thread, file));
        Some(text)
    }
}

/// Whether the text of `/proc/TID/status` shows a pending SIGKILL, for the thread or its process.
fn parse_killed(status: &str) -> bool {
    let mask = |key: &str| u64::from_str_radix(field(status, key)?, 16).ok();
    ["SigPnd:", "ShdPnd:"]
        .into_iter()
        .filter_map(mask)
        .any(|pending| pending & (1 << (libc::SIGKILL - 1)) != 0)
}

/// Whether the text of `/proc/filesystems` is of a kernel that runs SELinux.
#[must_use]
pub fn parse_has_selinux(filesystems: &str) -> bool {
    filesystems.lines().any(|line| line.split_ascii_whitespace().last() == Some("selinuxfs"))
}

/// Whether this kernel runs SELinux; true if that is unknown.
#[must_use]
pub fn has_selinux() -> bool {
    std::fs::read_to_string("/proc/filesystems").map_or(true, |text| parse_has_selinux(&text))
}

/// Why a thread closes files without calling close(2). No program sees the result of such a close.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ImplicitClose {
    /// It ends, with this status.
    Exits(u64),
    /// The thread is in execve(2). Until its files are closed, the kernel holds a lock that blocks reads of
    /// `/proc/TID/stat`, so the handler of the close must not read that file.
    Execs,
}

/// Parses `/proc/TID/status`. A thread in execve(2) has no code yet, and an exiting thread has no memory. A
/// kernel thread, such as the NFS server's, has no memory either but does handle errors. `stat`, the text of
/// `/proc/TID/stat`, distinguishes the two.
#[must_use]
pub fn parse_implicit_close(status: &str, stat: impl FnOnce() -> Option<String>) -> Option<ImplicitClose> {
    match field(status, "VmExe:") {
        None => parse_exiting(&stat()?).map(ImplicitClose::Exits),
        Some("0 kB") => Some(ImplicitClose::Execs),
        Some(_) => None,
    }
}

/// The status with which a thread ends whose `/proc/TID/stat` has this text, if it does.
#[must_use]
pub fn parse_exiting(stat: &str) -> Option<u64> {
    /// PF_EXITING of linux/sched.h.
    const EXITING: u64 = 0x4;
    // The name in parentheses may hold blanks and parentheses of its own: count from the last one.
    let (_, rest) = stat.rsplit_once(')')?;
    let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
    // proc(5): (9) flags and (52) exit_code; `rest` begins with (3).
    let number = |index: usize| fields.get(index - 3).and_then(|text| text.parse::<u64>().ok());
    number(52).filter(|_| number(9).is_some_and(|flags| flags & EXITING != 0))
}

/// Whether a thread ends with this status because of a signal.
fn was_killed(status: u64) -> bool {
    status & 0x7f != 0
}

/// Whether the text of an exiting thread's `/proc/TID/status` shows the signal that ends it. Most such
/// signals stay pending, whereas the exit status reads as 0 without CAP_SYS_PTRACE.
fn parse_has_fatal_signal(status: &str) -> bool {
    let mask = |key| field(status, key).and_then(|mask| u64::from_str_radix(mask, 16).ok()).unwrap_or(0);
    (mask("SigPnd:") | mask("ShdPnd:")) & !(mask("SigBlk:") | mask("SigCgt:")) != 0
}

/// What a file of `/proc` says now. There may be a thread's name in it, which need not be text.
fn read(file: &File) -> io::Result<String> {
    let mut text = vec![0; STATUS_BUFFER];
    let mut length = 0;
    loop {
        length += file.read_at(&mut text[length..], length as u64)?;
        // A read fills the buffer if it can, so a short read is the end.
        if length < text.len() {
            return Ok(String::from_utf8_lossy(&text[..length]).into_owned());
        }
        text.resize(2 * length, 0);
    }
}

/// The text of `/proc/TID/status`, as it is now; `None` when the thread is gone.
fn status(thread: u32) -> Option<String> {
    STATUS.read(thread)
}

/// The text of `/proc/TID/syscall`; `None` if the thread is gone or cannot be inspected.
#[must_use]
pub fn syscall(thread: u32) -> Option<String> {
    SYSCALL.read(thread)
}

fn field<'a>(status: &'a str, key: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(key)).map(str::trim)
}

/// Whether SIGKILL is pending for a thread. The kernel also turns most other fatal signals into SIGKILL.
#[must_use]
pub fn is_killed(thread: u32) -> bool {
    status(thread).is_some_and(|status| parse_killed(&status))
}

/// Whether the main thread of a process has exited. Its other threads may still exist.
#[must_use]
pub fn is_zombie(process: u32) -> bool {
    status(process).is_some_and(|status| field(&status, "State:").is_some_and(|state| state.starts_with('Z')))
}

/// Whether the main thread of this process's parent has exited. Its other threads may still exist.
#[must_use]
pub fn is_parent_zombie() -> bool {
    // Not getppid(2): `/proc` may belong to another pid namespace.
    let own = instance::own_status();
    let parent = field(&own, "PPid:")
        .and_then(|parent| read(&File::open(format!("/proc/{parent}/status")).ok()?).ok());
    parent.is_some_and(|status| field(&status, "State:").is_some_and(|state| state.starts_with('Z')))
}

/// As whom a thread works on files, by the text of `/proc/TID/status`.
#[must_use]
pub fn parse_user(status: &str) -> Option<u32> {
    // Real, effective, saved, and that of file systems.
    field(status, "Uid:")?.split_ascii_whitespace().nth(3)?.parse().ok()
}

/// A thread's own file system uid, even if a stacked file system acts with other credentials. `None` if the
/// thread is gone or in another pid namespace.
#[must_use]
pub fn user(thread: u32) -> Option<u32> {
    parse_user(&status(thread)?)
}

/// Whether a thread must not wait for its closes: a signal is ending it, it is in execve(2), or it exits and
/// `is_overdue`. While it waits, no signal reaches it, and no program sees the result.
#[must_use]
pub fn is_dying(thread: u32, is_overdue: bool) -> bool {
    match implicit_close(thread) {
        Some(ImplicitClose::Execs) => true,
        Some(ImplicitClose::Exits(code)) => {
            is_overdue || was_killed(code) || status(thread).is_some_and(|text| parse_has_fatal_signal(&text))
        }
        None => false,
    }
}

/// Why a thread is closing its files implicitly. `None` for an explicit close, or if the thread is gone.
#[must_use]
pub fn implicit_close(thread: u32) -> Option<ImplicitClose> {
    parse_implicit_close(&status(thread)?, || read(&File::open(instance::path(thread, "stat")?).ok()?).ok())
}

/// The number of the thread that calls this.
#[must_use]
pub fn own_thread() -> u32 {
    // SAFETY: it cannot fail and touches no memory.
    unsafe { libc::gettid() }.unsigned_abs()
}

/// Whether the text of `/proc/TID/syscall` is of a thread that waits in one of these system calls; `None`
/// while it runs, and does not say.
#[must_use]
pub fn parse_in_call(syscall: &str, calls: &[libc::c_long]) -> Option<bool> {
    let number = syscall.split_ascii_whitespace().next()?;
    (number != "running").then(|| number.parse().is_ok_and(|number| calls.contains(&number)))
}

/// Whether a thread waits in one of these system calls, as [`parse_in_call`]; no when it is gone, or this
/// process may not know.
#[must_use]
pub fn in_call(thread: u32, calls: &[libc::c_long]) -> Option<bool> {
    syscall(thread).map_or(Some(false), |text| parse_in_call(&text, calls))
}

/// Whether a thread waits in read(2) for something to read, and not for a page fault. None: unknown.
#[must_use]
pub fn sleeps_in_read(thread: u32) -> Option<bool> {
    let is_in_read = parse_in_call(&syscall(thread)?, &[libc::SYS_read]) == Some(true);
    Some(is_in_read && field(&status(thread)?, "State:")?.starts_with('S'))
}

/// The main thread of a thread's process. It stays in `/proc` until all threads have ended.
#[must_use]
pub fn main_thread(thread: u32) -> Option<u32> {
    field(&status(thread)?, "Tgid:")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn status(pending: u64, shared: u64, blocked: u64, caught: u64) -> String {
        format!(
            "Name:\ta (b) Groups: 9\nGroups:\t4 24 1000 \nSigPnd:\t{pending:016x}\nShdPnd:\t{shared:016x}\n\
             SigBlk:\t{blocked:016x}\nSigIgn:\t0000000000001000\nSigCgt:\t{caught:016x}\n"
        )
    }

    #[test]
    fn signals_are_read_from_status() {
        let text = status(1 << 8, 1 << 1, 3, 4);
        assert!(parse_killed(&text) && parse_killed(&status(0, 1 << 8, 0, 0)));
        assert!(!parse_killed(&status(1 << 1, 1 << 14, 1 << 8, 1 << 8)));
        assert!(!parse_killed("Name: x\n"));
    }

    #[test]
    fn a_pending_signal_is_fatal_unless_it_is_blocked_or_handled() {
        let term = 1 << (libc::SIGTERM - 1);
        assert!(parse_has_fatal_signal(&status(0, term, 0, 0)));
        assert!(!parse_has_fatal_signal(&status(0, term, term, 0)));
        assert!(!parse_has_fatal_signal(&status(0, term, 0, term)));
    }

    #[test]
    fn the_user_is_the_file_system_uid() {
        assert_eq!(parse_user("Name:\tUid: 9\nUid:\t1\t2\t3\t4\nGid:\t5\t6\t7\t8\n"), Some(4));
        assert_eq!((parse_user("Name:\tx\n"), user(u32::MAX)), (None, None));
    }

    #[test]
    fn selinux_is_found_among_the_file_systems() {
        assert!(parse_has_selinux("nodev\tsysfs\nnodev\tselinuxfs\n\text4\n"));
        assert!(!parse_has_selinux("nodev\tsysfs\n\text4\n"));
    }

    fn stat(flags: u64, code: u64) -> String {
        let between = "0 ".repeat(42);
        format!("77 (a ) b) D 1 1 1 0 -1 {flags} {between}{code}\n")
    }

    #[test]
    fn the_exit_status_shows_sigkill() {
        assert!(parse_exiting(&stat(0x0040_0004, 9)).is_some_and(was_killed));
        assert!(parse_exiting(&stat(0x0040_0004, 0)).is_some_and(|status| !was_killed(status)));
        assert_eq!(parse_exiting(&stat(0x0040_0000, 9)), None);
        assert_eq!(parse_exiting(""), None);
    }

    #[test]
    fn the_memory_of_a_thread_shows_an_implicit_close() {
        let without_memory =
            |flags| parse_implicit_close("State:\tD (disk sleep)\n", || Some(stat(flags, 9)));
        assert_eq!(without_memory(0x0040_0004), Some(ImplicitClose::Exits(9)));
        assert_eq!(without_memory(0x0020_0040), None, "a thread of the kernel");
        let with_code = |size| {
            let status = format!("VmStk:\t     132 kB\nVmExe:\t{size:8} kB\n");
            parse_implicit_close(&status, || unreachable!("execve holds the lock of that file"))
        };
        assert_eq!((with_code(0), with_code(2792)), (Some(ImplicitClose::Execs), None));
        assert_eq!((implicit_close(std::process::id()), implicit_close(u32::MAX)), (None, None));
    }

    #[test]
    fn the_system_call_is_known_unless_the_thread_runs() {
        let text = |number| format!("{number} 0x3 0x2 0x0 0x0 0x0 0x0 0x7ffe 0x7f1e\n");
        assert_eq!(parse_in_call(&text(libc::SYS_flock), &[libc::SYS_fcntl, libc::SYS_flock]), Some(true));
        assert_eq!(parse_in_call(&text(libc::SYS_fcntl), &[libc::SYS_flock]), Some(false));
        assert_eq!(parse_in_call("-1 0x7ffe 0x7f1e\n", &[libc::SYS_flock]), Some(false));
        assert_eq!(parse_in_call("running\n", &[libc::SYS_flock]), None);
        assert_eq!(in_call(u32::MAX, &[libc::SYS_flock]), Some(false));
    }

    #[test]
    fn a_thread_whose_name_is_no_text_is_known_like_any_other() {
        let named = std::thread::spawn(|| {
            // SAFETY: the name ends with a zero, and the kernel copies it.
            unsafe { libc::prctl(libc::PR_SET_NAME, c"cut in a \xc3".as_ptr()) };
            let own = own_thread();
            // The second time its file is open.
            [user(own), user(own)].map(|user| user.is_some())
        });
        assert_eq!(named.join().expect("no panic"), [true, true]);
    }

    #[test]
    fn a_file_longer_than_the_buffer_is_read_whole() {
        let mut file = tempfile::tempfile().expect("a file");
        let text: String = (0..STATUS_BUFFER).map(|number| format!("{number} ")).collect();
        file.write_all(text.as_bytes()).expect("written");
        assert!(text.len() > 4 * STATUS_BUFFER && read(&file).expect("readable") == text);
    }

    #[test]
    fn the_own_process_is_readable() {
        let own = std::process::id();
        assert!(user(own).is_some() && !is_killed(own));
        assert!(!is_dying(own, true));
        assert!(!is_killed(u32::MAX));
    }
}
