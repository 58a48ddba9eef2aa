//! CRC-32C (RFC 3720, Castagnoli polynomial) over units of [`CHECKSUM_UNIT`] bytes, counted from a record's
//! beginning.

use crate::limits::CHECKSUM_UNIT;
use crc_fast::CrcParams;
use std::sync::LazyLock;

/// The library's own functions for this algorithm are inlined here, and are very slow in a debug build.
static CASTAGNOLI: LazyLock<CrcParams> =
    LazyLock::new(|| CrcParams::new("CRC-32C", 32, 0x1edc_6f41, 0xffff_ffff, true, 0xffff_ffff, 0xe306_9283));

/// The checksum of one run of bytes.
#[must_use]
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc32c_append(0, bytes)
}

/// The checksum of bytes that follow bytes whose checksum is `crc`.
#[must_use]
pub fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    // A fuzzer guesses no checksums: what it makes up shall be looked at.
    if cfg!(fuzzing) {
        return 0;
    }

    // A checksum is the inverted state.
    let mut params = *CASTAGNOLI;
    params.init_algorithm = (!crc).into();
    u32::try_from(crc_fast::checksum_with_params(params, bytes)).expect("a 32-bit algorithm")
}

/// The checksums of a record's payload, one for each unit; the last unit may be short. Empty for an empty
/// payload.
#[must_use]
pub fn unit_checksums(payload: &[u8]) -> Vec<u32> {
    payload.chunks(CHECKSUM_UNIT).map(crc32c).collect()
}

/// Whether a payload matches its units' checksums, in number too.
#[must_use]
pub fn units_match(payload: &[u8], checksums: &[u32]) -> bool {
    payload.len().div_ceil(CHECKSUM_UNIT) == checksums.len()
        && payload.chunks(CHECKSUM_UNIT).zip(checksums).all(|(unit, sum)| crc32c(unit) == *sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_the_rfc_3720_test_vectors() {
        assert_eq!(crc32c(&[0; 32]), 0x8a91_36aa);
        assert_eq!(crc32c(&[0xff; 32]), 0x62a8_ab43);
        assert_eq!(crc32c_append(crc32c(b"1234"), b"56789"), 0xe306_9283);
    }

    #[test]
    fn a_missing_or_wrong_unit_does_not_match() {
        let payload = vec![7; CHECKSUM_UNIT + 1];
        let mut sums = unit_checksums(&payload);
        assert!(units_match(&payload, &sums));
        assert!(!units_match(&payload, &sums[..1]));
        sums[1] ^= 1;
        assert!(!units_match(&payload, &sums));
    }

    #[test]
    fn every_length_and_alignment_matches_the_definition() {
        let shift = |state: u32, _| (state >> 1) ^ ((state & 1) * 0x82f6_3b78);
        let bytes: Vec<u8> = (0..251).cycle().take(CHECKSUM_UNIT + 9).collect();
        for start in [0, 1, 7] {
            let mut state = u32::MAX;
            for end in start..bytes.len() {
                let run = &bytes[start..end];
                let (head, tail) = run.split_at(run.len() / 3);
                assert_eq!([crc32c(run), crc32c_append(crc32c(head), tail)], [!state; 2], "{start}..{end}");
                state = (0..8).fold(state ^ u32::from(bytes[end]), shift);
            }
        }
    }
}
