//! The global allocator of every dfs program: jemalloc.
//!
//! File data moves in 1 MiB buffers. glibc maps and unmaps each one, and the page faults then cost more than
//! the rest of a read: reading 1 GiB through a mount takes 1.6 s of CPU time with glibc and 0.5 s with
//! jemalloc, which retains free memory for a while. glibc tuned to retain it needs twice the memory, because
//! each thread has its own fragmented heap.

use bytes::BytesMut;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// One arena, as threads hand buffers to each other; what is free for a second goes back to the kernel.
// SAFETY: jemalloc reads a `const char *` of this name at its first allocation, or uses its defaults where it
// is null. The first word of a slice is the pointer to its bytes, which are static and end with a zero.
#[unsafe(export_name = "_rjem_malloc_conf")]
pub static SETTINGS: &[u8] = b"narenas:1,dirty_decay_ms:1000,muzzy_decay_ms:0\0";

/// The size of a transparent huge page on x86-64, and on arm64 with pages of 4 KiB.
const HUGE_PAGE: usize = 2 << 20;
/// Shorter buffers share their pages with all other data of the process.
const BULK: usize = 256 << 10;

/// An empty buffer for file data. A long one asks for huge pages: a cache keeps such buffers, so most are new
/// memory, and a fault for each 4 KiB takes a quarter of a cold read's time.
#[must_use]
pub fn bulk_buffer(capacity: usize) -> BytesMut {
    let buffer = BytesMut::with_capacity(capacity);
    if capacity < BULK {
        return buffer;
    }

    let start = buffer.as_ptr().map_addr(|address| address - address % HUGE_PAGE);
    let end = (buffer.as_ptr().addr() + capacity).next_multiple_of(HUGE_PAGE);
    // SAFETY: this advice changes no memory, and the kernel skips what is not mapped. If it refuses, the pages
    // stay small.
    unsafe { libc::madvise(start.cast_mut().cast(), end - start.addr(), libc::MADV_HUGEPAGE) };
    buffer
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The flags of the mapping that has this address.
    fn mapping_flags(address: usize) -> String {
        let has_address = |line: &str| {
            let (start, end) = line.split(' ').next()?.split_once('-')?;
            let parse = |text| usize::from_str_radix(text, 16).ok();
            Some((parse(start)?..parse(end)?).contains(&address))
        };
        let maps = std::fs::read_to_string("/proc/self/smaps").expect("the mappings");
        let mut lines = maps.lines().skip_while(|line| has_address(line) != Some(true));
        lines.find(|line| line.starts_with("VmFlags:")).expect("a mapping").to_owned()
    }

    #[test]
    fn a_long_buffer_gets_huge_pages_where_the_kernel_has_them() {
        let has_huge_pages = std::path::Path::new("/sys/kernel/mm/transparent_hugepage").exists();
        let buffer = bulk_buffer(1 << 20);
        assert_eq!(mapping_flags(buffer.as_ptr().addr()).contains(" hg"), has_huge_pages);
    }
}
