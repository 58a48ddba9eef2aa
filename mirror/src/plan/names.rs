//! The names of a mirror's snapshots, `mirror-ID-NUMBER[-ROLE]`, and of its own files in the target.
//!
//! `.dfs-mirror-NONCE/` holds the inodes that wait for a name, under their decimal numbers in the change
//! list. `.dfs-mirror-NONCE.missing` lists what a pass could not copy. `NONCE` is a random number of the pass
//! or rollback, in 16 hex digits.

use crate::site::Survey;
use dfs_proto::mirror::SNAPSHOT_PREFIX;
use dfs_proto::v1::MirrorPass;
use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Complete,
    Partial,
    /// The files that the target had of its own. Only a person deletes it.
    Kept,
    /// The last state that both sites had before the kept snapshot of this number. It lasts as long as that.
    Common,
    /// The tree before a rollback or a full comparison.
    Scratch,
    /// The tree after a rollback.
    Twin,
    /// At the source: the pass of this number is being verified.
    Verify,
}

impl Role {
    const ALL: [Self; 7] =
        [Self::Complete, Self::Partial, Self::Kept, Self::Common, Self::Scratch, Self::Twin, Self::Verify];

    const fn suffix(self) -> &'static str {
        match self {
            Self::Complete => "",
            Self::Partial => "-partial",
            Self::Kept => "-kept",
            Self::Common => "-common",
            Self::Scratch => "-scratch",
            Self::Twin => "-twin",
            Self::Verify => "-verify",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Name {
    pub id: u32,
    pub number: u64,
    pub role: Role,
}

impl Name {
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.strip_prefix(SNAPSHOT_PREFIX)?.split('-');
        let id = u32::from_str_radix(parts.next()?, 16).ok()?;
        let number = parts.next()?.parse().ok()?;
        Role::ALL.into_iter().map(|role| Self { id, number, role }).find(|name| name.to_string() == text)
    }

    /// A name whose number is above those at the target, and is not in use at the source.
    pub fn next(id: u32, target: &Survey, source: Option<&Survey>) -> Self {
        let own = target.snapshots.keys().filter_map(|name| Self::parse(name)).filter(|name| name.id == id);
        let mut next =
            Self { id, number: own.map(|name| name.number).max().unwrap_or(0), role: Role::Complete };
        loop {
            next.number = next.number.wrapping_add(1);
            if source.is_none_or(|source| !source.snapshots.contains_key(&next.to_string())) {
                return next;
            }
        }
    }

    pub fn with(self, role: Role) -> String {
        Self { role, ..self }.to_string()
    }
}

impl fmt::Display for Name {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{SNAPSHOT_PREFIX}{:08x}-{:06}{}", self.id, self.number, self.role.suffix())
    }
}

/// The snapshot of a pass that is closest to the target's tree.
pub fn closest_snapshot(pass: &MirrorPass) -> &str {
    if pass.twin.is_empty() { &pass.snapshot } else { &pass.twin }
}

/// The nonce is random, so no name of the source collides with these.
pub fn staging(nonce: u64) -> String {
    format!(".dfs-mirror-{nonce:016x}")
}

pub fn missing_list(nonce: u64) -> String {
    format!("{}.missing", staging(nonce))
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn a_name_round_trips(id: u32, number: u64, role in 0..Role::ALL.len()) {
            let name = Name { id, number, role: Role::ALL[role] };
            assert_eq!(Name::parse(&name.to_string()), Some(name));
        }
    }

    #[test]
    fn a_similar_name_is_not_the_mirrors() {
        for name in ["mirror-2026-12", "mirror-0000000a-000001-mine", "mirror-", "daily-0000000a-000001"] {
            assert_eq!(Name::parse(name), None);
        }
    }
}
