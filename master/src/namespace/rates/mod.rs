//! A session's side of the rate limits.

use super::confinement::AccessRule;
use super::link::SessionLink;
use super::reply::{self, Answered};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{SessionLimit, TakeRate, request};
use std::time::Duration;

/// Leaves the limits that concern a session. One that always acts as the same user has that user's for all calls.
pub fn keep_own(rule: &AccessRule, limits: &mut Vec<SessionLimit>) {
    let user = rule.user().map(|user| user.uid);
    limits.retain(|limit| match limit.uid {
        Some(uid) => user.is_none_or(|user| user == uid),
        None => limit.identity == rule.identity,
    });

    if user.is_some() {
        limits.iter_mut().for_each(|limit| limit.uid = None);
    }
}

pub fn take(link: &SessionLink, seq: u64, take: TakeRate) -> Answered {
    let take = TakeRate { uid: link.rule.user().map(|user| user.uid).or(take.uid), ..take };
    let wait =
        link.namespace.leader.rates.take(link.rule.identity, link.session, &take, link.namespace.now());
    reply::reply(seq, reply::answer(Body::WaitUs(u64::try_from(wait.as_micros()).unwrap_or(u64::MAX))))
}

/// Counts a request. Returns the delay of its response, if the identity's clients do not obey its limit.
pub fn count(link: &SessionLink, op: &request::Op) -> Option<Duration> {
    if !op.is_limited() {
        return None;
    }

    let delay = link.namespace.leader.rates.count_operation(link.rule.identity, || link.namespace.now());
    (!delay.is_zero()).then_some(delay)
}
