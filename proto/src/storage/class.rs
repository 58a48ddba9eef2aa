//! Storage classes: their names, and the policy of a file.
//!
//! A class is stored as a number that spells its name, so that no table has to list the classes. A class exists
//! while a disk has it.
//!
//! For a policy, reads count also with `noatime`, but not those of a snapshot, nor those that the kernel's
//! cache answers while a file stays open.
//!
//! A class's number is the name in base 39, with the digits `-`, `0` to `9`, `_` and `a` to `z` for 1 to 38.

use crate::v1::{Attr, ClassPolicy};
use std::fmt;
use std::str::FromStr;

/// The digits of a name, from 1 on. Stored data depends on them.
const DIGITS: &[u8] = b"-0123456789_abcdefghijklmnopqrstuvwxyz";
const BASE: u64 = DIGITS.len() as u64 + 1;
/// A longer name would not fit.
const LENGTH_MAX: usize = 12;
/// A file's last read is known to within this part of its shortest delay, and at least to within a day.
const READ_PRECISION: u32 = 8;
const DAY_S: u32 = 86_400;

/// A kind of disk, such as `ssd`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StorageClass(pub u64);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a name such as ssd, with at most 12 letters, digits, '-' and '_'; or 'none'")]
pub struct InvalidClass;

impl StorageClass {
    /// A disk without a class, or data that may be on any disk.
    pub const NONE: Self = Self(0);

    #[must_use]
    pub fn name(self) -> Option<String> {
        (self != Self::NONE).then(|| self.to_string())
    }

    /// Shared data takes the class with the highest speed. Only a name can tell that.
    #[must_use]
    pub fn speed(self) -> u8 {
        match self.name() {
            None => 0,
            Some(name) if name.contains("nvme") => 4,
            Some(name) if name.contains("ssd") => 3,
            Some(name) if name.contains("hdd") => 1,
            Some(_) => 2,
        }
    }
}

impl FromStr for StorageClass {
    type Err = InvalidClass;

    fn from_str(text: &str) -> Result<Self, InvalidClass> {
        let name = text.trim().to_ascii_lowercase();
        if matches!(&*name, "none" | "off" | "default" | "any") {
            return Ok(Self::NONE);
        }
        if name.len() > LENGTH_MAX || !name.starts_with(|first: char| first.is_ascii_alphanumeric()) {
            return Err(InvalidClass);
        }

        let mut number = 0;
        for byte in name.bytes() {
            let index = DIGITS.iter().position(|digit| *digit == byte).ok_or(InvalidClass)?;
            number = number * BASE + index as u64 + 1;
        }
        Ok(Self(number))
    }
}

impl fmt::Display for StorageClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::NONE {
            return f.write_str("none");
        }

        let mut name = String::new();
        let mut rest = self.0;
        while rest > 0 {
            let index = (rest % BASE).checked_sub(1);
            name.insert(0, index.map_or('?', |index| DIGITS[index as usize].into()));
            rest /= BASE;
        }
        f.write_str(&name)
    }
}

impl ClassPolicy {
    /// The class for new data.
    #[must_use]
    pub const fn hot(self) -> StorageClass {
        StorageClass(self.class)
    }

    #[must_use]
    pub const fn cold(self) -> StorageClass {
        StorageClass(self.cold_class)
    }
}

impl Attr {
    /// How often a client reports that it reads the file, in seconds. None: no delay depends on reads.
    #[must_use]
    pub fn read_interval_s(&self) -> Option<u32> {
        let policy = self.classes?;
        let mut delays = [policy.cold_after_s, 0, 0];
        if policy.counts_reads {
            delays[1] = self.erasure.map_or(0, |code| code.after_s);
            delays[2] = self.tier.map_or(0, |tier| tier.after_s);
        }

        let shortest = delays.into_iter().filter(|delay| *delay > 0).min()?;
        Some((shortest / READ_PRECISION).clamp(1, DAY_S))
    }

    /// The latest time at which the file may have been read without a report, in seconds since 1970.
    #[must_use]
    pub fn read_until_s(&self) -> i64 {
        i64::from(self.read_s) + i64::from(self.read_interval_s().unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::ErasurePolicy;

    proptest::proptest! {
        #[test]
        fn a_name_round_trips(name in "[0-9][-_a-z0-9]{0,11}") {
            assert_eq!(name.parse::<StorageClass>().unwrap().to_string(), name);
        }
    }

    #[test]
    fn names_have_fixed_numbers_in_any_case() {
        assert_eq!(" SSD\n".parse(), Ok(StorageClass(48_376)));
        assert_eq!("zzzzzzzzzzzz".parse::<StorageClass>().unwrap().to_string(), "zzzzzzzzzzzz");
        assert_eq!("default".parse(), Ok(StorageClass::NONE));
        for text in ["", "-a", "a b", "äö", "thirteenchars"] {
            assert_eq!(text.parse::<StorageClass>(), Err(InvalidClass), "{text}");
        }
    }

    #[test]
    fn reads_are_reported_for_the_shortest_delay_that_counts_them() {
        let interval = |cold_after_s, counts_reads| {
            let classes = Some(ClassPolicy { cold_after_s, counts_reads, ..ClassPolicy::default() });
            let erasure = Some(ErasurePolicy { data: 2, parity: 1, after_s: 80 });
            Attr { classes, erasure, ..Attr::default() }.read_interval_s()
        };
        assert_eq!([interval(0, false), interval(0, true)], [None, Some(10)]);
        assert_eq!([interval(800, false), interval(3, true)], [Some(100), Some(1)]);
    }
}
