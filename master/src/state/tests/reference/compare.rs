//! Compares the check with its in-memory predecessor on randomly damaged copies of a state.

use crate::state::{self, Kv, keys};
use prost::encoding::{bytes, uint64};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

fn below(end: usize) -> usize {
    (rand::random::<u64>() % end.max(1) as u64) as usize
}

fn damage(rows: &mut BTreeMap<Vec<u8>, Vec<u8>>) -> String {
    let mut tags: Vec<u8> = rows.keys().map(|key| key[0]).collect();
    tags.dedup();
    tags.extend([2, 2, 2, 3, 3, 4, 5, 8]);
    let tag = tags[below(tags.len())];
    let table: Vec<_> = rows.range(vec![tag]..vec![tag + 1]).map(|(k, v)| (k.clone(), v.clone())).collect();
    let Some((mut key, mut value)) = table.get(below(table.len())).cloned() else { return String::new() };
    let kind = below(9);
    let before = format!("{kind} {}={}", hex::encode(&key), hex::encode(&value));
    let field =
        [1 + below(9), 1 + below(9), 1 + below(26), [19, 60, 92, 250, 251][below(5)]][below(4)] as u32;
    let small = below(8) as u64;
    match kind {
        0 => {
            rows.remove(&key);
            return before;
        }
        1 | 2 if key.len() > 8 => {
            if kind == 1 {
                rows.remove(&key);
            }
            let at = if below(4) == 0 { key.len() - 1 } else { 8 + 8 * below((key.len() - 1) / 8) };
            key[at] ^= 1 + below(7) as u8;
        }
        3 if !value.is_empty() => {
            let at = below(value.len());
            value[at] ^= 1_u8 << below(7);
        }
        4 => value = table[below(table.len())].1.clone(),
        5 | 6 if [2, 4, 8].contains(&tag) => {
            let mut inner: Vec<u8> = Vec::new();
            uint64::encode(field, &small, &mut inner);
            bytes::encode(
                if tag == 2 {
                    1
                } else if tag == 4 {
                    5
                } else {
                    90
                },
                &inner,
                &mut value,
            );
        }
        7 => {
            let tables: [(u8, usize); 20] = [
                (6, 4),
                (9, 2),
                (11, 2),
                (13, 1),
                (14, 1),
                (15, 2),
                (16, 3),
                (17, 1),
                (18, 1),
                (0x16, 1),
                (0x17, 2),
                (0x18, 2),
                (0x1c, 2),
                (0x1c, 1),
                (0x22, 1),
                (0x2d, 3),
                (0x2e, 1),
                (0x42, 3),
                (0x4f, 1),
                (0x50, 2),
            ];
            let (tag, count) = tables[below(20)];
            key = keys::key(tag, &(0..count).map(|_| below(4) as u64).collect::<Vec<_>>(), &[]);
            value = vec![
                0;
                if tag == 13 {
                    1
                } else if tag == 18 {
                    8
                } else {
                    0
                }
            ];
        }
        _ => uint64::encode(field, &small, &mut value),
    }
    let text = format!("{before} -> {}={}", hex::encode(&key), hex::encode(&value));
    rows.insert(key, value);
    text
}

/// Prints each comparison. It runs only in a test binary that is called with `--nocapture`.
pub fn run(kv: &dyn Kv) {
    thread_local!(static CALLS: AtomicU64 = AtomicU64::new(0));
    let calls = CALLS.with(|calls| calls.fetch_add(1, Ordering::Relaxed)) as usize;
    if below(calls) > 8 || !std::env::args().any(|arg| arg == "--nocapture") {
        return;
    }
    let copy = |key: &[u8], value: &[u8]| Ok((key.to_vec(), value.to_vec()));
    let rows = state::kv::Tx::new(kv).collect(&keys::everything(), usize::MAX, copy).unwrap();
    for _ in 0..6000 / (rows.len() + 20) {
        let mut rows: BTreeMap<Vec<u8>, Vec<u8>> = rows.iter().cloned().collect();
        let done: Vec<String> = (0..[1, 1, 2, 6][below(4)]).map(|_| damage(&mut rows)).collect();
        let mut check = state::Check::default();
        rows.iter().for_each(|(key, value)| check.row(key, value));
        let new = check.findings();
        let Ok(old) = std::panic::catch_unwind(|| {
            let mut check = super::Check::default();
            rows.iter().for_each(|(key, value)| check.row(key, value));
            check.findings()
        }) else {
            continue;
        };
        let a: BTreeSet<&String> = old.problems.iter().collect();
        let b: BTreeSet<&String> = new.problems.iter().collect();
        let line = if a == b && old.faults == new.faults {
            serde_json::json!({ "same": a })
        } else {
            serde_json::json!({ "old": a, "new": b, "done": done, "of": format!("{:?}", old.faults), "nf": format!("{:?}", new.faults) })
        };
        println!("\nCOMPARED {line}");
    }
}
