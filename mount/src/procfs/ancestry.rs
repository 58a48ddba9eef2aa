//! A thread's process and that process's ancestors.
//!
//! They come from `status`. Unlike `stat`, it does not wait for a process in execve(2), which may be waiting
//! for this mount.

use super::{field, text};
use dfs_client::internal::Process;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long an answer is reused. The kernel takes longer to hand out a thread id again.
const CACHED_FOR: Duration = Duration::from_secs(1);
const CACHED_MAX: usize = 1024;
const DEPTH_MAX: usize = 64;
/// The unit of a start time in `stat`: `USER_HZ`, on every supported architecture.
const TICKS_PER_SECOND: u64 = 100;

/// For whom a process makes its calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Itself,
    /// For all programs of one SMB client.
    SmbServer,
    /// For all NFS clients: Ganesha, or a thread of the kernel.
    NfsServer,
}

#[derive(Clone, Copy, Debug)]
pub struct Ancestor {
    pub process: Process,
    pub role: Role,
    parent: u32,
}

static CACHE: Mutex<BTreeMap<u32, (Instant, Option<Ancestor>)>> = Mutex::new(BTreeMap::new());

/// A thread's process, that process's parent, and so on. It is empty if the thread cannot be inspected.
pub fn ancestry(thread: u32) -> impl Iterator<Item = Ancestor> {
    let mut next = thread;
    let step = move || {
        let ancestor = if next == 0 { None } else { cached(next) }?;
        next = ancestor.parent;
        Some(ancestor)
    };
    std::iter::from_fn(step).take(DEPTH_MAX)
}

fn cached(thread: u32) -> Option<Ancestor> {
    let cached = CACHE.lock().get(&thread).copied();
    if let Some((_, ancestor)) = cached.filter(|(read, _)| read.elapsed() < CACHED_FOR) {
        return ancestor;
    }

    let ancestor = text(thread, "status").and_then(|status| parse(&status, ticks_since_boot()));
    let mut cache = CACHE.lock();
    if cache.len() >= CACHED_MAX {
        cache.clear();
    }
    cache.insert(thread, (Instant::now(), ancestor));
    ancestor
}

fn parse(status: &str, seen: u64) -> Option<Ancestor> {
    let number = |key| field(status, key)?.split_ascii_whitespace().next()?.parse().ok();
    let id = number("Tgid:")?;
    let is_main_thread = number("Pid:") == Some(id);
    // Threads have names of their own.
    let name = if is_main_thread { field(status, "Name:")?.to_owned() } else { text(id, "comm")? };

    let role = match name.trim_end() {
        _ if field(status, "VmSize:").is_none() => Role::NfsServer,
        "ganesha.nfsd" => Role::NfsServer,
        name if name.split(['[', ':']).next() == Some("smbd") => Role::SmbServer,
        _ => Role::Itself,
    };
    let process = Process { id, group: number("NSpgid:")?, seen, is_shared: role != Role::Itself };
    Some(Ancestor { process, role, parent: number("PPid:")? })
}

fn ticks_since_boot() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is valid for the call.
    unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time) };
    time.tv_sec.unsigned_abs() * TICKS_PER_SECOND
        + time.tv_nsec.unsigned_abs() * TICKS_PER_SECOND / 1_000_000_000
}

/// Whether a process has ended, even if another has its id now. It can wait for a process in execve(2).
#[must_use]
pub fn has_ended(process: &Process) -> bool {
    if process.id == 0 {
        return false;
    }
    let Some(stat) = text(process.id, "stat") else { return true };

    // proc(5): (3) state, (20) num_threads and (22) starttime; (3) follows the name.
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_ascii_whitespace().collect();
    let field = |index: usize| fields.get(index - 3).copied();
    let is_zombie = field(3) == Some("Z") && field(20) == Some("1");
    let started = field(22).and_then(|ticks| ticks.parse::<u64>().ok());
    is_zombie || started.is_some_and(|started| started > process.seen)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::procfs::own_thread;
    use std::process::{Command, Stdio};

    #[test]
    fn a_thread_descends_from_its_process_and_that_from_its_parent() {
        let ids = || ancestry(own_thread()).map(|one| one.process.id).take(2).collect::<Vec<_>>();
        let expected = [std::process::id(), std::os::unix::process::parent_id()];
        assert_eq!(std::thread::spawn(ids).join().expect("no panic"), expected);
        assert_eq!(ancestry(0).count(), 0);
    }

    #[test]
    fn a_process_that_has_reused_an_id_is_another() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().expect("started");
        let process = ancestry(child.id()).next().expect("it runs").process;
        assert!(!has_ended(&process));
        assert!(has_ended(&Process { seen: process.seen - 10 * TICKS_PER_SECOND, ..process }));

        child.wait().expect("it ends with its input");
        assert!(has_ended(&process));
    }

    #[test]
    fn file_servers_are_recognized() {
        let role = |name: &str, memory: &str| {
            let status = format!("Name:\t{name}\nTgid:\t7\nPid:\t7\nPPid:\t1\nNSpgid:\t7\t2\n{memory}");
            parse(&status, 0).expect("well-formed").role
        };
        let names = ["bash", "smbclient", "smbd", "smbd[192.0.2.1]", "ganesha.nfsd"];
        let roles = [Role::Itself, Role::Itself, Role::SmbServer, Role::SmbServer, Role::NfsServer];
        assert_eq!(names.map(|name| role(name, "VmSize:\t8 kB\n")), roles);
        assert_eq!(role("nfsd", ""), Role::NfsServer);
    }
}
