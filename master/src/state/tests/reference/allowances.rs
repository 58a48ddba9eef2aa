//! Checks that each history allowance is the sum of its charges, and that their items and indexes exist.

use super::{Subject, Violations};
use crate::state::history::keys::{snapshot, trash};
use crate::state::keys::tag;
use crate::state::rows::decode;
use crate::state::usage::allowance::keys::{self, Item};
use crate::state::usage::allowance::{self, charges};
use dfs_proto::v1::{AllowanceRow, ChargeRow, HistoryAccount};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

#[derive(Default)]
struct Account {
    stored: AllowanceRow,
    is_indexed: bool,
    summed: AllowanceRow,
}

#[derive(Default)]
pub struct Rows {
    accounts: BTreeMap<(u64, u64), Account>,
    /// Each with the key of its item.
    charges: BTreeMap<Vec<u8>, (ChargeRow, Vec<u8>)>,
    queue: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The keys of all trash entries, versions and snapshots.
    items: BTreeSet<Vec<u8>>,
}

impl Rows {
    pub fn note_item(&mut self, key: &[u8]) {
        if matches!(key.first(), Some(&(tag::SNAPSHOT | tag::TRASH))) {
            self.items.insert(key.to_vec());
        }
    }

    pub fn note(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        match key[0] {
            tag::ALLOWANCE => {
                let account = keys::account_in(key)?;
                if key == keys::account(account) {
                    self.account(account).stored = decode(key, value)?;
                } else {
                    self.account(account).is_indexed = true;
                }
            }
            tag::HISTORY_CHARGE => {
                let charge: ChargeRow = decode(key, value)?;
                charges::add(&mut self.account(charge.account.unwrap_or_default()).summed, &charge);

                let item = match Item::of(key, charge.retention_s)? {
                    Item::Entry(entry) => trash(entry),
                    Item::Snapshot(id) => snapshot(id),
                };
                self.charges.insert(key.to_vec(), (charge, item));
            }
            _ => self.queue.extend([(key.to_vec(), value.to_vec())]),
        }
        Ok(())
    }

    fn account(&mut self, account: HistoryAccount) -> &mut Account {
        self.accounts.entry((account.dir, account.subject)).or_default()
    }
}

pub(super) fn check(rows: &Rows, violations: &mut Violations) {
    for (&(dir, subject), &Account { mut stored, is_indexed, mut summed }) in &rows.accounts {
        let pairs = charges::sums(&mut summed).into_iter().zip(charges::sums(&mut stored));
        let corrections: Vec<u8> =
            pairs.flat_map(|(sum, old)| sum.wrapping_sub(*old).to_be_bytes()).collect();

        let agrees =
            corrections.iter().all(|byte| *byte == 0) && is_indexed == allowance::is_exceeded(&stored);
        let repair = [keys::account(HistoryAccount { dir, subject }), corrections].concat();
        violations.unless(agrees, Subject::Row(repair), || {
            format!("a history allowance of directory {dir} disagrees with its charges or its index")
        });
    }

    for (key, (charge, item)) in &rows.charges {
        let is_queued = charges::queue_key(charge).is_none_or(|queued| rows.queue.get(&queued) == Some(key));
        if !is_queued || !rows.items.contains(item) {
            violations
                .push(Subject::Row(key.clone()), "a history charge lacks its item or its place in the queue");
        }
    }

    for (key, _) in rows.queue.iter().filter(|(_, charge)| !rows.charges.contains_key(*charge)) {
        violations.push(Subject::Row(key.clone()), "an allowance's queue lists a charge that does not exist");
    }
}
