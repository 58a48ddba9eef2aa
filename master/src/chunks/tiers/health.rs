//! A tier's health.

pub(super) const EXPIRY: &str =
    "a lifecycle rule of the bucket will delete the objects: exclude this prefix from its expiration";
pub(super) const VERSIONING: &str = "the bucket keeps versions, so deleted objects still take space: \
                                     it needs a lifecycle rule that expires noncurrent versions";
