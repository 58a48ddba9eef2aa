//! I18: no write made under a lock takes effect after a conflicting lock was granted to another client.
//!
//! Each transaction locks a file, reads all its records, and may write a new one behind them.

use crate::workload::Violation;
use std::time::Duration;

/// What a program was last told about its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    NotWritten,
    Buffered,
    Synced,
    /// A call failed before an fsync succeeded. A timeout does not count.
    Failed,
}

#[derive(Clone, Debug)]
pub struct Transaction {
    pub client: usize,
    pub granted: Duration,
    pub seen: Vec<u64>,
    /// The client's clock had stood still, so the lock and the read may have come from an expired lease.
    pub may_be_stale: bool,
    pub record: u64,
    /// When the write was acknowledged, unless the client may have been stale then.
    pub written: Option<Duration>,
    pub status: Status,
}

/// Checks the transactions against the file's final records. Returns the acknowledged ones that were refused.
pub fn check(transactions: &[Transaction], stored: &[u64]) -> Result<Vec<u64>, Violation> {
    let mut refused = Vec::new();
    for transaction in transactions {
        let Transaction { client, granted, record, status, .. } = *transaction;
        let subject = format!("record {record} of client {client}, which locked at {granted:?},");
        let others = || transactions.iter().filter(|other| other.client != client);
        let was_read = others().any(|other| other.seen.contains(&record));
        let position = stored.iter().position(|stored| *stored == record);

        for next in others().filter(|other| other.granted > granted && !other.may_be_stale) {
            let grant = || format!("client {} got the lock at {:?}", next.client, next.granted);
            if transaction.written.is_some_and(|written| written > next.granted) {
                return Err(format!("I18: {subject} was accepted after {}", grant()));
            }
            if (was_read || position.is_some()) && !next.seen.contains(&record) {
                return Err(format!("I18: {subject} took effect, but was absent when {}", grant()));
            }
        }

        match position {
            Some(position) if stored[..position] != transaction.seen => {
                return Err(format!("I18: {subject} follows other records than its writer read"));
            }
            Some(_) if status == Status::NotWritten => {
                return Err(format!("I18: {subject} is stored although its write failed"));
            }
            Some(_) => {}
            None if was_read => return Err(format!("I18: {subject} was overwritten")),
            None if status == Status::Failed => refused.push(record),
            None if status == Status::NotWritten => {}
            None => return Err(format!("I19: {subject} is {status:?}, but was lost without an error")),
        }
    }

    Ok(refused)
}

#[test]
fn a_late_write_must_be_refused_and_reported() {
    let transaction = |record, seen: &[u64], status| Transaction {
        client: usize::from(record == 2),
        granted: Duration::from_secs(record),
        seen: seen.to_vec(),
        may_be_stale: false,
        record,
        written: Some(Duration::from_secs(record)),
        status,
    };
    let first = |status| transaction(1, &[], status);
    let second = |seen, status| transaction(2, seen, status);
    assert_eq!(check(&[first(Status::Buffered), second(&[1], Status::Synced)], &[1, 2]), Ok(vec![]));
    assert_eq!(check(&[first(Status::Failed), second(&[], Status::Synced)], &[2]), Ok(vec![1]));

    let unfenced = Transaction { written: Some(Duration::MAX), ..first(Status::Failed) };
    let stale = Transaction { may_be_stale: true, ..second(&[], Status::Synced) };
    for (transactions, stored, words) in [
        ([first(Status::Failed), second(&[], Status::Failed)], &[1][..], "took effect"),
        ([first(Status::Buffered), second(&[], Status::Synced)], &[2], "without an error"),
        ([first(Status::Failed), second(&[1], Status::Failed)], &[], "overwritten"),
        ([unfenced, second(&[], Status::Synced)], &[2], "accepted after"),
        ([first(Status::Synced), stale], &[1, 2], "follows other records"),
    ] {
        assert!(check(&transactions, stored).is_err_and(|why| why.contains(words)), "{words}");
    }
}
