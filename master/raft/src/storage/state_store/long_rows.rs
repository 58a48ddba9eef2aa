//! Long rows in sled: a value is stored in pieces, so that every page fits into sled's main file.
//!
//! sled writes a page of more than 128 KiB to a file of its own (`pagecache/logger.rs: reserve_inner`). Such
//! a file cannot be preallocated, and after a failed write sled takes no more rows. A page has about 20 rows
//! at most.
//!
//! ```text
//! key                                              value
//! the row's key                                    the first piece
//! ff  tag  u32 key length  key  u32 piece number   each further piece
//! ```
//!
//! Numbers are big endian. Only a value of exactly [`PIECE_BYTES`] can have further pieces, so the longer
//! values that earlier releases stored whole are read as they are.

use std::borrow::Cow;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};

pub const PIECE_BYTES: usize = 4 << 10;

/// No key of the state begins with this byte.
pub const PIECES: u8 = u8::MAX;

/// Receives a row for sled, or its removal.
pub type Sink<'s> = dyn FnMut(&[u8], Option<&[u8]>) -> sled::Result<()> + 's;

/// Which tables may have long rows, by their tag. A write to another table needs no search for old pieces.
pub struct LongRows([AtomicBool; 256]);

fn tag_of(key: &[u8]) -> u8 {
    key.first().copied().unwrap_or(0)
}

fn piece_key(key: &[u8], number: u32) -> Vec<u8> {
    let length = u32::try_from(key.len()).expect("a key is far shorter than 4 GiB");
    [&[PIECES, tag_of(key)][..], &length.to_be_bytes(), key, &number.to_be_bytes()].concat()
}

fn pieces_from(key: &[u8], first: u32) -> RangeInclusive<Vec<u8>> {
    piece_key(key, first)..=piece_key(key, u32::MAX)
}

/// Lowers the end of a range, so that it contains no pieces.
pub fn below_pieces(end: &[u8]) -> &[u8] {
    end.min(&[PIECES][..])
}

/// The whole value of a row, from what sled has under its key.
pub fn join<'v>(db: &sled::Db, key: &[u8], first: &'v [u8]) -> sled::Result<Cow<'v, [u8]>> {
    if first.len() != PIECE_BYTES {
        return Ok(Cow::Borrowed(first));
    }

    let mut value = first.to_vec();
    for piece in db.range(pieces_from(key, 0)).values() {
        value.extend_from_slice(&piece?);
    }
    Ok(Cow::Owned(value))
}

impl LongRows {
    pub fn of(db: &sled::Db) -> sled::Result<Self> {
        let tables = Self(std::array::from_fn(|_| AtomicBool::new(false)));
        let mut after = [PIECES, 0, 0];
        while let Some((key, _piece)) = db.get_gt(after)? {
            let tag = key.get(1).copied().unwrap_or(u8::MAX);
            tables.0[usize::from(tag)].store(true, Ordering::Relaxed);

            // No key is long enough for this byte of its length.
            after = [PIECES, tag, u8::MAX];
        }
        Ok(tables)
    }

    /// Turns one write into those that sled needs. The row's own key comes last: the replay after a kill
    /// skips the removal of a row that is already gone, which would leave its pieces.
    pub fn split(
        &self,
        db: &sled::Db,
        key: &[u8],
        value: Option<&[u8]>,
        sink: &mut Sink<'_>,
    ) -> sled::Result<()> {
        let first = value.map(|value| &value[..value.len().min(PIECE_BYTES)]);
        let rest = value.and_then(|value| value.get(PIECE_BYTES..)).unwrap_or_default();
        let table_has_pieces = &self.0[usize::from(tag_of(key))];
        if !rest.is_empty() {
            table_has_pieces.store(true, Ordering::Relaxed);
        }

        if table_has_pieces.load(Ordering::Relaxed) {
            let mut count = 0;
            for piece in rest.chunks(PIECE_BYTES) {
                sink(&piece_key(key, count), Some(piece))?;
                count += 1;
            }

            let surplus: Vec<sled::IVec> =
                db.range(pieces_from(key, count)).keys().collect::<Result<_, _>>()?;
            surplus.iter().try_for_each(|piece| sink(piece, None))?;
        }
        sink(key, first)
    }
}
