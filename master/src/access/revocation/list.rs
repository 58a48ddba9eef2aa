//! The revocation list, without I/O: what it takes from rows, what it changes in them, and its signature.
//!
//! A merge takes access away, or keeps the later of two keys or rules. Their order does not matter, so an
//! outdated list does no harm.

use crate::access::identity_rules::with_rule_of;
use crate::access::link_rules::LINKS_MAX;
use crate::leader::keyring::Generation;
use bytes::Bytes;
use dfs_proto::FeatureLevel;
use dfs_proto::token::ClusterKey;
use dfs_proto::v1::{IdentityKeysRow, IdentityRow, LinkId, RevocationList, Role, ShareLinkRow};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};

const MAGIC: &[u8] = b"dfsREVO1";
const MAC_BYTES: usize = 16;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct List {
    pub identities: BTreeMap<u64, IdentityRow>,
    pub keys: BTreeMap<u64, IdentityKeysRow>,
    /// The newest that the cluster has had.
    pub keyring: Generation,
    /// By identity: the expiry time and number of each withdrawn link.
    links: BTreeMap<u64, BTreeSet<(u64, u64)>>,
}

/// Whether certificates of this role can be valid without a row.
fn may_register_itself(row: &IdentityRow) -> bool {
    matches!(row.role(), Role::Admin | Role::Chunkd)
}

fn merge_identity(row: &mut IdentityRow, known: &IdentityRow, level: FeatureLevel) {
    if row.revoked_ms == 0 {
        row.revoked_ms = known.revoked_ms;
    }
    if known.changed_ms > row.changed_ms {
        *row = with_rule_of(std::mem::take(row), known);
        if level < FeatureLevel::V8 {
            row.changed_ms = 0;
            row.root_changed_ms = 0;
            row.former_roots.clear();
        }
    }
    if level >= FeatureLevel::V8 {
        if known.renewed_ms > row.renewed_ms {
            row.renewed_ms = known.renewed_ms;
            row.grace_served_ms = 0;
        }
        row.superseding_ms = row.superseding_ms.max(known.superseding_ms);
        row.has_copies |= known.has_copies;
    }
}

fn merge_keys(row: &mut IdentityKeysRow, known: &IdentityKeysRow, level: FeatureLevel) {
    if known.replaced_ms > row.replaced_ms {
        row.salt = known.salt;
        row.replaced_ms = known.replaced_ms;
        row.replacements += 1;
    }
    if let Some(sign_outs) = &known.sign_outs
        && level >= FeatureLevel::V8
    {
        row.sign_outs.get_or_insert_default().merge(sign_outs, 0);
    }
}

/// The row to write, if the state's lacks something that is `known`.
pub fn corrected_identity(
    row: Option<&IdentityRow>,
    known: &IdentityRow,
    level: FeatureLevel,
) -> Option<IdentityRow> {
    let mut corrected = match row {
        Some(row) => row.clone(),
        None if known.revoked_ms != 0 && may_register_itself(known) => {
            IdentityRow { renewed_ms: 0, superseding_ms: 0, has_copies: false, ..known.clone() }
        }
        None => return None,
    };
    merge_identity(&mut corrected, known, level);
    (Some(&corrected) != row).then_some(corrected)
}

/// The same for an identity's keys.
pub fn corrected_keys(
    row: &IdentityKeysRow,
    known: &IdentityKeysRow,
    level: FeatureLevel,
) -> Option<IdentityKeysRow> {
    let mut corrected = row.clone();
    merge_keys(&mut corrected, known, level);
    (corrected != *row).then_some(corrected)
}

/// It has the seed, which a former holder of the cluster key lacks once the authority is replaced.
fn purpose(history: &str, seed: &[u8]) -> String {
    format!("revocation list {history} {}", hex::encode(seed))
}

impl List {
    pub fn add_identity(&mut self, row: &IdentityRow) {
        if row.revoked_ms == 0 && row.renewed_ms == 0 && row.changed_ms == 0 && !row.has_copies {
            return;
        }

        let known = self.identities.entry(row.id).or_insert_with(|| {
            let mut known = IdentityRow { id: row.id, ..IdentityRow::default() };
            if may_register_itself(row) {
                known.name.clone_from(&row.name);
                known.role = row.role;
                known.created_ms = row.created_ms;
            }
            known
        });
        merge_identity(known, row, FeatureLevel::NEWEST);
    }

    pub fn add_keys(&mut self, row: &IdentityKeysRow) {
        if row.replaced_ms == 0 && row.sign_outs.is_none() {
            return;
        }

        let known = self.keys.entry(row.identity).or_default();
        merge_keys(known, row, FeatureLevel::NEWEST);
        known.identity = row.identity;
        known.replacements = 0;
    }

    /// Of one identity's links, those that expire first give way.
    pub fn add_withdrawn(&mut self, link: &ShareLinkRow) {
        let id = link.id.unwrap_or_default();
        let links = self.links.entry(id.identity).or_default();
        links.insert((link.expires_ms, id.number));
        if links.len() > LINKS_MAX {
            links.pop_first();
        }
    }

    pub fn add_all(&mut self, other: &RevocationList) {
        other.identities.iter().for_each(|row| self.add_identity(row));
        other.keys.iter().for_each(|row| self.add_keys(row));
        other.withdrawn_links.iter().for_each(|link| self.add_withdrawn(link));

        let keyring = Generation {
            data_key: other.data_key,
            version: other.keyring_version,
            wrapping_key: other.wrapping_key,
        };
        self.keyring = self.keyring.max(keyring);
    }

    pub fn forget_expired_links(&mut self, now_ms: u64) {
        self.links.retain(|_, links| {
            links.retain(|(expires_ms, _)| *expires_ms > now_ms);
            !links.is_empty()
        });
    }

    pub fn withdrawn_links(&self) -> impl Iterator<Item = ShareLinkRow> {
        self.links.iter().flat_map(|(&identity, links)| {
            links.iter().map(move |&(expires_ms, number)| ShareLinkRow {
                id: Some(LinkId { identity, number }),
                expires_ms,
                ..ShareLinkRow::default()
            })
        })
    }

    /// An empty list is signed too: it tells a restore that nothing was revoked.
    pub fn sign(&self, key: &ClusterKey, history: &str, seed: &[u8]) -> Bytes {
        let list = RevocationList {
            identities: self.identities.values().cloned().collect(),
            keys: self.keys.values().cloned().collect(),
            withdrawn_links: self.withdrawn_links().collect(),
            data_key: self.keyring.data_key,
            keyring_version: self.keyring.version,
            wrapping_key: self.keyring.wrapping_key,
        };
        let body = list.encode_to_vec();
        let mac: [u8; MAC_BYTES] = key.mac(&purpose(history, seed), &body);
        [MAGIC, &mac, &body].concat().into()
    }
}

/// None: it is damaged, or no master of this cluster history has made it under one of these authorities.
pub fn verify(signed: &[u8], key: &ClusterKey, history: &str, seeds: &[Bytes]) -> Option<RevocationList> {
    let (mac, body) = signed.strip_prefix(MAGIC)?.split_at_checked(MAC_BYTES)?;
    seeds.iter().find(|seed| key.verify(&purpose(history, seed), body, mac))?;
    RevocationList::decode(body).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn revoked(role: Role) -> IdentityRow {
        let name = "ann".to_owned();
        IdentityRow { id: 1, name, role: role.into(), path: "/a".into(), revoked_ms: 5, ..Default::default() }
    }

    fn listed(row: &IdentityRow) -> List {
        let mut list = List::default();
        list.add_identity(row);
        list
    }

    #[test]
    fn only_this_clusters_masters_can_make_a_list() {
        let key = ClusterKey::new(&[1; 32]).unwrap();
        let keyring = Generation { data_key: 2, version: 3, wrapping_key: 4 };
        let list = List { keyring, ..listed(&revoked(Role::User)) };
        let signed = list.sign(&key, "history", b"seed");
        let seeds = [Bytes::new(), "seed".into()];

        let mut read = List::default();
        read.add_all(&verify(&signed, &key, "history", &seeds).unwrap());
        assert_eq!(read, list);

        assert_eq!(verify(&signed, &key, "another", &seeds), None);
        assert_eq!(verify(&signed, &key, "history", &seeds[..1]), None);
        assert_eq!(verify(&signed, &ClusterKey::new(&[2; 32]).unwrap(), "history", &seeds), None);
        assert_eq!(verify(&signed[..signed.len() - 1], &key, "history", &seeds), None);
    }

    #[test]
    fn an_identity_without_a_row_gets_one_only_if_it_could_register_itself() {
        let corrected = |row: Option<&IdentityRow>, role| {
            corrected_identity(row, &listed(&revoked(role)).identities[&1], FeatureLevel::V7)
        };
        let active = IdentityRow { revoked_ms: 0, ..revoked(Role::User) };

        assert_eq!(corrected(Some(&active), Role::User), Some(revoked(Role::User)));
        assert_eq!(corrected(Some(&revoked(Role::User)), Role::User), None);
        assert_eq!(corrected(None, Role::User), None);
        assert_eq!(corrected(None, Role::Admin).unwrap().revoked_ms, 5);
    }

    #[test]
    fn a_state_of_level_7_gets_no_field_of_level_8() {
        let known =
            IdentityRow { renewed_ms: 9, superseding_ms: 8, has_copies: true, ..IdentityRow::default() };
        let corrected = |level| corrected_identity(Some(&IdentityRow::default()), &known, level);
        assert_eq!(corrected(FeatureLevel::V7), None);
        assert_eq!(corrected(FeatureLevel::V8), Some(known));
    }

    #[test]
    fn a_newer_renewal_gets_its_whole_grace_period() {
        let row = IdentityRow { renewed_ms: 5, grace_served_ms: 3, ..IdentityRow::default() };
        let renewed = |renewed_ms| IdentityRow { renewed_ms, ..IdentityRow::default() };
        assert_eq!(corrected_identity(Some(&row), &renewed(9), FeatureLevel::V8), Some(renewed(9)));
        assert_eq!(corrected_identity(Some(&row), &renewed(5), FeatureLevel::V8), None);
    }

    #[test]
    fn the_later_of_two_rules_wins() {
        let rule = |root, changed_ms| IdentityRow {
            root,
            changed_ms,
            root_changed_ms: changed_ms,
            ..IdentityRow::default()
        };
        let known = &listed(&rule(7, 20)).identities[&0];

        assert_eq!(corrected_identity(Some(&rule(5, 10)), known, FeatureLevel::V8), Some(rule(7, 20)));
        assert_eq!(corrected_identity(Some(&rule(5, 30)), known, FeatureLevel::V8), None);
        assert_eq!(corrected_identity(Some(&rule(5, 0)), known, FeatureLevel::V7), Some(rule(7, 0)));
        assert_eq!(corrected_identity(Some(&rule(7, 0)), known, FeatureLevel::V7), None);
    }

    #[test]
    fn an_outdated_list_brings_no_secret_key_back() {
        let keys = |salt, replaced_ms| IdentityKeysRow { salt, replaced_ms, ..IdentityKeysRow::default() };
        assert_eq!(corrected_keys(&keys(7, 20), &keys(8, 10), FeatureLevel::V8), None);
        assert_eq!(corrected_keys(&keys(8, 10), &keys(7, 20), FeatureLevel::V8).unwrap().salt, 7);
    }
}
