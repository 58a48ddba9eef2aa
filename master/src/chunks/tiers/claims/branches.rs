//! Which backups a restore may take for the newest, when copies of a cluster have used one bucket.

use super::plan::ESTABLISHED_LEASE;
use super::store::Claims;
use dfs_proto::v1::{TierBackup, TierClaim};

/// Whether the state behind `later` has continued from the last known state of `earlier`.
fn continues(later: &TierClaim, earlier: &TierClaim) -> bool {
    later.owners != earlier.owners && earlier.owners.last().is_some_and(|last| later.owners.contains(last))
}

/// The claims of the clusters that may be the production cluster.
fn heads(claims: &Claims) -> Vec<&TierClaim> {
    let is_gone = |id: u64, claim: &TierClaim| {
        claims.values().flat_map(|other| &other.silences).any(|silence| {
            let has_ended = silence.is_dismissed || silence.seconds >= ESTABLISHED_LEASE.as_secs();
            silence.claim == id && silence.nonce == claim.nonce && has_ended
        })
    };
    let present: Vec<_> = claims
        .iter()
        .filter(|(id, claim)| !claim.owners.is_empty() && !is_gone(**id, claim))
        .map(|(_, claim)| claim)
        .collect();

    // A leader that still awaits its daemons is no mere copy, if it continues all established claims.
    let is_mere_copy = |claim: &TierClaim| {
        !claim.is_established && present.iter().any(|other| other.is_established && !continues(claim, other))
    };
    let candidates: Vec<_> = present.iter().copied().filter(|claim| !is_mere_copy(claim)).collect();
    let is_head = |claim: &&TierClaim| !candidates.iter().any(|other| continues(other, claim));
    candidates.iter().copied().filter(is_head).collect()
}

/// The newest of `backups` for each cluster that may be the production cluster, with its leader's address.
pub fn newest_of_each<'a>(backups: &[TierBackup], claims: &'a Claims) -> Vec<(TierBackup, &'a str)> {
    let is_unclaimed = |owner| claims.values().all(|claim| !claim.owners.contains(&owner));

    let mut newest: Vec<(TierBackup, &str)> = Vec::new();
    for head in heads(claims) {
        // The order of the owners comes first: it does not depend on a clock.
        let rank = |backup: &&TierBackup| {
            (head.owners.iter().position(|owner| *owner == backup.owner), backup.taken_ms)
        };
        let own = backups.iter().filter(|backup| head.owners.contains(&backup.owner)).max_by_key(rank);
        let unclaimed = backups.iter().filter(|backup| is_unclaimed(backup.owner));

        if let Some(backup) = unclaimed.chain(own).max_by_key(|backup| backup.taken_ms)
            && newest.iter().all(|(other, _)| other != backup)
        {
            newest.push((*backup, &head.leader));
        }
    }
    newest
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::ClaimSilence;

    fn claim(owners: &[u64], is_established: bool) -> TierClaim {
        TierClaim { owners: owners.to_vec(), is_established, ..TierClaim::default() }
    }

    /// Each owner has one backup, whose time is the owner's number.
    fn chosen(claims: [TierClaim; 2]) -> Vec<u64> {
        let owners = claims.iter().flat_map(|claim| &claim.owners);
        let backups: Vec<_> =
            owners.map(|&owner| TierBackup { owner, taken_ms: owner, ..TierBackup::default() }).collect();
        let claims = (1..).zip(claims).collect();
        newest_of_each(&backups, &claims).iter().map(|(backup, _)| backup.owner).collect()
    }

    #[test]
    fn the_newer_backup_of_a_mere_copy_is_skipped() {
        assert_eq!(chosen([claim(&[1, 2], true), claim(&[1, 3], false)]), [2]);
    }

    #[test]
    fn a_successor_wins_even_without_daemons_or_with_a_slow_clock() {
        assert_eq!(chosen([claim(&[1], true), claim(&[1, 3], false)]), [3]);
        assert_eq!(chosen([claim(&[9], true), claim(&[9, 3], true)]), [3]);
    }

    #[test]
    fn two_established_clusters_are_both_offered_until_one_is_gone() {
        assert_eq!(chosen([claim(&[1, 2], true), claim(&[1, 3], true)]), [2, 3]);

        let silences = vec![ClaimSilence { claim: 2, is_dismissed: true, ..ClaimSilence::default() }];
        let survivor = TierClaim { silences, ..claim(&[1, 2], true) };
        assert_eq!(chosen([survivor.clone(), claim(&[1, 3], true)]), [2]);
        assert_eq!(chosen([survivor, TierClaim { nonce: 1, ..claim(&[1, 3], true) }]), [2, 3], "it returned");
    }
}
