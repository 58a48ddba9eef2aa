//! Restoring the settings of an S3 bucket.
//!
//! Lifecycle rules and a default retention hold only in the file that the gateway has stored them in, so that
//! no copy expires objects, and no restore into a live bucket brings back a deleted rule. A restore that
//! creates the bucket itself passes them on to the new file.
//!
//! A restore into a bucket that exists takes its objects back, with their ACLs. A bucket with settings keeps
//! those, its own permissions, and its later versions other than `null`.

use super::History;
use super::clone::if_permitted;
use crate::bucket_marks::{BIRTH_KEY, SETTINGS_XATTR, birth_of};
use dfs_proto::tree::S3_SETTINGS;
use dfs_proto::v1::{Attr, ErrorCode};
use dfs_proto::{FsResult, InodeNo};

/// As the settings have it. In their other values, quotes are escaped.
fn birth_entry(file: &Attr) -> String {
    format!(r#""{BIRTH_KEY}":"{}""#, birth_of(file))
}

impl History<'_> {
    /// `bucket`: a directory that the restore has created. `source`: the file that its settings are a clone
    /// of.
    pub(super) async fn renew_bucket_settings(self, bucket: InodeNo, source: &Attr) -> FsResult<()> {
        let file = self.client.lookup(self.cred, bucket, S3_SETTINGS).await?;
        let ino = InodeNo(file.ino);
        let stored = match self.client.getxattr(self.cred, ino, SETTINGS_XATTR).await {
            Err(error) if error.code == ErrorCode::ErrorNoData => return Ok(()),
            stored => stored?,
        };

        let renewed = String::from_utf8_lossy(&stored).replacen(&birth_entry(source), &birth_entry(&file), 1);
        let set = self.client.setxattr(self.cred, ino, SETTINGS_XATTR, renewed.as_bytes(), false, true);
        if_permitted(set.await).map(drop)
    }
}
