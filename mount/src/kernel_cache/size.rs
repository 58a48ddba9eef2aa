//! What the mount knows of a file's size in the kernel, which does not say whether it has stored a reply.

use dfs_proto::v1::Attr;

/// The helper process that lowers a file's size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Helper {
    #[default]
    None,
    Starting,
    /// This thread has received the size.
    Answered(u32),
    /// It has stored the size, and has yet to zero or drop the pages after it.
    Truncating,
}

/// Whether the kernel has the mode, owner and group that were reported last.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RightsState {
    #[default]
    Stored,
    /// It may have those that another dfs-mount process reported.
    Inherited,
    /// Another client may have changed them, and no helper has made the kernel store them.
    New,
}

/// Bounds on the kernel's size. Only another client's change can make that size wrong.
#[derive(Clone, Copy, Debug, Default)]
pub struct KernelSize {
    /// The kernel's size is at most this.
    largest: u64,
    may_be_smaller: bool,
    may_be_larger: bool,
    /// The mode, owner and group that were reported last.
    rights: Option<[u32; 3]>,
    pub rights_state: RightsState,
    pub helper: Helper,
}

fn rights_of(attr: &Attr) -> [u32; 3] {
    [attr.mode, attr.uid, attr.gid]
}

impl KernelSize {
    /// Of an inode from another dfs-mount process.
    #[must_use]
    pub fn inherited(largest: u64) -> Self {
        Self {
            largest,
            may_be_smaller: true,
            may_be_larger: true,
            rights_state: RightsState::Inherited,
            ..Self::default()
        }
    }

    /// The kernel may take this size, from a reply or from a write.
    pub fn include(&mut self, size: u64) {
        self.largest = self.largest.max(size);
    }

    /// The kernel is about to receive these attributes.
    pub fn report(&mut self, attr: &Attr) {
        let rights = rights_of(attr);
        let differ = self.rights.replace(rights).is_some_and(|before| before != rights);
        if differ && self.may_be_smaller {
            self.rights_state = RightsState::New;
        }
        self.include(attr.size);
    }

    /// A thread requests the attributes. If it is the helper, it is done with its last reply.
    pub fn asked_by(&mut self, thread: u32) {
        if self.helper == Helper::Answered(thread) {
            self.helper = Helper::Starting;
        }
    }

    /// A helper has run since these attributes were read.
    pub fn stored_rights(&mut self, attr: &Attr) {
        if self.rights == Some(rights_of(attr)) {
            self.rights_state = RightsState::Stored;
        }
    }

    /// The kernel stores the reply to a SETATTR unconditionally.
    pub fn set_locally(&mut self, attr: &Attr) {
        self.rights = Some(rights_of(attr));
        self.rights_state = RightsState::Stored;
    }

    #[must_use]
    pub fn largest(&self) -> u64 {
        self.largest
    }

    /// No lease covers the kernel's size.
    pub fn mark_stale(&mut self) {
        self.may_be_smaller = true;
        self.may_be_larger = true;
    }

    /// A truncation on this mount sets the size unconditionally.
    pub fn truncated(&mut self, size: u64) {
        self.largest = size;
    }

    /// The kernel's size is at least the file's.
    pub fn raised(&mut self) {
        self.may_be_smaller = false;
    }

    /// The kernel's size is at most the file's, which is `size`.
    pub fn lowered(&mut self, size: u64) {
        if std::mem::take(&mut self.may_be_larger) {
            self.largest = size;
        }
    }

    /// The helper has failed, and is not started again under this lease.
    pub fn not_lowered(&mut self) {
        self.may_be_larger = false;
    }

    /// Whether the kernel may have missed any change by another client.
    #[must_use]
    pub fn may_be_stale(&self) -> bool {
        self.may_be_smaller || self.may_be_larger || self.rights_state != RightsState::Stored
    }

    #[must_use]
    pub fn may_be_smaller(&self) -> bool {
        self.may_be_smaller
    }

    #[must_use]
    pub fn may_exceed(&self, size: u64) -> bool {
        self.may_be_larger && size < self.largest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_is_in_doubt_from_the_end_of_a_lease_until_it_is_corrected() {
        let mut size = KernelSize::default();
        size.include(100);
        assert!(!size.may_be_smaller() && !size.may_exceed(10));

        size.mark_stale();
        size.include(10);
        assert!(size.may_be_smaller() && size.may_exceed(10) && !size.may_exceed(100));

        size.raised();
        size.lowered(10);
        assert!(!size.may_be_smaller() && !size.may_exceed(5));

        size.mark_stale();
        assert!(size.may_exceed(5) && !size.may_exceed(10));
    }

    #[test]
    fn a_local_truncation_needs_no_correction() {
        let mut size = KernelSize::inherited(100);
        size.truncated(0);
        size.include(20);
        assert!(!size.may_exceed(20));
    }

    #[test]
    fn a_failed_helper_runs_again_under_the_next_lease() {
        let mut size = KernelSize::inherited(100);
        size.not_lowered();
        assert!(!size.may_exceed(10));

        size.mark_stale();
        assert!(size.may_exceed(10));
    }

    #[test]
    fn a_helper_that_asks_again_has_no_reply_to_store() {
        let mut size = KernelSize { helper: Helper::Answered(7), ..KernelSize::default() };
        size.asked_by(8);
        assert_eq!(size.helper, Helper::Answered(7));

        size.asked_by(7);
        assert_eq!(size.helper, Helper::Starting);
    }

    #[test]
    fn only_rights_that_changed_without_a_lease_are_new() {
        let with_mode = |mode| Attr { mode, ..Attr::default() };
        let mut size = KernelSize::default();
        size.report(&with_mode(0o666));
        size.report(&with_mode(0o644));
        size.mark_stale();
        size.report(&with_mode(0o644));
        assert_eq!(size.rights_state, RightsState::Stored);

        size.report(&with_mode(0o600));
        size.report(&with_mode(0o600));
        assert_eq!(size.rights_state, RightsState::New);

        size.stored_rights(&with_mode(0o644));
        assert_eq!(size.rights_state, RightsState::New, "that helper ran for an earlier mode");

        size.set_locally(&with_mode(0o400));
        size.report(&with_mode(0o400));
        assert_eq!(size.rights_state, RightsState::Stored);
    }

    #[test]
    fn inherited_rights_are_stale_until_a_helper_has_run() {
        let attr = Attr::default();
        let mut size = KernelSize::inherited(0);
        size.report(&attr);
        size.raised();
        size.lowered(0);
        assert!(size.may_be_stale());

        size.stored_rights(&attr);
        assert!(!size.may_be_stale());
    }
}
