//! Lifecycle rules: objects, old versions and unfinished uploads that expire.

mod calls;
mod expiry;
mod rules;
mod sweeper;

pub use sweeper::sweep;

use super::Store;
use super::bucket::Bucket;
use super::errors::Result;
use super::object::Object;
use super::slot::Slot;
use super::versions::stored_label;
use crate::files::found;
use crate::http;
use chrono::DateTime;
use hyper::HeaderMap;
use rules::{Rules, Subject};

fn rules_of(bucket: &Bucket, day_s: u64) -> Option<Rules> {
    Rules::parse(&bucket.settings.get()?, day_s).ok()
}

fn subject<'s>(key: &'s str, object: &'s Object) -> Subject<'s> {
    Subject { key, content: Some((object.size(), &object.record.tags)) }
}

/// A file that was copied or moved here by other means may have an old modification time, but not an old ctime.
fn created_ms(object: &Object) -> u64 {
    let was_put_here = object.record.content.as_ref().is_some_and(|content| !content.place.is_empty());
    let is_dated = was_put_here && object.inode.is_file();
    let time = if is_dated { object.mtime() } else { object.inode.attr().ctime };
    let labelled_ms = stored_label(object).map_or(0, |label| label.time().millis());
    // A restored file is a new inode. The rule that has expired it must not do so again at once.
    let born_ms = object.inode.attr().btime.unwrap_or_default().millis();
    time.unwrap_or_default().millis().max(labelled_ms).max(born_ms)
}

impl Slot<'_> {
    /// Since when an object has had its key. A rename of a directory gives new keys to all files below it.
    pub async fn arrived_ms(&self, object: &Object) -> Result<u64> {
        let mut latest_ms = created_ms(object);
        let mut dir = self.bucket.dir.clone();
        for name in self.key.split_inclusive('/').filter_map(|part| part.strip_suffix('/')) {
            // If it has just been moved away, the key may soon be that of another file.
            let Some(below) = found(dir.child(name.as_bytes()).await)? else {
                return Ok(self.store.fs.now().millis());
            };
            latest_ms = latest_ms.max(u64::from(below.attr().renamed_s) * 1000);
            dir = below;
        }
        Ok(latest_ms)
    }
}

impl Store<'_> {
    /// `x-amz-expiration`, if a rule applies to this current object.
    pub async fn expiration_header(&self, bucket: &Bucket, key: &str, object: &Object) -> HeaderMap {
        let mut headers = HeaderMap::new();
        if let Some(rules) = rules_of(bucket, self.gateway.config.lifecycle_day_s)
            && let Ok(slot) = self.slot(bucket, key)
            && let Ok(since_ms) = slot.arrived_ms(object).await
            && let Some((end_ms, id)) = rules.expiry(subject(key, object), since_ms)
            && let Some(date) = DateTime::from_timestamp_millis(end_ms.cast_signed())
        {
            let date = date.to_rfc2822().replace("+0000", "GMT");
            let value = format!("expiry-date=\"{date}\", rule-id=\"{}\"", http::encode(id));
            http::set(&mut headers, "x-amz-expiration", &value);
        }
        headers
    }
}
