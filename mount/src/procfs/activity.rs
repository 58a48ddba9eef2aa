//! Thread activity: whether a thread runs, or what it waits for.

use super::{field, status, text};
use std::time::Duration;

/// How the names of the kernel functions begin in which a thread waits for a locked page.
///
/// `wchan` names the innermost function that the kernel's compiler has not inlined. So these cover every call
/// from `fuse_change_attributes` (fs/fuse/inode.c) down to the page lock, with folios and before them.
const PAGE_WAITS: [&str; 10] = [
    "fuse_change_attributes",
    "truncate_pagecache",
    "truncate_inode_pages",
    "invalidate_inode_pages2",
    "__filemap_get_folio",
    "__folio_lock",
    "folio_wait_bit",
    "pagecache_get_page",
    "__lock_page",
    "wait_on_page_bit",
];
/// The text of `wchan` if this process may not inspect the thread, or it is still on a run queue.
const NO_FUNCTION: &str = "0";

/// What a thread is currently doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadActivity {
    /// It has a processor or waits for one, and has had one for so long, if the kernel counts that.
    Runs { ran: Option<Duration> },
    /// It waits until a page of a file is unlocked.
    WaitsForPage,
    /// It sleeps uninterruptibly, and `wchan` does not say where.
    Blocked,
    /// It waits for something else, or is gone.
    Other,
}

/// What a thread does now. Unlike a read of its `stack`, this never waits for a thread in execve(2).
#[must_use]
pub fn activity(thread: u32) -> ThreadActivity {
    let function = || text(thread, "wchan").unwrap_or_default();
    // `wchan` is read before the state and after it: the thread may be woken, or fall asleep, in between.
    let before = function();

    match status(thread).and_then(|status| field(&status, "State:")?.chars().next()) {
        Some('R') => ThreadActivity::Runs { ran: cpu_time(thread) },
        Some('D') => classify_sleep([&before, &function()]),
        _ => ThreadActivity::Other,
    }
}

fn cpu_time(thread: u32) -> Option<Duration> {
    let nanos = text(thread, "schedstat")?.split_ascii_whitespace().next()?.parse().ok()?;
    Some(Duration::from_nanos(nanos))
}

/// Classifies an uninterruptible sleep by two readings of `wchan`.
fn classify_sleep(functions: [&str; 2]) -> ThreadActivity {
    let is_page_wait = |function: &str| PAGE_WAITS.iter().any(|start| function.starts_with(start));
    // Empty: the file cannot be read. A kernel without CONFIG_KALLSYMS lacks it.
    let is_unknown = |function: &str| function == NO_FUNCTION || function.is_empty();

    if functions.into_iter().any(is_page_wait) {
        ThreadActivity::WaitsForPage
    } else if functions.into_iter().all(is_unknown) {
        ThreadActivity::Blocked
    } else {
        ThreadActivity::Other
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_wait_is_recognized_whatever_the_compiler_has_inlined() {
        let callers = [
            "fuse_change_attributes",
            "fuse_change_attributes_i",
            "truncate_pagecache",
            "truncate_inode_pages_range",
            "invalidate_inode_pages2_range",
        ];
        let with_pages = ["pagecache_get_page", "__lock_page", "wait_on_page_bit_common"];
        let with_folios = ["__filemap_get_folio", "__folio_lock", "folio_wait_bit_common.constprop.0"];

        for function in callers.into_iter().chain(with_pages).chain(with_folios) {
            assert_eq!(classify_sleep([function, NO_FUNCTION]), ThreadActivity::WaitsForPage, "{function}");
            assert_eq!(classify_sleep([NO_FUNCTION, function]), ThreadActivity::WaitsForPage, "{function}");
        }
    }

    #[test]
    fn other_sleeps_are_no_page_wait() {
        for function in
            ["request_wait_answer", "fuse_file_write_iter", "filemap_fault", "folio_lock_anon_vma_read"]
        {
            assert_eq!(classify_sleep([function; 2]), ThreadActivity::Other, "{function}");
            assert_eq!(classify_sleep([function, NO_FUNCTION]), ThreadActivity::Other, "{function}");
        }
    }

    #[test]
    fn a_sleep_without_a_function_may_be_any_wait() {
        assert_eq!(classify_sleep([NO_FUNCTION; 2]), ThreadActivity::Blocked);
        assert_eq!(classify_sleep([""; 2]), ThreadActivity::Blocked);
    }
}
