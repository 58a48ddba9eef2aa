//! `ListObjectVersions`. A page continues after `key-marker` and `version-id-marker`, so it can end within a
//! key.

use super::file_versions;
use super::label::{Label, NULL_ID};
use crate::files::found;
use crate::http::xml_text;
use crate::s3::acl::Users;
use crate::s3::bucket::{Bucket, Versioning};
use crate::s3::errors::{Result, refuse};
use crate::s3::key_walk::{Listed, Selection};
use crate::s3::listing::{Encoding, PAGE_MAX, page_size};
use crate::s3::object::Object;
use crate::s3::{Store, time};
use futures::{StreamExt, TryStreamExt, stream};
use s3s::dto;

const PARALLEL_KEYS: usize = 16;
const PARALLEL_VERSIONS: usize = 16;
/// The archive also has directories that stand for no key, so a short page needs more than its length.
const KEYS_PER_STEP_MIN: usize = 32;

enum Entry {
    Prefix,
    Marker { label: Label, owner: u32 },
    Version(Box<Object>),
}

struct Row {
    key: String,
    id: Option<String>,
    is_latest: bool,
    entry: Entry,
}

impl Row {
    fn owner(&self) -> Option<u32> {
        match &self.entry {
            Entry::Prefix => None,
            Entry::Marker { owner, .. } => Some(*owner),
            Entry::Version(object) => Some(object.inode.attr().uid),
        }
    }

    fn add_to(self, output: &mut dto::ListObjectVersionsOutput, encoding: Encoding, users: &Users) {
        let key = encoding.key(&self.key);
        let owner = self.owner().map(|uid| users.owner(uid));
        let is_latest = Some(self.is_latest);
        match self.entry {
            Entry::Prefix => {
                output.common_prefixes.get_or_insert_default().push(dto::CommonPrefix { prefix: key });
            }
            Entry::Marker { label, .. } => {
                let last_modified = Some(time(Some(label.time())));
                let marker =
                    dto::DeleteMarkerEntry { is_latest, key, last_modified, owner, version_id: self.id };
                output.delete_markers.get_or_insert_default().push(marker);
            }
            Entry::Version(object) => output.versions.get_or_insert_default().push(dto::ObjectVersion {
                key,
                version_id: self.id,
                is_latest,
                e_tag: Some(object.etag()),
                last_modified: Some(object.modified()),
                size: object.size().try_into().ok(),
                owner,
                storage_class: Some(dto::ObjectVersionStorageClass::from_static("STANDARD")),
                ..Default::default()
            }),
        }
    }
}

/// How many of a key's versions a listing has had. The marker's own version may have been deleted since.
fn count_listed(all: &[Label], after_id: &str) -> usize {
    if let Some(at) = all.iter().position(|label| label.has_id(after_id)) {
        return at + 1;
    }
    // The place of a deleted version `null` is unknown. Repeating versions is safer than omitting them.
    Label::parse(after_id).map_or(0, |after| all.iter().take_while(|label| **label > after).count())
}

impl Store<'_> {
    pub async fn list_object_versions(
        &self,
        input: dto::ListObjectVersionsInput,
    ) -> Result<dto::ListObjectVersionsOutput> {
        let prefix = input.prefix.as_deref().unwrap_or_default();
        let delimiter = input.delimiter.as_deref().unwrap_or_default();
        let after = input.key_marker.as_deref().unwrap_or_default();
        let after_id = input.version_id_marker.as_deref().unwrap_or_default();
        let encoding = Encoding::of(input.encoding_type.as_ref())?;
        let limit = page_size(input.max_keys)?;

        let is_id = after_id == NULL_ID
            || Label::parse(after_id).is_some()
            || file_versions::number(after_id) != u64::MAX;
        if !after_id.is_empty() && (after.is_empty() || !is_id) {
            refuse!(InvalidArgument, "version-id-marker needs key-marker, and must be a version's id.");
        }

        let bucket = self.bucket(&input.bucket).await?;
        let mut rows =
            self.find_rows(&bucket, &Selection { prefix, delimiter, after, limit }, after_id).await?;
        let is_truncated = limit > 0 && rows.len() > limit;
        rows.truncate(limit);

        // The client sends the last key back, and one that XML cannot express would arrive changed.
        if is_truncated
            && input.encoding_type.is_none()
            && let Some(last) = rows.iter().rposition(|row| !row.key.contains(xml_text::is_illegal))
        {
            rows.truncate(last + 1);
        }

        let last = rows.last().filter(|_| is_truncated);
        let mut output = dto::ListObjectVersionsOutput {
            is_truncated: Some(is_truncated),
            next_key_marker: last.and_then(|row| encoding.key(&row.key)),
            next_version_id_marker: last.and_then(|row| row.id.clone()),
            prefix: encoding.key(prefix),
            delimiter: encoding.unless_empty(delimiter),
            key_marker: encoding.key(after),
            version_id_marker: Some(xml_text::legal(after_id)),
            max_keys: input.max_keys.or(Some(PAGE_MAX)),
            name: Some(xml_text::legal(&input.bucket)),
            encoding_type: input.encoding_type,
            ..Default::default()
        };

        let owners: Vec<_> = rows.iter().filter_map(Row::owner).collect();
        let users = self.users_for(owners.into_iter()).await?;
        for row in rows {
            row.add_to(&mut output, encoding, &users);
        }
        Ok(output)
    }

    /// Stops once there are more rows than the limit.
    async fn find_rows(
        &self,
        bucket: &Bucket,
        selection: &Selection<'_>,
        after_id: &str,
    ) -> Result<Vec<Row>> {
        let wanted = selection.limit + 1;
        let mut rows = Vec::new();

        let resumes_within_key = !after_id.is_empty()
            && selection.after.starts_with(selection.prefix)
            && selection.common_prefix(selection.after).is_none();
        if resumes_within_key {
            rows = self.rows_of(bucket, Listed::Key(selection.after.to_owned()), after_id, wanted).await?;
        }

        let mut next = Some(selection.after.to_owned());
        while let Some(after) = next.take_if(|_| rows.len() < wanted) {
            let step = Selection { after: &after, limit: wanted.max(KEYS_PER_STEP_MIN), ..*selection };
            let keys;
            (keys, next) = self.keys_with_versions(bucket, &step, false).await?;

            let mut histories = stream::iter(keys)
                .map(|listed| self.rows_of(bucket, listed, "", wanted))
                .buffered(PARALLEL_KEYS);
            while rows.len() < wanted
                && let Some(more) = histories.try_next().await?
            {
                rows.extend(more);
            }
        }
        Ok(rows)
    }

    async fn rows_of(
        &self,
        bucket: &Bucket,
        listed: Listed,
        after_id: &str,
        wanted: usize,
    ) -> Result<Vec<Row>> {
        let key = match listed {
            Listed::Prefix(key) => {
                return Ok(vec![Row { key, id: None, is_latest: false, entry: Entry::Prefix }]);
            }
            Listed::Key(key) => key,
        };
        let Ok(slot) = self.slot(bucket, &key) else { return Ok(Vec::new()) };
        if bucket.versioning == Versioning::Off {
            return self.file_version_rows(slot.current().await?, &key, after_id).await;
        }

        let history = slot.history().await?;
        let all: Vec<_> = history.labels.all().collect();
        let first = if after_id.is_empty() { 0 } else { count_listed(&all, after_id) };
        let slot = &slot;
        let history = &history;
        let key = &key;

        let load = |(at, label): (usize, Label)| async move {
            let entry = match slot.version(history, label).await? {
                file if label.is_marker => {
                    Entry::Marker { label, owner: file.map_or(bucket.owner(), |file| file.inode.attr().uid) }
                }
                Some(object) => Entry::Version(Box::new(object)),
                None => return Ok(None),
            };
            Result::Ok(Some(Row { key: key.clone(), id: Some(label.id()), is_latest: at == 0, entry }))
        };

        // A version that is deleted meanwhile has no row, and must not shorten the page.
        let mut loaded =
            stream::iter(all.into_iter().enumerate().skip(first)).map(load).buffered(PARALLEL_VERSIONS);
        let mut rows = Vec::new();
        while rows.len() < wanted
            && let Some(row) = loaded.try_next().await?
        {
            rows.extend(row);
        }
        Ok(rows)
    }

    async fn file_version_rows(&self, live: Option<Object>, key: &str, after_id: &str) -> Result<Vec<Row>> {
        let Some(live) = live else { return Ok(Vec::new()) };
        let mut rows = Vec::new();
        for (at, (id, inode)) in
            found(live.file_versions().await)?.unwrap_or_default().into_iter().enumerate()
        {
            let was_listed =
                !after_id.is_empty() && file_versions::number(&id) >= file_versions::number(after_id);
            if !was_listed && let Some(object) = Object::load(inode, &self.tenant.attributes).await? {
                let entry = Entry::Version(Box::new(object));
                rows.push(Row { key: key.to_owned(), id: Some(id), is_latest: at == 0, entry });
            }
        }
        Ok(rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_continues_after_a_version_that_is_gone() {
        let version = |time_ns| Label { time_ns, random: time_ns, ..Label::default() };
        let all = [version(9), Label { is_null: true, ..version(7) }, version(5)];

        assert_eq!([9, 8, 6, 5, 1].map(|time| count_listed(&all, &version(time).id())), [1, 1, 2, 3, 3]);
        assert_eq!(count_listed(&all, NULL_ID), 2);
        assert_eq!(count_listed(&all[..1], NULL_ID), 0);
    }
}
