//! The bytes that an identity has locked, summed by the time at which they stop counting.
//!
//! Nothing runs when a retention ends: a sum simply leaves out the rows of the past. Ends are rounded up, so
//! that about a thousand rows of an identity can lie in the future, however many files it locks.

use crate::keys::{self, tag};
use crate::kv::Tx;
use crate::rows::decode;
use crate::time::Reading;
use dfs_proto::v1::{LockCharge, LockGrant};
use std::io;

/// What an empty file counts, so that the limit also bounds the number of files.
pub const BYTES_MIN: u64 = 4096;
/// A charge outlasts its retention by at most one in this many seconds.
const PRECISION: u64 = 16;

pub fn key(identity: u64, until_s: u64) -> Vec<u8> {
    keys::key(tag::LOCK_CHARGE, &[identity, until_s], &[])
}

/// When the charge for a retention ends.
pub fn end_s(until_ms: u64, now_ms: u64) -> u64 {
    let left_s = until_ms.saturating_sub(now_ms) / 1000;
    let step_s = 1 << (left_s / PRECISION).max(1).ilog2();
    until_ms.div_ceil(1000).next_multiple_of(step_s)
}

/// A skip of the cluster time postpones the locks that were running, so it postpones the charges too.
pub fn total(tx: &Tx<'_>, grant: &LockGrant, time: &Reading) -> io::Result<u64> {
    let identity = grant.identity;
    let now_ms = time.now_since(time.before(grant.retention_max_s.saturating_mul(1000)));
    let future = (key(identity, now_ms / 1000 + 1), keys::successor(&key(identity, u64::MAX)));
    let rows: Vec<LockCharge> = tx.collect(&future, usize::MAX, decode)?;
    Ok(rows.iter().map(|row| row.bytes).fold(0, u64::saturating_add))
}

pub fn add(tx: &mut Tx<'_>, charge: LockCharge) -> io::Result<()> {
    update(tx, charge, u64::saturating_add)
}

pub fn remove(tx: &mut Tx<'_>, charge: LockCharge) -> io::Result<()> {
    update(tx, charge, u64::saturating_sub)
}

/// Adds the difference that a check has found.
pub fn correct(tx: &mut Tx<'_>, difference: LockCharge) -> io::Result<String> {
    update(tx, difference, u64::wrapping_add)?;
    Ok(format!("the locked bytes of identity {:016x} are recounted", difference.identity))
}

fn update(tx: &mut Tx<'_>, charge: LockCharge, combine: fn(u64, u64) -> u64) -> io::Result<()> {
    let key = key(charge.identity, charge.until_s);
    let sum: LockCharge = tx.row(&key)?.unwrap_or_default();
    match combine(sum.bytes, charge.bytes) {
        0 => tx.delete(key),
        bytes => tx.put_row(key, &LockCharge { bytes, ..charge }),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn a_charge_ends_soon_after_its_retention_and_shares_its_row() {
        let now_s = 1_800_000_000;
        let mut ends = BTreeSet::new();
        for left_s in (1..100_000).map(|step| step * step / 3 + 1) {
            let end = end_s((now_s + left_s) * 1000, now_s * 1000);
            assert!((now_s + left_s..=now_s + left_s + left_s / PRECISION).contains(&end), "{left_s}");
            ends.insert(end);
        }
        assert!(ends.len() < 1000, "{}", ends.len());
    }
}
