//! Protocol version ranges and feature levels: how programs of different releases work together.
//!
//! A *protocol version* is negotiated for each connection. The *feature level* belongs to the cluster: it is
//! stored in the Raft state, only rises, and decides which commands, rows and formats the masters may write.

use crate::v1::ErrorCode;
use crate::{FsError, FsResult, PROTOCOL_VERSION};
use std::fmt;

/// The release of this program.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// The release that a peer reports, cut to a length that may be kept for each.
#[must_use]
pub fn reported_release(text: &str) -> String {
    text.chars().take(32).collect()
}

/// A set of commands, rows and formats that every master and chunk daemon of a cluster must support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FeatureLevel(u32);

impl FeatureLevel {
    /// Log batches up to version 8. Programs that report no level support this one only.
    pub const V1: Self = Self(1);
    /// Log batches of version 9.
    pub const V2: Self = Self(2);
    /// Log batches of version 10: identities and encryption at rest.
    pub const V3: Self = Self(3);
    /// Log batches of version 11: snapshots, versions, trash, quotas and usage counters.
    pub const V4: Self = Self(4);
    /// Log batches of version 12: the audit log and intrusion alerts.
    pub const V5: Self = Self(5);
    /// Log batches of version 13: erasure coding and cloud tiers.
    pub const V6: Self = Self(6);
    /// Log batches of versions 14 to 17: dormant sessions.
    pub const V7: Self = Self(7);
    /// Log batches of version 18: a moved directory takes the settings of its new place.
    pub const V8: Self = Self(8);
    /// The lowest level at which a cluster serves. Its leader migrates a cluster below it.
    pub const MINIMUM: Self = Self::V7;
    /// The newest level that this program supports. It opens the data of all earlier ones.
    pub const NEWEST: Self = Self::V8;

    /// The level in a message or row, where an absent field (0) means level 1. It may be newer than
    /// [`Self::NEWEST`].
    #[must_use]
    pub const fn of(number: u32) -> Self {
        if number == 0 { Self::V1 } else { Self(number) }
    }

    /// The level as a number.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0
    }

    /// The level with exactly this number, if this program supports it.
    #[must_use]
    pub const fn supported(number: u32) -> Option<Self> {
        if number >= Self::V1.0 && number <= Self::NEWEST.0 { Some(Self(number)) } else { None }
    }

    /// Checks that a client of this release can work with a cluster at this level.
    ///
    /// # Errors
    /// `ErrorVersion`, with a line that names the remedy.
    pub fn check_cluster(self) -> FsResult<()> {
        if self >= Self::MINIMUM {
            return Ok(());
        }

        let needed = Self::MINIMUM;
        let text = format!(
            "the cluster is at feature level {self}, and this client needs level {needed}: \
             unmount mounts of 0.2.0 and earlier, and upgrade the masters first"
        );
        Err(FsError::new(ErrorCode::ErrorVersion, text))
    }

    /// Checks that a cluster at this level can serve a client that supports the level `supported`.
    ///
    /// # Errors
    /// `ErrorVersion`, with a line that names the remedy.
    pub fn check_client(self, supported: Self) -> FsResult<()> {
        let needed = self.max(Self::MINIMUM);
        if supported >= needed {
            return Ok(());
        }

        let text = format!(
            "this client supports feature level {supported}, and the cluster needs level {needed}: upgrade it"
        );
        Err(FsError::new(ErrorCode::ErrorVersion, text))
    }
}

impl Default for FeatureLevel {
    fn default() -> Self {
        Self::V1
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The protocol versions that a program speaks, both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    pub min: u32,
    pub max: u32,
}

impl Versions {
    /// The versions of the session, control and chunk protocols that this program speaks.
    pub const SUPPORTED: Self = Self { min: PROTOCOL_VERSION, max: 1 };

    /// The range in a handshake. A peer that sends no `max_version` speaks `version` only.
    #[must_use]
    pub fn offered(version: u32, max_version: u32) -> Self {
        Self { min: version, max: max_version.max(version) }
    }

    /// Whether the range includes a version.
    #[must_use]
    pub const fn contains(self, version: u32) -> bool {
        self.min <= version && version <= self.max
    }

    /// The newest version that both ranges include.
    #[must_use]
    pub fn negotiate(self, peer: Self) -> Option<u32> {
        Some(self.max.min(peer.max)).filter(|newest| *newest >= self.min.max(peer.min))
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.min == self.max { self.min.fmt(f) } else { write!(f, "{} to {}", self.min, self.max) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_common_version_is_chosen() {
        let ours = Versions { min: 2, max: 4 };
        for (version, max_version, chosen) in
            [(1, 0, None), (1, 2, Some(2)), (3, 0, Some(3)), (1, 9, Some(4)), (5, 9, None), (5, 3, None)]
        {
            assert_eq!(ours.negotiate(Versions::offered(version, max_version)), chosen);
        }
        assert_eq!(format!("{ours}, {}", Versions::offered(7, 0)), "2 to 4, 7");
    }

    #[test]
    fn a_client_and_its_cluster_both_need_the_minimum_level() {
        let levels = [6, 7, 8].map(FeatureLevel::of);
        assert_eq!(levels.map(|cluster| cluster.check_cluster().is_ok()), [false, true, true]);

        let admitted = |cluster: FeatureLevel| levels.map(|client| cluster.check_client(client).is_ok());
        assert_eq!(levels.map(admitted), [[false, true, true], [false, true, true], [false, false, true]]);
    }

    #[test]
    fn an_absent_level_is_the_first_and_a_later_one_is_not_supported() {
        assert_eq!(FeatureLevel::of(0), FeatureLevel::V1);
        let newest = FeatureLevel::NEWEST.get();
        let found = [0, newest, newest + 1].map(FeatureLevel::supported);
        assert_eq!(found, [None, Some(FeatureLevel::NEWEST), None]);
    }
}
