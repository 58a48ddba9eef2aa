//! Sizes the read cache from the free memory, in place of the kernel's page cache, and the write buffer from
//! the total.
//!
//! ```text
//! limits.rs (the machine, each cgroup) ─▶ plan.rs ─▶ the cache's size, and when to look again
//! ```

mod limits;
mod plan;

use dfs_client::internal::{BlockCache, BlockCacheSize};
use limits::Limits;
use std::ffi::{c_char, c_int, c_void};
use std::io;
use std::ptr::null_mut;
use std::sync::Arc;
use std::time::Duration;

/// The size of a read cache for which nobody has chosen one: only the free memory limits it.
pub const UNLIMITED: u64 = u64::MAX;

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

/// The default of `write_memory`.
pub fn write_memory() -> u64 {
    plan::write_memory(&Limits::default().read().unwrap_or_default())
}

/// Keeps the cache's size in step with the free memory, for as long as the process runs. If that is unknown,
/// the cache gets the library's default size.
pub fn size_from_free_memory(cache: &Arc<BlockCache>) {
    if let Err(error) = start(Arc::clone(cache)) {
        tracing::warn!(%error, "the read cache has a fixed size: cannot watch the free memory");
        cache.resize(BlockCacheSize::fixed(dfs_proto::limits::READ_CACHE));
    }
}

fn start(cache: Arc<BlockCache>) -> io::Result<()> {
    let mut limits = Limits::default();
    let mut pause = adjust(&cache, &mut limits)?;

    let keeper = move || {
        loop {
            cache.wait_for_growth(pause);
            match adjust(&cache, &mut limits) {
                Ok(next) => pause = next,
                // As when no descriptor is left. The cache keeps its size meanwhile.
                Err(error) => tracing::debug!(%error, "cannot read the free memory"),
            }
        }
    };
    std::thread::Builder::new().name("read-cache".to_owned()).spawn(keeper).map(drop)
}

/// Returns how long the size may stand.
fn adjust(cache: &BlockCache, limits: &mut Limits) -> io::Result<Duration> {
    let used = cache.used();
    let plan = plan::plan(used, &limits.read()?);

    cache.resize(plan.size);
    if plan.size.capacity < used {
        return_free_memory();
    }
    Ok(plan.pause)
}

/// jemalloc returns free memory only during later allocations, which an idle mount does not make.
fn return_free_memory() {
    // SAFETY: the name is a C string, and this command (4096: all arenas) takes and returns no value.
    let status =
        unsafe { _rjem_mallctl(c"arena.4096.purge".as_ptr(), null_mut(), null_mut(), null_mut(), 0) };
    debug_assert_eq!(status, 0, "jemalloc knows the command");
}
