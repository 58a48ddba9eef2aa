//! Collects the warnings of the status. Each needs a kind, by which the console finds its remedy.

use dfs_proto::v1::{Concern, OverviewReply, StatusReply};

#[derive(Default)]
pub struct Warnings(Vec<(i32, String)>);

impl Warnings {
    pub fn push(&mut self, concern: Concern, line: String) {
        debug_assert!(concern != Concern::Other, "only an older leader's warnings have no kind");
        self.0.push((concern.into(), line));
    }

    pub fn extend(&mut self, concern: Concern, lines: impl IntoIterator<Item = String>) {
        for line in lines {
            self.push(concern, line);
        }
    }

    pub fn report(self, status: &mut StatusReply, overview: &mut OverviewReply) {
        debug_assert!(status.warnings.is_empty(), "a warning was added without its kind");
        (overview.concerns, status.warnings) = self.0.into_iter().unzip();
    }
}
