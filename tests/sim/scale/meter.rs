//! Resource accounting: the CPU time of each simulated host, and the heap of the simulation's thread.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::sync::Arc;
use std::time::Duration;
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

#[derive(Clone, Copy, Default)]
pub struct CpuUsage {
    pub total: Duration,
    pub longest_step: Duration,
}

/// Times the span in which turmoil runs one step of one host.
#[derive(Clone, Default)]
pub struct CpuMeter(Arc<Mutex<Accounts>>);

#[derive(Default)]
struct Accounts {
    running: String,
    since: Duration,
    hosts: BTreeMap<String, CpuUsage>,
}

impl CpuMeter {
    /// A host's usage since the last call for any host.
    pub fn take(&self, host: &str) -> CpuUsage {
        let hosts = std::mem::take(&mut self.0.lock().hosts);
        *hosts.get(&format!("{host:?}")).expect("turmoil opens a span for each step of a host")
    }
}

impl Subscriber for CpuMeter {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.name() == "node" && metadata.target().starts_with("turmoil")
    }
    fn new_span(&self, span: &Attributes<'_>) -> Id {
        span.record(&mut |_: &Field, name: &dyn std::fmt::Debug| {
            self.0.lock().running = format!("{name:?}");
        });
        Id::from_u64(1)
    }
    fn enter(&self, _: &Id) {
        self.0.lock().since = cpu_time();
    }
    fn exit(&self, _: &Id) {
        let Accounts { running, since, hosts } = &mut *self.0.lock();
        let step = cpu_time() - *since;
        let usage = hosts.entry(std::mem::take(running)).or_default();
        *usage = CpuUsage { total: usage.total + step, longest_step: usage.longest_step.max(step) };
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn event(&self, _: &Event<'_>) {}
}

fn cpu_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a valid timespec that outlives the call.
    assert_eq!(unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) }, 0);
    Duration::from_secs(time.tv_sec.cast_unsigned()) + Duration::from_nanos(time.tv_nsec.cast_unsigned())
}

unsafe extern "C" {
    /// mallctl(3) of jemalloc, which `dfs_env` links.
    fn _rjem_mallctl(
        name: *const c_char,
        old: *mut c_void,
        old_size: *mut usize,
        new: *mut c_void,
        new_size: usize,
    ) -> c_int;
}

/// The bytes that this thread has allocated and not freed.
pub fn heap_bytes() -> u64 {
    let counter = |name: &CStr| {
        let mut value = 0_u64;
        let mut size = size_of::<u64>();
        // SAFETY: the call writes at most `size` bytes to `value`, and is given no new value to read.
        let status = unsafe {
            _rjem_mallctl(name.as_ptr(), (&raw mut value).cast(), &raw mut size, std::ptr::null_mut(), 0)
        };
        assert_eq!(status, 0, "jemalloc has no counter {name:?}");
        value
    };
    counter(c"thread.allocated").saturating_sub(counter(c"thread.deallocated"))
}
