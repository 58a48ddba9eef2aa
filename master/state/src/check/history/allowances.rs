//! Checks that each history allowance is the sum of its charges, and that their items and indexes exist.

use crate::check::found::Tables;
use crate::check::{Found, Subject, Violations};
use crate::sort::{Proto, Table};
use crate::usage::allowance::{self, charges, keys};
use dfs_proto::v1::{AllowanceRow, HistoryAccount};

const DANGLING_CHARGE: &str = "a history charge lacks its item or its place in the queue";

pub fn check(found: &Found, violations: &mut Violations) {
    let tables = &found.tables;
    check_sums(tables, violations);

    let mut queue = tables.queue.read();
    let mut by_item = Table::new(&found.workspace);
    for (charge, place, item) in tables.charges.read() {
        if place.is_none_or(|place| queue.contains(&(&charge, place))) {
            by_item.push(&(item, charge));
        } else {
            violations.push(&Subject::Row(charge), DANGLING_CHARGE);
        }
    }

    let mut items = tables.items.read();
    for (_, charge) in by_item.drain().filter(|(item, _)| !items.contains(item)) {
        violations.push(&Subject::Row(charge), DANGLING_CHARGE);
    }

    let mut charges = tables.charges.read();
    for (_, place) in tables.queue.read().filter(|(charge, _)| !charges.contains(charge)) {
        violations.push(&Subject::Row(place), "an allowance's queue lists a charge that does not exist");
    }
}

fn check_sums(tables: &Tables, violations: &mut Violations) {
    let mut rows = tables.allowances.read();
    let mut amounts = tables.amounts.read();
    let mut exceeded = tables.exceeded.read();

    for account @ (dir, subject) in tables.accounts.read().distinct() {
        let mut stored = rows.get(&account).map(|(_, Proto(row))| *row).unwrap_or_default();
        let mut summed = AllowanceRow::default();
        amounts.group(&account).for_each(|(_, Proto(charge))| charges::add(&mut summed, &charge));

        let pairs = charges::sums(&mut summed).into_iter().zip(charges::sums(&mut stored));
        let corrections: Vec<u8> =
            pairs.flat_map(|(sum, old)| sum.wrapping_sub(*old).to_be_bytes()).collect();

        let agrees = corrections.iter().all(|byte| *byte == 0)
            && exceeded.contains(&account) == allowance::is_exceeded(&stored);
        let repair = [keys::account(HistoryAccount { dir, subject }), corrections].concat();
        violations.unless(agrees, &Subject::Row(repair), || {
            format!("a history allowance of directory {dir} disagrees with its charges or its index")
        });
    }
}
