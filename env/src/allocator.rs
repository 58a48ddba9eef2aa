//! The global allocator of every dfs program: jemalloc.
//!
//! File data moves in 1 MiB buffers. glibc maps and unmaps each one, and the page faults then cost more than
//! the rest of a read: reading 1 GiB through a mount takes 1.6 s of CPU time with glibc and 0.5 s with
//! jemalloc, which retains free memory for a while. glibc tuned to retain it needs twice the memory, because
//! each thread has its own fragmented heap.

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// One arena, as threads hand buffers to each other; what is free for a second goes back to the kernel.
// SAFETY: jemalloc reads a `const char *` of this name at its first allocation, or uses its defaults where it
// is null. The first word of a slice is the pointer to its bytes, which are static and end with a zero.
#[unsafe(export_name = "_rjem_malloc_conf")]
pub static SETTINGS: &[u8] = b"narenas:1,dirty_decay_ms:1000,muzzy_decay_ms:0\0";
