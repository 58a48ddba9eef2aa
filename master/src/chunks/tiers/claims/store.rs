//! The codec of claims, version 1, and their objects (docs/FORMATS.md).
//!
//! The bucket must show a completed write in the next read and listing.

use bytes::Bytes;
use dfs_bucket::Bucket;
use dfs_proto::FsResult;
use dfs_proto::token::ClusterKey;
use dfs_proto::v1::{ErrorCode, TierClaim};
use prost::Message;
use std::collections::BTreeMap;

const PURPOSE: &str = "tier claim";
const MAC_LEN: usize = 16;

/// The claims on one tier, by id. A corrupt claim has no owners.
pub type Claims = BTreeMap<u64, TierClaim>;

fn name(tier: u32, id: u64) -> String {
    format!("{tier}-{id:016x}")
}

fn parse(object: &str) -> Option<(u32, u64)> {
    let (tier, id) = object.split_once('-')?;
    let tier = tier.parse().ok()?;
    let id = u64::from_str_radix(id, 16).ok()?;
    (name(tier, id) == object).then_some((tier, id))
}

fn encode(key: &ClusterKey, claim: &TierClaim) -> Bytes {
    let body = claim.encode_to_vec();
    [&key.mac(PURPOSE, &body)[..], &body[..]].concat().into()
}

fn decode(key: &ClusterKey, object: &[u8]) -> Option<TierClaim> {
    let (mac, body) = object.split_at_checked(MAC_LEN)?;
    key.verify(PURPOSE, body, mac).then(|| TierClaim::decode(body).ok())?
}

/// The claims of one history in a bucket.
pub struct ClaimStore<'a> {
    bucket: Bucket,
    key: &'a ClusterKey,
    directory: String,
}

impl<'a> ClaimStore<'a> {
    pub fn new(bucket: Bucket, key: &'a ClusterKey, history: &str) -> Self {
        Self { bucket, key, directory: format!("{history}/claims-v1") }
    }

    fn path(&self, tier: u32, id: u64) -> String {
        format!("{}/{}", self.directory, name(tier, id))
    }

    pub async fn read(&self, tier: u32, id: u64) -> FsResult<Option<TierClaim>> {
        let corrupt = || TierClaim { is_established: true, ..TierClaim::default() };
        match self.bucket.get(&self.path(tier, id)).await {
            Ok(object) => Ok(Some(decode(self.key, &object).unwrap_or_else(corrupt))),
            Err(error) if error.code == ErrorCode::ErrorNotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// By tier: several tiers may have the same bucket and prefix.
    pub async fn read_all(&self) -> FsResult<BTreeMap<u32, Claims>> {
        let mut all = BTreeMap::<u32, Claims>::new();
        let mut after = String::new();
        while let Some(page) = self.bucket.list(&self.directory, &mut after).await? {
            for object in page {
                if let Some((tier, id)) = parse(&object)
                    && let Some(claim) = self.read(tier, id).await?
                {
                    all.entry(tier).or_default().insert(id, claim);
                }
            }
        }
        Ok(all)
    }

    pub async fn write(&self, tier: u32, id: u64, claim: &TierClaim) -> FsResult<()> {
        self.bucket.put_verified(&self.path(tier, id), encode(self.key, claim)).await
    }

    pub async fn delete(&self, tier: u32, id: u64) -> FsResult<()> {
        self.bucket.delete(&self.path(tier, id)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn key() -> ClusterKey {
        ClusterKey::new(&[7; 32]).unwrap()
    }

    #[test]
    fn the_format_is_pinned_and_foreign_names_are_skipped() {
        let body = [9, 5, 0, 0, 0, 0, 0, 0, 0, 24, 1];
        let claim = TierClaim { nonce: 5, is_established: true, ..TierClaim::default() };
        assert_eq!(encode(&key(), &claim), [&key().mac("tier claim", &body)[..], &body[..]].concat());

        assert_eq!(name(2, 26), "2-000000000000001a");
        assert_eq!(["", "2-1a", "2-000000000000001a.bak"].map(parse), [None; 3]);
    }

    proptest! {
        #[test]
        fn a_claim_round_trips_and_damage_is_detected(
            (tier, id, nonce, at) in any::<(u32, u64, u64, usize)>(),
            (owners, leader) in any::<(Vec<u64>, String)>(),
        ) {
            let claim = TierClaim { nonce, owners, leader, ..TierClaim::default() };
            let mut object = encode(&key(), &claim).to_vec();
            prop_assert_eq!(parse(&name(tier, id)), Some((tier, id)));
            prop_assert_eq!(decode(&key(), &object), Some(claim));

            let at = at % object.len();
            object[at] ^= 1;
            prop_assert_eq!(decode(&key(), &object), None);
            prop_assert_eq!(decode(&key(), &object[..at]), None);
        }
    }
}
