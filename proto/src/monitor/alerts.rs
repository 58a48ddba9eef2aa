//! The directories that alerts protect, and the names of their snapshots.

use crate::InodeNo;
use crate::v1::{Alert, AlertsRow, Protection, SnapshotRow};

const PREFIX: &str = "alert-";
const DIGITS: usize = 12;
const NAME_LENGTH: usize = PREFIX.len() + DIGITS;
const REMOVED: &str = "-removed-";

/// The name of an alert's snapshots.
#[must_use]
pub fn snapshot_name(random: u64) -> String {
    format!("{PREFIX}{:0DIGITS$x}", random >> (64 - 4 * DIGITS))
}

/// The name under which an ancestor lists an alert's snapshot of a removed directory.
#[must_use]
pub fn name_after_removal(name: &[u8], dir: InodeNo) -> Vec<u8> {
    [name.get(..NAME_LENGTH).unwrap_or(name), format!("{REMOVED}{}", dir.get()).as_bytes()].concat()
}

/// Whether only an alert may give a snapshot this name.
#[must_use]
pub fn is_reserved(name: &[u8]) -> bool {
    let digits = name.strip_prefix(PREFIX.as_bytes()).and_then(|rest| rest.get(..DIGITS));
    digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
}

/// Whether a name came from [`name_after_removal`].
#[must_use]
pub fn is_of_removed_directory(name: &[u8]) -> bool {
    is_reserved(name) && name[NAME_LENGTH..].starts_with(REMOVED.as_bytes())
}

impl SnapshotRow {
    /// Whether an alert has taken it.
    #[must_use]
    pub fn belongs_to_alert(&self) -> bool {
        is_reserved(&self.name)
    }
}

impl AlertsRow {
    /// False: the alert was raised below level 7. It has no protections, and its snapshot is one of `/`.
    #[must_use]
    pub fn is_scoped(&self, alert: &Alert) -> bool {
        self.first_scoped.is_some_and(|first| alert.id >= first)
    }

    /// The directories that an alert protects.
    pub fn protections_of(&self, alert: u64) -> impl Iterator<Item = &Protection> {
        self.protections.iter().filter(move |protection| protection.alert == alert)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stays_reserved_and_changes_once_when_it_moves() {
        let name = snapshot_name(0xab_0000);
        let moved = name_after_removal(name.as_bytes(), InodeNo(7));

        assert_eq!(moved, b"alert-0000000000ab-removed-7");
        assert_eq!(name_after_removal(&moved, InodeNo(7)), moved);
        assert!(is_of_removed_directory(&moved) && !is_of_removed_directory(name.as_bytes()));
        assert!(is_reserved(name.as_bytes()) && !is_reserved(b"alert-of-last-monday"));
    }
}
