//! The order in which people expect names: numbers by their value, and case and accents ignored.

use super::{Name, Names, without_slash};
use crate::files::is_reserved;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};
use unicode_normalization::UnicodeNormalization;

const ORDERS_KEPT: usize = 8;
const ACCENTS: RangeInclusive<char> = '\u{300}'..='\u{36f}';

/// A name without case and accents, in whichever normal form it was typed.
pub fn fold(name: &[u8]) -> String {
    let text = String::from_utf8_lossy(name);
    if text.is_ascii() {
        return text.to_ascii_lowercase();
    }
    text.nfkd().filter(|letter| !ACCENTS.contains(letter)).flat_map(char::to_lowercase).collect()
}

/// The sort key of a name. Different names have different keys.
pub fn key(name: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(2 * name.len() + 8);
    for run in fold(name).as_bytes().chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit()) {
        let significant = &run[run.iter().take_while(|byte| **byte == b'0').count()..];
        if run[0].is_ascii_digit() {
            key.extend([b'0', u8::try_from(significant.len()).unwrap_or(u8::MAX)]);
        }
        key.extend_from_slice(significant);
    }

    key.push(0);
    key.extend_from_slice(name);
    key
}

/// Positions in a listing.
#[derive(Default)]
pub struct Order {
    pub dirs: Vec<usize>,
    pub files: Vec<usize>,
    pub reserved: Vec<usize>,
}

impl Order {
    pub fn new(names: &[Name]) -> Self {
        let mut sorted = Vec::from_iter(0..names.len());
        sorted.sort_by_cached_key(|at| key(without_slash(&names[*at])));

        let mut order = Self::default();
        for at in sorted {
            match &names[at] {
                name if name.ends_with(b"/") => order.dirs.push(at),
                name if is_reserved(name) => order.reserved.push(at),
                _ => order.files.push(at),
            }
        }
        order
    }
}

struct Kept {
    /// `Arc::make_mut` moves a listing that has such a pointer, so a changed one never matches.
    names: Weak<Vec<Name>>,
    order: Arc<Order>,
}

/// The orders of the listings that were sorted last.
#[derive(Default)]
pub struct Orders(Mutex<VecDeque<Kept>>);

impl Orders {
    pub fn of(&self, names: &Names) -> Arc<Order> {
        let wanted = Arc::downgrade(names);
        if let Some(kept) = self.0.lock().iter().find(|kept| kept.names.ptr_eq(&wanted)) {
            return Arc::clone(&kept.order);
        }

        let order = Arc::new(tokio::task::block_in_place(|| Order::new(names)));
        let mut all = self.0.lock();
        all.retain(|kept| kept.names.strong_count() > 0);
        all.truncate(ORDERS_KEPT - 1);
        all.push_front(Kept { names: wanted, order: Arc::clone(&order) });
        order
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_count_by_value_and_case_and_accents_do_not() {
        let names = "0 9 99999999999999999999999 a B Ébène eu img img02 img2 img2b IMG10 imga z";
        let keys: Vec<_> = names.split(' ').map(|name| key(name.as_bytes())).collect();
        assert!(keys.is_sorted_by(|one, next| one < next));
        assert_eq!(fold("É".as_bytes()), fold("e\u{301}".as_bytes()));
        assert_ne!(key(b"\xfe"), key(b"\xff"));
    }

    #[test]
    fn a_changed_listing_is_sorted_again() {
        let orders = Orders::default();
        let mut names = Names::default();
        assert!(Arc::ptr_eq(&orders.of(&names), &orders.of(&names)));

        Arc::make_mut(&mut names).push(b"a"[..].into());
        assert_eq!(orders.of(&names).files, [0]);
    }
}
