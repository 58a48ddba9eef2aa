//! Directory cookies: they define the order of a directory's entries and the position at which a listing
//! resumes.

use siphasher::sip::SipHasher13;

/// Cookies up to this one are ".", ".." and the start of a directory.
pub const RESERVED: u64 = 2;

/// The cookie of a name: 63 bits of SipHash-1-3 under the cluster's key, so that nobody outside can craft
/// names that collide.
#[must_use]
pub fn of_name(hash_key: &[u8; 16], name: &[u8]) -> u64 {
    let hash = SipHasher13::new_with_key(hash_key).hash(name) & (u64::MAX >> 1);
    if hash <= RESERVED { hash + RESERVED + 1 } else { hash }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn cookies_are_positive_and_above_the_reserved_ones(hash_key: [u8; 16], name: Vec<u8>) {
            let cookie = of_name(&hash_key, &name);
            prop_assert!(cookie > RESERVED && cookie <= i64::MAX.cast_unsigned());
        }
    }
}
