//! What the mount knows of a file's size, mode and owner in the kernel, which does not say whether it has
//! stored a reply.

use dfs_proto::v1::Attr;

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

/// A truncation on this mount. Its thread overwrites the kernel's size whenever it next runs.
#[derive(Clone, Copy, Debug)]
struct Truncation {
    thread: u32,
    /// The size in its reply.
    size: u64,
    /// The kernel's size is at most this from then on.
    largest: u64,
}

/// A call on this mount that extends the file. Reads can see that before its thread raises the kernel's size.
#[derive(Clone, Copy, Debug)]
struct Growth {
    thread: u32,
    end: u64,
}

/// Bounds on the kernel's size.
#[derive(Clone, Copy, Debug)]
pub struct KernelSize {
    smallest: u64,
    largest: u64,
    /// Another client may have extended the file.
    may_be_smaller: bool,
    /// Another client may have truncated it.
    may_be_larger: bool,
    truncation: Option<Truncation>,
    growth: Option<Growth>,
    /// This thread is about to add the length of its append to a size that was too large.
    misplaced_append: Option<u32>,
    /// The mode, owner and group that were reported last.
    rights: Option<[u32; 3]>,
    /// Another client may have changed them since a helper has stored them.
    may_have_other_rights: bool,
    pub rights_state: RightsState,
}

impl Default for KernelSize {
    /// The first reply sets both bounds.
    fn default() -> Self {
        Self {
            smallest: u64::MAX,
            largest: 0,
            may_be_smaller: false,
            may_be_larger: false,
            truncation: None,
            growth: None,
            misplaced_append: None,
            rights: None,
            may_have_other_rights: false,
            rights_state: RightsState::Stored,
        }
    }
}

fn rights_of(attr: &Attr) -> [u32; 3] {
    [attr.mode, attr.uid, attr.gid]
}

impl KernelSize {
    /// Of an inode from another dfs-mount process.
    #[must_use]
    pub fn inherited(largest: u64) -> Self {
        Self {
            smallest: 0,
            largest,
            may_be_smaller: true,
            may_be_larger: true,
            may_have_other_rights: true,
            rights_state: RightsState::Inherited,
            ..Self::default()
        }
    }

    /// The kernel may raise its size to this, as after a write.
    pub fn may_rise_to(&mut self, size: u64) {
        self.largest = self.largest.max(size);
        if let Some(truncation) = &mut self.truncation {
            truncation.largest = truncation.largest.max(size);
        }
    }

    /// The kernel may lower its size to this, as after a short read.
    pub fn may_fall_to(&mut self, size: u64) {
        self.smallest = self.smallest.min(size);
    }

    /// The kernel is about to receive these attributes.
    pub fn report(&mut self, attr: &Attr) {
        let rights = rights_of(attr);
        let differ = self.rights.replace(rights).is_some_and(|before| before != rights);
        if differ && self.may_have_other_rights {
            self.rights_state = RightsState::New;
        }

        self.may_rise_to(attr.size);
        self.may_fall_to(attr.size);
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
        self.may_have_other_rights = true;
    }

    /// A thread begins to truncate the file.
    pub fn begin_truncation(&mut self, thread: u32, size: u64) {
        self.may_fall_to(size);
        self.may_rise_to(size);
        self.truncation = Some(Truncation { thread, size, largest: size });
    }

    /// A thread begins a truncation, an allocation or a copy that may extend the file to `end`.
    pub fn begin_growth(&mut self, thread: u32, end: u64) {
        self.growth = Some(Growth { thread, end });
    }

    /// The reply to the truncation has another size than the request.
    pub fn truncated_to(&mut self, size: u64) {
        if let Some(truncation) = self.truncation {
            self.begin_truncation(truncation.thread, size);
        }
    }

    /// The kernel keeps its size.
    pub fn truncation_failed(&mut self) {
        self.truncation = None;
        self.mark_stale();
    }

    /// The kernel assumes that a thread's append ends at `end`, but the file's end was elsewhere.
    pub fn append_misplaced(&mut self, thread: u32, end: u64) {
        self.may_rise_to(end);
        self.mark_stale();
        self.misplaced_append = Some(thread);
    }

    pub fn appends_completed(&mut self) {
        self.misplaced_append = None;
    }

    /// A new request from a thread proves that it has completed its truncation or its append.
    pub fn saw_request(&mut self, thread: u32) {
        self.misplaced_append.take_if(|appender| *appender == thread);
        if let Some(truncation) = self.truncation.take_if(|truncation| truncation.thread == thread) {
            self.largest = truncation.largest;
        }
    }

    /// A notification has raised the size. `is_leased`: the file still has it.
    pub fn raised(&mut self, size: u64, is_leased: bool) {
        if self.truncation.is_none() {
            self.smallest = self.smallest.max(size);
        }

        self.growth.take_if(|growth| growth.end <= size);

        let may_be_undone = self.truncation.is_some_and(|truncation| truncation.size < size);
        if is_leased && !may_be_undone {
            self.may_be_smaller = false;
        }
    }

    /// A helper has made the kernel store these attributes. `is_leased`: the file still has that size.
    pub fn stored(&mut self, attr: &Attr, is_leased: bool) {
        if self.rights == Some(rights_of(attr)) {
            self.rights_state = RightsState::Stored;
        }
        if is_leased && self.misplaced_append.is_none() {
            self.may_have_other_rights = false;
            self.may_be_larger = false;
            self.largest = attr.size;
        }
    }

    /// The helper has failed, and is not started again under this lease.
    pub fn not_stored(&mut self) {
        self.may_be_larger = false;
        self.truncation = None;
        self.rights_state = RightsState::Stored;
    }

    /// Whether the kernel's size may be wrong in either direction.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        self.may_be_smaller || self.may_be_larger || self.truncation.is_some()
    }

    /// Whether the kernel may have missed any change by another client.
    #[must_use]
    pub fn may_be_stale(&self) -> bool {
        self.may_be_smaller || self.may_be_larger || self.rights_state != RightsState::Stored
    }

    /// Whether the kernel may have missed another client's append.
    #[must_use]
    pub fn may_be_smaller(&self) -> bool {
        self.may_be_smaller
    }

    /// Whether the kernel may have missed another client's truncation.
    #[must_use]
    pub fn may_be_larger(&self) -> bool {
        self.may_be_larger
    }

    #[must_use]
    pub fn truncating_thread(&self) -> Option<u32> {
        self.truncation.map(|truncation| truncation.thread)
    }

    #[must_use]
    pub fn may_be_below(&self, size: u64) -> bool {
        self.smallest < size
    }

    /// Whether a thread's `stat` could return less than this size. During a truncation, an allocation or a
    /// copy, Linux 7.3 returns the smaller of the reply's size and its own. Such a call can begin at any time.
    #[must_use]
    pub fn may_cap_stat(&self, thread: u32, size: u64) -> bool {
        // All threads outside the mount's pid namespace have the id 0.
        let is_own = |growth: Growth| growth.thread == thread && thread != 0;
        let is_growing = self.growth.is_some_and(|growth| !is_own(growth) && self.may_be_below(growth.end));
        self.may_be_below(size) && (self.may_be_smaller || is_growing)
    }

    #[must_use]
    pub fn may_exceed(&self, size: u64) -> bool {
        (self.may_be_larger || self.truncation.is_some()) && size < self.largest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sized(size: u64) -> Attr {
        Attr { size, ..Attr::default() }
    }

    #[test]
    fn the_size_is_in_doubt_from_the_end_of_a_lease_until_it_is_corrected() {
        let mut size = KernelSize::default();
        size.report(&sized(100));
        assert!(!size.may_be_smaller() && !size.may_be_below(100) && !size.may_exceed(10));

        size.mark_stale();
        size.report(&sized(10));
        assert!(size.may_be_smaller() && size.may_exceed(10) && !size.may_exceed(100));

        size.raised(10, true);
        size.stored(&sized(10), true);
        assert!(!size.may_be_smaller() && !size.may_exceed(5));

        size.mark_stale();
        assert!(size.may_exceed(5) && !size.may_exceed(10));
    }

    #[test]
    fn only_a_notification_is_known_to_raise_the_size() {
        let mut size = KernelSize::default();
        size.report(&sized(10));
        size.report(&sized(100));
        assert!(size.may_be_below(100));

        size.raised(100, false);
        assert!(!size.may_be_below(100));
    }

    #[test]
    fn stat_needs_a_notification_only_for_growth_that_the_kernel_may_not_know() {
        let mut size = KernelSize::default();
        size.report(&sized(10));
        assert!(!size.may_cap_stat(8, 20), "the kernel counts local writes");

        size.begin_truncation(7, 100);
        size.begin_growth(7, 100);
        size.raised(20, true);
        assert!(size.may_cap_stat(8, 100) && !size.may_cap_stat(7, 100));

        size.raised(100, true);
        assert!(!size.may_cap_stat(8, 100));

        size.saw_request(7);
        size.mark_stale();
        assert!(size.may_cap_stat(7, 200));

        size.raised(200, true);
        assert!(!size.may_cap_stat(7, 200));
    }

    #[test]
    fn a_correction_without_a_lease_leaves_the_doubt() {
        let mut size = KernelSize::inherited(100);
        size.raised(10, false);
        size.stored(&sized(10), false);
        assert!(size.may_be_smaller() && size.may_exceed(10));
    }

    #[test]
    fn a_truncation_is_complete_when_its_thread_returns() {
        let mut size = KernelSize::default();
        size.report(&sized(100));
        size.begin_truncation(7, 0);
        size.may_rise_to(20);
        size.raised(20, true);
        size.saw_request(8);
        assert!(size.may_exceed(20) && size.may_be_below(20));

        size.saw_request(7);
        assert!(!size.may_exceed(20));
        assert_eq!(size.largest(), 20);
    }

    #[test]
    fn a_misplaced_append_can_undo_the_work_of_a_helper() {
        let mut size = KernelSize::default();
        size.append_misplaced(7, 100);
        size.stored(&sized(10), true);
        assert!(size.may_exceed(10));

        size.saw_request(7);
        size.stored(&sized(10), true);
        assert!(!size.may_exceed(10));
    }

    #[test]
    fn a_failed_helper_runs_again_under_the_next_lease() {
        let mut size = KernelSize::inherited(100);
        size.not_stored();
        assert!(!size.may_exceed(10));

        size.mark_stale();
        assert!(size.may_exceed(10));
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

        size.raised(0, true);
        size.report(&with_mode(0o600));
        size.report(&with_mode(0o600));
        assert_eq!(size.rights_state, RightsState::New);

        size.stored(&with_mode(0o644), true);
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
        size.raised(0, true);
        assert!(size.may_be_stale());

        size.stored(&attr, true);
        assert!(!size.may_be_stale());
    }
}
