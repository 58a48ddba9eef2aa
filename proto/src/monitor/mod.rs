//! What the servers and the `dfs` command share for monitoring: operation names, activity sums and the audit
//! log's hash chain.

pub mod alerts;
pub mod chain;
mod disks;
pub mod health;
mod names;
mod overview;
pub mod status;
pub mod trends;
mod waits;

use crate::v1::{Activity, ClusterRow, alert};

/// The most files in one activity report of a client. The others are reported as inode 0.
pub const REPORTED_FILES_MAX: usize = 4096;
/// The longest interval of `dfs top`.
pub const TOP_INTERVAL_MAX_MS: u64 = 10_000;
/// In an audit record: an unknown part of a path, such as the name of a file that has none.
pub const UNKNOWN_NAME: &[u8] = b"?";
/// From level 7, the detail of a `create` whose file is really called [`UNKNOWN_NAME`].
pub const NAMED_DETAIL: &str = "named";
/// The detail of a `rename` that has exchanged two names.
pub const EXCHANGE_DETAIL: &str = "exchange";
/// From level 8, the `op` of the record that stands for the changes made while the log was off.
pub const UNRECORDED_OP: &str = "unrecorded";
/// The `op` of the record that precedes an admin command. It says nothing about the outcome.
pub const REQUEST_OP: &str = "request";
/// The `op` of the record with the outcome of an admin command.
pub const ADMIN_OP: &str = "admin";

impl Activity {
    /// Adds another sum. Clients report these numbers, so it saturates.
    pub const fn add(&mut self, other: Self) {
        self.operations = self.operations.saturating_add(other.operations);
        self.micros = self.micros.saturating_add(other.micros);
        self.read_bytes = self.read_bytes.saturating_add(other.read_bytes);
        self.written_bytes = self.written_bytes.saturating_add(other.written_bytes);
    }

    /// One operation that moved no data.
    #[must_use]
    pub fn of_one(took: std::time::Duration) -> Self {
        Self { operations: 1, micros: u64::try_from(took.as_micros()).unwrap_or(u64::MAX), ..Self::default() }
    }

    /// The rank in `dfs top`: 64 KiB of data count as one more operation.
    #[must_use]
    pub const fn weight(&self) -> u64 {
        self.operations.saturating_add(self.read_bytes.saturating_add(self.written_bytes) >> 16)
    }
}

impl alert::Rule {
    /// Every rule.
    pub const ALL: [Self; 4] =
        [Self::FailedAuthentication, Self::RevokedCredential, Self::Denials, Self::MassChange];

    /// The name in logs, metrics and `dfs alerts`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::FailedAuthentication => "failed_authentication",
            Self::RevokedCredential => "revoked_credential",
            Self::Denials => "denials",
            Self::MassChange => "mass_change",
        }
    }
}

impl ClusterRow {
    /// Whether a mass-change alert is open, which keeps some history beyond its retention.
    #[must_use]
    pub fn pauses_expiry(&self) -> bool {
        self.audit.as_ref().is_some_and(|audit| audit.pauses_expiry)
    }
}
