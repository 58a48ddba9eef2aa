//! Repair of the history allowances' sums and indexes.

use super::Line;
use crate::history::keys::{snapshot, trash};
use crate::keys::{self, tag};
use crate::kv::Tx;
use crate::rows::OpResult;
use crate::usage::allowance::keys::{Item, account_in};
use crate::usage::allowance::{self, charges};
use dfs_proto::v1::ChargeRow;

/// An account's key is followed by a correction for each of its sums, which no single command could recount.
pub fn row(tx: &mut Tx<'_>, key: &[u8]) -> OpResult<Line> {
    match key[0] {
        tag::ALLOWANCE => {
            let Ok(account) = account_in(key) else { return Ok(None) };
            let row = allowance::update(tx, account, |row| {
                for (index, sum) in (3..).zip(charges::sums(row)) {
                    *sum = sum.wrapping_add(keys::number(key, index).unwrap_or(0));
                }
                *row
            })?;
            allowance::reindex(tx, account, &row);
        }
        tag::HISTORY_CHARGE => {
            let Some(charge) = tx.row::<ChargeRow>(key)? else { return Ok(None) };
            let item = match Item::of(key, charge.retention_s)? {
                Item::Entry(entry) => trash(entry),
                Item::Snapshot(id) => snapshot(id),
            };

            if tx.get(&item)?.is_none() {
                charges::close(tx, key.to_vec())?;
            } else if let Some(queued) = charges::queue_key(&charge) {
                tx.put(queued, key.to_vec());
            }
        }
        _ => match tx.get(key)? {
            Some(charge) if tx.get(&charge)?.is_none() => tx.delete(key.to_vec()),
            _ => return Ok(None),
        },
    }
    Ok(Some("the rows of a history allowance are corrected".to_owned()))
}
