//! Whether a lookup should bring the file's layout, so that the open needs no request. The kernel does not
//! say what a lookup is for, and a layout costs the leader more rows.

use std::sync::atomic::{AtomicU32, Ordering};

/// After this many lookups of files without an open for reading, programs seem to want only attributes.
const UNOPENED_MAX: u32 = 8;

#[derive(Default)]
pub(in crate::vfs) struct OpenIntent {
    unopened: AtomicU32,
}

impl OpenIntent {
    pub fn is_likely(&self) -> bool {
        self.unopened.load(Ordering::Relaxed) < UNOPENED_MAX
    }

    pub fn got_layout(&self) {
        self.unopened.fetch_add(1, Ordering::Relaxed);
    }

    pub fn opened(&self) {
        self.unopened.store(0, Ordering::Relaxed);
    }
}
