//! The rule that data survives the loss of one host in any form, if its replicas would.
//!
//! So no host may have more fragments of a chunk than the code has parity. The rule does not apply to a
//! cluster on one host, to data with one replica, or to data with a copy in a tier.

use super::manager::ChunkManager;
use super::nodes::Nodes;
use super::stripe::{Member, Stripe};
use crate::leader::store_failed;
use crate::state;
use dfs_proto::v1::{ErrorCode, Form, SetAttr};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::collections::BTreeMap;

/// Why a chunk cannot be spread widely enough. Any user may see it, so it names no host.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the data would not survive the loss of one host: it needs {needed} chunk daemons with at most \
     {per_host} on each host, and only {usable} such are available"
)]
pub struct TooFewHosts {
    needed: usize,
    per_host: usize,
    usable: usize,
}

/// Whether the rule applies to data with this form and replication factor.
pub fn applies(nodes: &Nodes, form: Form, replicas: u32) -> bool {
    form.tier == 0 && replicas > 1 && nodes.has_several_hosts()
}

fn tally<'h>(hosts: impl Iterator<Item = &'h str>) -> BTreeMap<&'h str, usize> {
    let mut counts = BTreeMap::new();
    hosts.for_each(|host| *counts.entry(host).or_default() += 1);
    counts
}

/// Checks that `needed` fragments or replicas obey the rule if they are spread evenly. `hosts`: that of each
/// available daemon.
pub fn check_spread<'h>(
    form: Form,
    needed: usize,
    hosts: impl Iterator<Item = &'h str>,
) -> Result<(), TooFewHosts> {
    let per_host = needed.saturating_sub(form.data.max(1) as usize);
    let usable = tally(hosts).into_values().map(|daemons| daemons.min(per_host)).sum();
    if usable >= needed { Ok(()) } else { Err(TooFewHosts { needed, per_host, usable }) }
}

/// Refuses an erasure policy that the registered daemons cannot satisfy under the rule.
pub fn check_policy(manager: &ChunkManager, set: &SetAttr) -> FsResult<()> {
    let Some(code) = set.erasure.filter(|code| code.form().is_coded()) else { return Ok(()) };
    let attr = state::attr(&*manager.kv(), InodeNo(set.ino))
        .map_err(|error| store_failed("reading an inode", &error))?;
    let hosts = manager.nodes.hosts();
    // The state machine refuses what else is wrong.
    let is_possible = code.form().is_valid() && hosts.len() >= code.form().width();
    let Some(attr) = attr.filter(|_| is_possible) else { return Ok(()) };

    let replicas = match set.replicas.unwrap_or(attr.replicas) {
        0 => manager.leader.replicas,
        own => own,
    };
    let earlier_tier = set.tier.or(attr.tier).filter(|policy| policy.after_s <= code.after_s);
    let form = Form { tier: earlier_tier.map_or(0, |policy| policy.tier), ..code.form() };
    if !applies(&manager.nodes, form, replicas) {
        return Ok(());
    }

    check_spread(form, form.width(), hosts.iter().map(String::as_str)).map_err(|cause| {
        let text = format!("with {code} {cause}; add daemons on other hosts, or choose another code");
        FsError::new(ErrorCode::ErrorInvalid, text)
    })
}

/// A host that alone has more of a stripe's fragments than the code has parity.
pub fn critical_host(stripe: &Stripe) -> Option<&str> {
    let form = stripe.chunk.form.filter(|form| form.is_coded())?;
    let fragments = tally(stripe.members.iter().filter_map(only_host));
    fragments.into_iter().find(|(_, count)| *count > form.parity as usize).map(|(host, _)| host)
}

fn only_host(fragment: &Member) -> Option<&str> {
    let host = fragment.holders.first()?.domain.host.as_str();
    fragment.holders.iter().all(|holder| holder.domain.host == host).then_some(host)
}

/// The hosts to which a fragment must not move, because its stripe would begin to depend on them. A lost
/// fragment may be rebuilt anywhere: that is safer than to leave it lost.
pub fn closed_hosts<'s>(nodes: &Nodes, stripe: &'s Stripe, moved: &Member) -> Vec<&'s str> {
    let form = stripe.chunk.form();
    let is_protected = form.is_coded()
        && moved.is_intact()
        && applies(nodes, form, stripe.chunk.wanted_replicas)
        && critical_host(stripe).is_none();
    if !is_protected {
        return Vec::new();
    }

    let others = stripe.members.iter().filter(|other| other.state.chunk != moved.state.chunk);
    let mut fragments = tally(others.flat_map(|other| &other.holders).map(|holder| &*holder.domain.host));
    fragments.retain(|_, count| *count >= form.parity as usize);
    fragments.into_keys().collect()
}

/// The number of chunks that break the rule, by the host that they depend on.
#[derive(Clone, Debug, Default)]
pub struct Dependence(BTreeMap<String, u64>);

impl Dependence {
    pub fn note(&mut self, nodes: &Nodes, stripe: &Stripe) {
        let chunk = &stripe.chunk;
        if let Some(host) = critical_host(stripe)
            && chunk.live > 0
            && applies(nodes, chunk.form(), chunk.wanted_replicas)
        {
            *self.0.entry(host.to_owned()).or_default() += 1;
        }
    }

    pub fn chunks(&self) -> u64 {
        self.0.values().sum()
    }

    pub fn warnings(&self) -> Vec<String> {
        let warning = |(host, count)| {
            format!(
                "{count} erasure-coded chunks depend on host {host}, whose loss would make them unreadable: \
                 add or start chunk daemons on other hosts, or choose another code"
            )
        };
        self.0.iter().map(warning).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_counts_for_no_more_daemons_than_may_be_lost() {
        let code = Form { data: 4, parity: 2, ..Form::default() };
        let check = |form, needed, hosts: &str| check_spread(form, needed, hosts.split(' '));

        assert_eq!(check(code, 6, "a a b b c c"), Ok(()));
        assert_eq!(check(code, 6, "a a a a b c d e"), Ok(()));
        assert_eq!(check(code, 6, "a a a a b c"), Err(TooFewHosts { needed: 6, per_host: 2, usable: 4 }));
        assert_eq!(check(Form::default(), 3, "a a b"), Ok(()));
        assert!(check(Form::default(), 3, "a a a").is_err());
    }
}
