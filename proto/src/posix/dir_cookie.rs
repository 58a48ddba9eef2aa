//! Directory cookies: they define the order of a directory's entries and the position at which a listing
//! resumes.

use siphasher::sip::SipHasher13;

/// Cookies up to this one are ".", ".." and the start of a directory.
pub const RESERVED: u64 = 2;

/// The lower half of every local cookie.
const LOCAL_TAG: u64 = 0x6c6f_636c;
const LOWER_HALF: u64 = 0xffff_ffff;

/// The cookie of a name in a listing that a client without the cluster's key has ordered by itself.
#[must_use]
pub fn local(name: &[u8]) -> u64 {
    of_name(&[0; 16], name) & !LOWER_HALF | LOCAL_TAG
}

/// Whether a cookie is [`local`]. One in 2^32 of the cluster's cookies looks like one.
#[must_use]
pub const fn is_local(cookie: u64) -> bool {
    cookie & LOWER_HALF == LOCAL_TAG
}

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
