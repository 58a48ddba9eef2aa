use super::{OVERHEAD, UNIT, plain_len, stored_len};
use crate::limits::{READ_MAX, STORED_READ_MAX};
use crate::v1::{DataKey, Envelope, ErrorCode, Slice};
use proptest::prelude::*;

fn key() -> DataKey {
    DataKey { id: 3, secret: vec![7; 32].into(), salt: 9 }
}

fn encrypted(key: &DataKey, chunk: u64, offset: u64, plaintext: &[u8]) -> Vec<u8> {
    let mut stored = Vec::new();
    key.encrypt(chunk, offset, plaintext, &mut stored);
    stored
}

proptest! {
    #[test]
    fn any_slice_of_a_moved_envelope_round_trips_and_any_flipped_bit_is_detected(
        length in prop_oneof![1..4 * UNIT, Just(2 * UNIT)],
        (origin, start) in (0..1_u64 << 31, 0..1_u64 << 31),
        (from, len, bit) in any::<(u64, u64, usize)>(),
    ) {
        let plaintext: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
        let stored = encrypted(&key(), 5, origin, &plaintext);
        prop_assert_eq!((stored_len(length), plain_len(stored.len() as u64)), (stored.len() as u64, length));
        let envelope = Envelope { start, ..Envelope::at(5, origin, length) };
        let from = from % length;
        let len = 1 + len % (length - from);
        let slice = Slice {
            chunk_offset: start + from,
            length: len,
            envelope: Some(envelope),
            ..Slice::default()
        };
        let range = slice.stored_range();
        let (units, skip) = envelope.covering(start + from, len);
        let mut fetched = stored[(range.start - start) as usize..(range.end - start) as usize].to_vec();
        let read = key().decrypt(&units, &fetched).unwrap();
        prop_assert_eq!(&read[skip as usize..][..len as usize], &plaintext[from as usize..][..len as usize]);
        let at = bit / 8 % fetched.len();
        fetched[at] ^= 1 << (bit % 8);
        prop_assert!(key().decrypt(&units, &fetched).is_err());
    }
}

#[test]
fn a_unit_is_authentic_only_as_a_whole_and_at_its_own_place() {
    let stored = encrypted(&key(), 5, 100, b"secret");
    let envelope = Envelope::at(5, 100, 6);
    assert_eq!(key().decrypt(&envelope, &stored).unwrap(), b"secret");
    for other in [Envelope::at(6, 100, 6), Envelope::at(5, 101, 6), Envelope::at(5, 100, 5)] {
        assert_eq!(key().decrypt(&other, &stored).unwrap_err().code, ErrorCode::ErrorCorrupt);
    }
    for at in 0..stored.len() {
        let mut changed = stored.clone();
        changed[at] ^= 1;
        assert!(key().decrypt(&envelope, &changed).is_err(), "byte {at}");
    }
}

#[test]
fn another_chunk_offset_or_salt_gives_another_key_stream() {
    let stream =
        |salt, chunk, offset| encrypted(&DataKey { salt, ..key() }, chunk, offset, &[0; 16])[..16].to_vec();
    for other in [stream(2, 1, 0), stream(1, 2, 0), stream(1, 1, 1)] {
        assert_ne!(stream(1, 1, 0), other);
    }
}

/// The expected bytes come from Python's `cryptography` package and docs/FORMATS.md.
#[test]
fn the_stored_format_is_fixed() {
    let hex: String = encrypted(&key(), 5, 100, b"secret").iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, "d0428a468a26167e2aa882ad36acfc74dbcb567f100e03000000090000000000000064000000");
    assert_eq!(format!("{:?}", key()), "DataKey(3)");
}

#[test]
fn the_units_of_the_longest_read_fit_into_one_request() {
    let (units, _) = Envelope::at(1, 0, 1 << 30).covering(UNIT - 1, READ_MAX as u64);
    assert!(stored_len(units.length) <= STORED_READ_MAX as u64);
    assert_eq!([OVERHEAD, OVERHEAD + 1, UNIT + 2 * OVERHEAD].map(plain_len), [0, 1, UNIT]);
}
