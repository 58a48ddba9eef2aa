//! The attributes by which the gateway, restores, transfers and mounts know an S3 bucket
//! (docs/FORMATS.md). The number in a name is its format's version.
//!
//! Buckets that release 0.3.0 created lack `BUCKET_XATTR`. Unless a bucket has inherited a default ACL, its
//! own equals mode 0711, or 0710 from that release.

use dfs_proto::v1::Attr;

/// On a directory that S3 has created as a bucket, or given a bucket's ACL.
pub const BUCKET_XATTR: &[u8] = b"user.s3.directory.v1";
/// On the file with a bucket's settings: a JSON object.
pub const SETTINGS_XATTR: &[u8] = b"user.s3.bucket.v1";
/// On the top of a bucket's archive. Only root can set it.
pub const ARCHIVE_XATTR: &[u8] = b"trusted.s3.archive.v1";
/// On settings and archives that were copied through a mount, until S3 stores something in the copy.
pub const COPY_XATTR: &[u8] = b"user.s3.copy.v1";
/// The key of the settings that names their file's birth time, which no copy keeps.
pub const BIRTH_KEY: &str = "born";

/// The value of [`BIRTH_KEY`].
#[must_use]
pub fn birth_of(file: &Attr) -> String {
    let born = file.btime.unwrap_or_default();
    format!("{}.{:09}", born.seconds, born.nanos)
}
