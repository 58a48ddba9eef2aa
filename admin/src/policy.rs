//! How long each kind of caller waits, and which failures it retries. No I/O.

use crate::error::Error;
use dfs_proto::v1::ErrorCode;
use std::time::Duration;
use tonic::Code;

pub const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The longest that one master may take to return the status.
const STATUS_TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// How long a command looks for a leader that accepts its request.
const COMMAND_LEADER_TIMEOUT: Duration = Duration::from_secs(20);
const MAINTENANCE_ATTEMPTS: u32 = 5;
const MAINTENANCE_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The timeouts and retries of a client.
#[derive(Clone, Copy, Debug)]
pub enum Policy {
    /// The `dfs` command. It waits through an election. It does not repeat a request that got no answer,
    /// because some, such as a key rotation, would take effect twice.
    Command {
        /// Shortens the wait for a leader, and for the status of one master.
        operation_timeout: Option<Duration>,
    },
    /// A long-running program with a credential. It keeps its connection. It also repeats a request that got
    /// no answer, so it must send only those that are safe to repeat.
    Service {
        /// How long it retries.
        leader_timeout: Duration,
    },
    /// A subcommand of `dfs-master`. It waits through an election, but fails at once if no master runs.
    /// It does not repeat a request that got no answer.
    Maintenance,
}

impl Policy {
    /// How long the leader may take to answer. It may have to commit an entry or hand over first.
    pub const fn response_timeout(self) -> Duration {
        Duration::from_secs(match self {
            Self::Command { .. } => 20,
            Self::Service { .. } => 8,
            Self::Maintenance => 10,
        })
    }

    fn leader_timeout(self) -> Duration {
        match self {
            Self::Command { operation_timeout: Some(limit) } => limit.min(COMMAND_LEADER_TIMEOUT),
            Self::Command { operation_timeout: None } | Self::Maintenance => COMMAND_LEADER_TIMEOUT,
            Self::Service { leader_timeout } => leader_timeout,
        }
    }

    pub(crate) fn status_timeout(self) -> Duration {
        match self {
            Self::Command { operation_timeout: Some(limit) } => limit.min(STATUS_TIMEOUT_MAX),
            _ => STATUS_TIMEOUT_MAX,
        }
    }
}

/// The retry state of one call.
pub struct Retries {
    policy: Policy,
    failures: u32,
    refused_signatures: u32,
    /// The challenge that the latest attempt was signed for.
    pub challenge: u64,
    rejected_challenge: Option<u64>,
}

impl Retries {
    pub const fn new(policy: Policy) -> Self {
        Self { policy, failures: 0, refused_signatures: 0, challenge: 0, rejected_challenge: None }
    }

    /// Whether the failure may pass with a new connection and a new signature.
    pub fn is_transient(&self, error: &Error) -> bool {
        match (self.policy, error.code()) {
            // Either the key is wrong, or the signature was for a former leader. A retry shows which.
            (Policy::Command { .. }, Some(Code::Unauthenticated)) => {
                self.rejected_challenge != Some(self.challenge)
            }
            // Aborted: another client sent the same request in the same millisecond.
            (Policy::Command { .. }, Some(code)) => matches!(code, Code::Unavailable | Code::Aborted),
            (Policy::Command { .. }, None) => {
                matches!(error, Error::NoLeader(search) if !search.is_refused())
            }
            // An old connection may have presented a certificate that has been renewed since.
            (Policy::Service { .. }, Some(Code::Unauthenticated)) => self.failures == 0,
            (Policy::Service { .. }, _) => error.fs_code() == ErrorCode::ErrorUnavailable,
            (Policy::Maintenance, Some(code)) => {
                matches!(code, Code::Unauthenticated | Code::Aborted | Code::Unavailable)
            }
            (Policy::Maintenance, None) => matches!(error, Error::NoLeader(search) if search.is_electing),
        }
    }

    /// Records a transient failure, and returns the pause before the next attempt. None: give up.
    pub fn record_failure(&mut self, error: &Error, elapsed: Duration) -> Option<Duration> {
        debug_assert!(self.is_transient(error));
        self.failures += 1;

        match self.policy {
            Policy::Command { .. } if error.code() == Some(Code::Unauthenticated) => {
                self.rejected_challenge = Some(self.challenge);
                Some(Duration::ZERO)
            }
            Policy::Maintenance if matches!(error.code(), Some(Code::Unauthenticated | Code::Aborted)) => {
                self.refused_signatures += 1;
                (self.refused_signatures < MAINTENANCE_ATTEMPTS).then_some(MAINTENANCE_RETRY_INTERVAL)
            }
            policy => (elapsed < policy.leader_timeout()).then_some(RETRY_INTERVAL),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{NoLeader, ProbeError};
    use tonic::Status;

    const COMMAND: Policy = Policy::Command { operation_timeout: None };
    const SERVICE: Policy = Policy::Service { leader_timeout: Duration::from_secs(10) };

    fn rpc(code: Code) -> Error {
        Error::Rpc { leader: String::new(), source: Status::new(code, "") }
    }

    /// How many attempts a command, a service and `dfs-master` make if each fails after a second.
    fn attempts(error: &Error) -> [u64; 3] {
        [COMMAND, SERVICE, Policy::Maintenance].map(|policy| {
            let mut retries = Retries::new(policy);
            let is_last = |attempt: &u64| {
                !retries.is_transient(error)
                    || retries.record_failure(error, Duration::from_secs(*attempt)).is_none()
            };
            (1..100).find(is_last).expect("retries are bounded")
        })
    }

    #[test]
    fn only_a_service_repeats_a_request_whose_outcome_is_unknown() {
        let silence = Error::NoAnswer { leader: String::new(), limit: Duration::ZERO };
        for error in [silence, Error::TimedOut, rpc(Code::Unknown), rpc(Code::Cancelled)] {
            assert_eq!(attempts(&error), [1, 10, 1], "{error:?}");
        }
    }

    #[test]
    fn all_callers_wait_through_an_election() {
        assert_eq!(attempts(&rpc(Code::Unavailable)), [20, 10, 20]);
        assert_eq!(attempts(&NoLeader { is_electing: true, ..NoLeader::default() }.into()), [20, 10, 20]);
    }

    #[test]
    fn maintenance_fails_at_once_if_no_master_runs() {
        assert_eq!(attempts(&NoLeader::default().into()), [20, 10, 1]);
    }

    #[test]
    fn a_refusal_is_final() {
        for code in [Code::PermissionDenied, Code::InvalidArgument, Code::NotFound, Code::Unimplemented] {
            assert_eq!(attempts(&rpc(code)), [1, 1, 1], "{code}");
        }

        let mut search = NoLeader::default();
        search
            .record_failure(ProbeError::Rpc { address: String::new(), source: Status::unauthenticated("") });
        assert!(!Retries::new(COMMAND).is_transient(&search.into()));
    }

    #[test]
    fn a_refused_signature_is_made_again() {
        assert_eq!(attempts(&rpc(Code::Unauthenticated)), [2, 2, 5]);
        assert_eq!(attempts(&rpc(Code::Aborted)), [20, 10, 5]);
    }

    #[test]
    fn a_command_signs_again_for_each_new_leader() {
        let error = rpc(Code::Unauthenticated);
        let mut retries = Retries::new(COMMAND);
        for challenge in 1..4 {
            retries.challenge = challenge;
            assert!(retries.is_transient(&error));
            assert_eq!(retries.record_failure(&error, Duration::MAX), Some(Duration::ZERO));
            assert!(!retries.is_transient(&error));
        }
    }
}
