//! Sets and lists the rate limits, which the access row stores. `leader/rates/` applies them.

use super::{AccessControl, internal};
use crate::state;
use dfs_proto::access::rates::{BANDWIDTH_MIN, LIMITS_MAX};
use dfs_proto::units::format_bytes;
use dfs_proto::v1::{ChangeLimitRequest, RateLimit, Rates, Role};
use tonic::Status;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum LimitError {
    #[error("there is no identity {0:?} for clients: see `dfs access ls`")]
    UnknownIdentity(String),
    #[error("a bandwidth must be at least {} a second", format_bytes(BANDWIDTH_MIN))]
    TooLow,
    #[error("a cluster can have at most {LIMITS_MAX} limits")]
    TooMany,
}

impl AccessControl {
    pub fn limits(&self) -> Result<Vec<RateLimit>, Status> {
        Ok(state::access::row(&*self.namespace.kv()).map_err(internal)?.limits)
    }

    /// None: no rate is left, so the limit is gone.
    pub async fn change_limit(&self, request: &ChangeLimitRequest) -> Result<Option<RateLimit>, Status> {
        self.change(|row, _| {
            let identities = self.identities()?;
            let is_known = identities.iter().any(|one| {
                one.name == request.identity && !matches!(one.role(), Role::Chunkd | Role::Master)
            });
            apply(&mut row.limits, request, is_known)
                .map_err(|error| Status::failed_precondition(error.to_string()))
        })
        .await
    }
}

fn apply(
    limits: &mut Vec<RateLimit>,
    request: &ChangeLimitRequest,
    is_known_identity: bool,
) -> Result<Option<RateLimit>, LimitError> {
    let identity = if request.uid.is_some() { String::new() } else { request.identity.clone() };
    let old = limits.extract_if(.., |old| (&old.identity, old.uid) == (&identity, request.uid)).last();
    if old.is_none() && request.uid.is_none() && !is_known_identity {
        return Err(LimitError::UnknownIdentity(identity));
    }

    let old = old.and_then(|old| old.rates).unwrap_or_default();
    let rates = Rates {
        read: request.read.unwrap_or(old.read),
        write: request.write.unwrap_or(old.write),
        ops: request.ops.unwrap_or(old.ops),
    };
    if rates == Rates::default() {
        return Ok(None);
    }
    if [rates.read, rates.write].iter().any(|rate| (1..BANDWIDTH_MIN).contains(rate)) {
        return Err(LimitError::TooLow);
    }
    if limits.len() >= LIMITS_MAX {
        return Err(LimitError::TooMany);
    }

    let new = RateLimit { identity, uid: request.uid, rates: Some(rates) };
    limits.push(new.clone());
    limits.sort_by_key(|limit| (limit.uid, limit.identity.clone()));
    Ok(Some(new))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_keeps_the_other_rates_and_the_last_one_takes_the_limit_along() {
        let mut limits = Vec::new();
        let mut change = |read, ops, is_known| {
            let request = ChangeLimitRequest { identity: "a".to_owned(), read, ops, ..Default::default() };
            apply(&mut limits, &request, is_known).map(|limit| limit?.rates)
        };

        assert_eq!(change(None, Some(5), false), Err(LimitError::UnknownIdentity("a".to_owned())));
        assert_eq!(change(Some(100), None, true), Err(LimitError::TooLow));
        change(None, Some(5), true).unwrap();
        assert_eq!(change(Some(1 << 20), None, true), Ok(Some(Rates { read: 1 << 20, write: 0, ops: 5 })));
        assert_eq!(change(Some(0), Some(0), false), Ok(None));
        assert!(limits.is_empty());
    }
}
