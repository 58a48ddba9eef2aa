//! A version's label: its place in its key's history, and the id that clients see.
//!
//! As text it is the time in nanoseconds and a random number, each in 16 hexadecimal digits, and a letter for
//! its kind. That is also the id, except of the one version of a key whose id is `null`.
//!
//! A file from a mount has no label. Its id derives from its birth time, modification time and ETag. A label
//! is void once the file is edited, or renamed to another key.
//!
//! A label's letter is `a` for a version and `b` for a marker, or `c` and `d` if the id is `null`.

use dfs_client::v1::Timestamp;
use std::fmt;

pub const NULL_ID: &str = "null";
const NANOS_PER_SECOND: u64 = 1_000_000_000;
/// Each letter, and whether it stands for a marker and for the id `null`.
const KINDS: [(char, bool, bool); 4] =
    [('a', false, false), ('b', true, false), ('c', false, true), ('d', true, true)];

/// Labels sort from old to new.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Label {
    pub time_ns: u64,
    pub random: u64,
    /// It is a delete marker.
    pub is_marker: bool,
    pub is_null: bool,
}

pub fn nanos(time: Timestamp) -> u64 {
    u64::try_from(time.seconds)
        .unwrap_or(0)
        .saturating_mul(NANOS_PER_SECOND)
        .saturating_add(time.nanos.into())
}

impl Label {
    pub fn parse(text: &str) -> Option<Self> {
        let number = |digits: &str| u64::from_str_radix(digits, 16).ok();
        let (_, is_marker, is_null) = KINDS.into_iter().find(|(letter, ..)| text.ends_with(*letter))?;
        let label = Self {
            time_ns: number(text.get(..16)?)?,
            random: number(text.get(16..32)?)?,
            is_marker,
            is_null,
        };
        let is_canonical =
            text.len() == 33 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        is_canonical.then_some(label)
    }

    pub fn id(self) -> String {
        if self.is_null { NULL_ID.to_owned() } else { self.to_string() }
    }

    /// The time of a version that a mount has written is not fixed until it is archived, so it does not count.
    pub fn has_id(self, id: &str) -> bool {
        if self.is_null { id == NULL_ID } else { Self::parse(id).is_some_and(|other| self.is_same(other)) }
    }

    /// The archive may still have a version `null` that another has replaced.
    pub fn shares_id(self, other: Self) -> bool {
        self.is_same(other) || (self.is_null && other.is_null)
    }

    pub fn is_same(self, other: Self) -> bool {
        Self { time_ns: 0, ..self } == Self { time_ns: 0, ..other }
    }

    pub fn time(self) -> Timestamp {
        Timestamp {
            seconds: (self.time_ns / NANOS_PER_SECOND).cast_signed(),
            nanos: (self.time_ns % NANOS_PER_SECOND) as u32,
        }
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = KINDS
            .into_iter()
            .find(|(_, is_marker, is_null)| (*is_marker, *is_null) == (self.is_marker, self.is_null));
        write!(f, "{:016x}{:016x}{}", self.time_ns, self.random, kind.ok_or(fmt::Error)?.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_label_survives_its_text(time_ns: u64, random: u64, is_marker: bool, is_null: bool) {
            let label = Label { time_ns, random, is_marker, is_null };
            prop_assert_eq!(Label::parse(&label.to_string()), Some(label));
            prop_assert_eq!(nanos(label.time()), time_ns);
            prop_assert!(label.has_id(&label.id()));
        }
    }

    #[test]
    fn version_1_is_read_and_nothing_else() {
        let label = Label::parse("000000000000000f00000000000000ffb").unwrap();
        assert_eq!(label, Label { time_ns: 15, random: 255, is_marker: true, is_null: false });

        for text in [
            "",
            "null",
            "3-ff0000000a",
            "+00000000000000f00000000000000ffb",
            "000000000000000f00000000000000ff/b",
        ] {
            assert_eq!(Label::parse(text), None, "{text}");
        }
    }
}
