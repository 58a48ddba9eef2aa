//! The process that a thread belongs to.

use super::{field, text};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long an answer is reused. The kernel takes longer to hand out a thread id again.
const CACHED_FOR: Duration = Duration::from_secs(1);
const CACHED_MAX: usize = 1024;
/// `PF_KTHREAD` of linux/sched.h.
const KERNEL_THREAD: u64 = 0x0020_0000;

type Process = (u32, u64);

#[derive(Clone, Copy)]
struct Details {
    process: Process,
    is_rm: bool,
}

static CACHE: Mutex<BTreeMap<u32, (Instant, Option<Details>)>> = Mutex::new(BTreeMap::new());

/// The id and the start time of a thread's process. None: it cannot be inspected, or it is a kernel thread,
/// such as one of the NFS server.
#[must_use]
pub fn process_of(thread: u32) -> Option<Process> {
    details_of(thread).map(|details| details.process)
}

/// Whether a thread's process has the name `rm`.
#[must_use]
pub fn runs_rm(thread: u32) -> bool {
    details_of(thread).is_some_and(|details| details.is_rm)
}

fn details_of(thread: u32) -> Option<Details> {
    let cached = CACHE.lock().get(&thread).copied();
    if let Some((_, process)) = cached.filter(|(read, _)| read.elapsed() < CACHED_FOR) {
        return process;
    }

    let process = read_process(thread);
    let mut cache = CACHE.lock();
    if cache.len() >= CACHED_MAX {
        cache.clear();
    }
    cache.insert(thread, (Instant::now(), process));
    process
}

fn read_process(thread: u32) -> Option<Details> {
    let id: u32 = field(&text(thread, "status")?, "Tgid:")?.trim().parse().ok()?;
    let stat = text(id, &format!("task/{id}/stat"))?;

    // proc(5): (9) flags and (22) starttime; (3) follows the name.
    let (id_and_name, rest) = stat.rsplit_once(')')?;
    let number = |index: usize| rest.split_ascii_whitespace().nth(index - 3)?.parse::<u64>().ok();
    let details = Details { process: (id, number(22)?), is_rm: id_and_name.ends_with(" (rm") };
    (number(9)? & KERNEL_THREAD == 0).then_some(details)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::procfs::own_thread;

    #[test]
    fn threads_share_their_process() {
        let own = process_of(own_thread()).unwrap();
        assert_eq!(own.0, std::process::id());
        assert_eq!(std::thread::spawn(|| process_of(own_thread())).join().unwrap(), Some(own));
        assert_eq!(process_of(0), None);
    }
}
