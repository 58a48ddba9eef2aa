//! Bucket names and keys as paths.
//!
//! To S3 a key is any text, so `a//b` and `a/../b` are keys of their own. As paths they would name other
//! objects, and so they are refused.

use super::errors::{Result, refuse};
use dfs_client::TEMPORARY_PREFIX;
use dfs_proto::limits::NAME_MAX;

/// An existing directory is a bucket whatever its name. Only a new bucket must follow Amazon's rules.
pub struct AnyDirectory;

impl s3s::validation::NameValidation for AnyDirectory {
    fn validate_bucket_name(&self, name: &str) -> bool {
        check_name(name).is_ok()
    }
}

pub fn check_name(name: &str) -> Result<()> {
    if name.len() > NAME_MAX {
        refuse!(KeyTooLongError, "Each part of a key between slashes may have at most {NAME_MAX} bytes.");
    }

    let is_file_name = !matches!(name, "" | "." | "..") && !name.contains(['\0', '/']);
    if !is_file_name || name.starts_with(TEMPORARY_PREFIX) {
        refuse!(
            InvalidArgument,
            "No part of a key may be empty, '.' or '..', contain NUL, or begin with '{TEMPORARY_PREFIX}'."
        );
    }
    Ok(())
}

/// A key that ends with a slash names a directory, and its path keeps the slash.
pub fn path(bucket: &str, key: &str) -> Result<String> {
    key.strip_suffix('/').unwrap_or(key).split('/').chain([bucket]).try_for_each(check_name)?;
    Ok(format!("/{bucket}/{key}"))
}

/// How the names of a key's archived versions begin. The keys `a` and `a/` share a directory.
pub const fn version_prefix(is_dir: bool) -> &'static str {
    if is_dir { dfs_proto::tree::S3_DIRECTORY_VERSION } else { dfs_proto::tree::S3_FILE_VERSION }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::errors::outcome;

    #[test]
    fn a_key_is_its_path_below_the_bucket() {
        assert_eq!(path("Any Name", "a/.../%2F").unwrap(), "/Any Name/a/.../%2F");
        assert_eq!(path("b", "a/").unwrap(), "/b/a/");
        assert_eq!(outcome(path("b", &"a".repeat(NAME_MAX))), "OK");
        assert_eq!(outcome(path("b", &"a".repeat(NAME_MAX + 1))), "KeyTooLongError");
    }

    #[test]
    fn no_key_or_bucket_names_another_path() {
        for name in
            ["", "/", "/a", "a//", "a//b", ".", "..", "a/../b", "a\0", ".dfs-uploads-0", version_prefix(true)]
        {
            assert_eq!(outcome(path("b", name)), "InvalidArgument", "{name}");
            assert_eq!(outcome(path(name, "k")), "InvalidArgument", "{name}");
        }
    }
}
