//! CRC-32C (RFC 3720, Castagnoli polynomial) over units of [`CHECKSUM_UNIT`] bytes, counted from a record's
//! beginning.

use crate::limits::CHECKSUM_UNIT;
use crc_fast::CrcParams;
use std::sync::LazyLock;

/// The library's own functions for this algorithm are inlined here, and are very slow in a debug build.
static CASTAGNOLI: LazyLock<CrcParams> =
    LazyLock::new(|| CrcParams::new("CRC-32C", 32, 0x1edc_6f41, 0xffff_ffff, true, 0xffff_ffff, 0xe306_9283));

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Method {
    CarrylessMultiplication,
    CrcInstruction,
}

impl Method {
    /// Skylake and Cascade Lake have AVX-512 without VPCLMULQDQ. `crc-fast` touches 512-bit registers there,
    /// after which the core runs every program at a lower clock for a while.
    fn for_this_processor() -> Self {
        #[cfg(target_arch = "x86_64")]
        let would_throttle = is_x86_feature_detected!("avx512vl") && !is_x86_feature_detected!("vpclmulqdq");
        #[cfg(not(target_arch = "x86_64"))]
        let would_throttle = false;

        if would_throttle { Self::CrcInstruction } else { Self::CarrylessMultiplication }
    }

    fn append(self, crc: u32, bytes: &[u8]) -> u32 {
        match self {
            Self::CrcInstruction => crc32c::crc32c_append(crc, bytes),
            Self::CarrylessMultiplication => {
                // A checksum is the inverted state.
                let mut params = *CASTAGNOLI;
                params.init_algorithm = (!crc).into();
                u32::try_from(crc_fast::checksum_with_params(params, bytes)).expect("a 32-bit algorithm")
            }
        }
    }
}

/// The checksum of one run of bytes.
#[must_use]
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc32c_append(0, bytes)
}

/// The checksum of bytes that follow bytes whose checksum is `crc`.
#[must_use]
pub fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    // A fuzzer guesses no checksums: what it makes up shall be looked at.
    if cfg!(fuzzing) { 0 } else { Method::for_this_processor().append(crc, bytes) }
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
    fn only_the_library_code_that_lowers_the_clock_is_avoided() {
        let target = crc_fast::get_calculator_target(crc_fast::CrcAlgorithm::Crc32Iscsi);
        let is_avoided = Method::for_this_processor() == Method::CrcInstruction;
        assert_eq!(is_avoided, target == "x86_64-avx512-pclmulqdq", "{target}");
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
                for method in [Method::CarrylessMultiplication, Method::CrcInstruction] {
                    assert_eq!(method.append(crc32c(head), tail), !state, "{method:?}, {start}..{end}");
                }
                state = (0..8).fold(state ^ u32::from(bytes[end]), shift);
            }
        }
    }
}
