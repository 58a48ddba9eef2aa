//! The causes for which a client waits for the leader, as metrics and `dfs top` name them.

use crate::v1::WaitCause;

impl WaitCause {
    /// Every cause, in the order of their numbers.
    pub const ALL: [Self; 15] = [
        Self::Unspecified,
        Self::NotCached,
        Self::Lease,
        Self::Open,
        Self::Lock,
        Self::Sync,
        Self::Permission,
        Self::Operation,
        Self::Data,
        Self::Order,
        Self::Quota,
        Self::Policy,
        Self::Backlog,
        Self::Health,
        Self::Mount,
    ];

    /// The label in metrics and JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.texts().0
    }

    /// What a user sees beside the name.
    #[must_use]
    pub const fn meaning(self) -> &'static str {
        self.texts().1
    }

    const fn texts(self) -> (&'static str, &'static str) {
        match self {
            Self::Unspecified => ("other", "a cause that this release does not know"),
            Self::NotCached => ("not_cached", "names or attributes were not cached"),
            Self::Lease => ("lease", "the client lacked the lease"),
            Self::Open => ("open", "the leader had to open the file"),
            Self::Lock => ("lock", "a file lock"),
            Self::Sync => ("sync", "a sync, or a close that stores data"),
            Self::Permission => ("permission", "the permission was not certain"),
            Self::Operation => ("operation", "this kind of change always waits"),
            Self::Data => ("data", "written data had to be stored first"),
            Self::Order => ("order", "an earlier request had to be answered"),
            Self::Quota => ("quota", "a quota had to be checked"),
            Self::Policy => ("policy", "versions or replicas may change"),
            Self::Backlog => ("backlog", "too many changes were unanswered"),
            Self::Health => ("health", "no recent response, a failure or low space"),
            Self::Mount => ("mount", "dirsync, or no usable journal"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_has_every_cause_at_its_number() {
        let known = (0..).map_while(|number| WaitCause::try_from(number).ok());
        assert_eq!(known.collect::<Vec<_>>(), WaitCause::ALL);
    }
}
