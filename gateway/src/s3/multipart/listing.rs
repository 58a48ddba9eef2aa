//! The calls with which a client finds its unfinished uploads and their parts, to resume or abort them.

use crate::files::found;
use crate::http::xml_text::legal;
use crate::s3::errors::Result;
use crate::s3::key_walk::Selection;
use crate::s3::listing::{Encoding, page_size};
use crate::s3::payload::with_checksum;
use crate::s3::record::Record;
use crate::s3::{Store, time};
use s3s::dto;

impl Store<'_> {
    pub async fn list_parts(&self, input: dto::ListPartsInput) -> Result<dto::ListPartsOutput> {
        let upload = self.find_upload(&input.bucket, &input.key, &input.upload_id).await?;
        let limit = page_size(input.max_parts)?;
        let after = input.part_number_marker.unwrap_or(0);
        let names = self.tenant.dirs.names(&upload.dir).await?;
        let numbers: Vec<i32> = names
            .iter()
            .filter_map(|name| str::from_utf8(name).ok()?.parse().ok())
            .filter(|number| *number > after)
            .collect();

        let mut parts = Vec::new();
        for &number in numbers.iter().take(limit) {
            let Some(part) = upload.part(number, &self.tenant.attributes).await? else { continue };
            parts.push(dto::Part {
                part_number: Some(number),
                e_tag: Some(part.etag()),
                last_modified: Some(part.modified()),
                size: part.size().try_into().ok(),
                ..with_checksum!(part.checksum(), Part, Default::default())
            });
        }

        Ok(dto::ListPartsOutput {
            is_truncated: Some(limit > 0 && numbers.len() > limit),
            part_number_marker: Some(after),
            next_part_number_marker: parts.last().and_then(|part| part.part_number),
            parts: Some(parts),
            max_parts: limit.try_into().ok(),
            bucket: Some(legal(&input.bucket)),
            key: Some(legal(&input.key)),
            upload_id: Some(input.upload_id),
            owner: Some(self.owner()),
            storage_class: Some(dto::StorageClass::from_static("STANDARD")),
            ..Default::default()
        })
    }

    pub async fn list_multipart_uploads(
        &self,
        input: dto::ListMultipartUploadsInput,
    ) -> Result<dto::ListMultipartUploadsOutput> {
        let bucket = self.bucket_dir(&input.bucket).await?;
        let prefix = input.prefix.as_deref().unwrap_or_default();
        let delimiter = input.delimiter.as_deref().unwrap_or_default();
        let after = input.key_marker.as_deref().unwrap_or_default();
        let after_id = input.upload_id_marker.as_deref().unwrap_or_default();

        let selection = Selection { prefix, delimiter, after, limit: page_size(input.max_uploads)? };
        let encoding = Encoding::of(input.encoding_type.as_ref())?;

        // By key and id. A common prefix has no id.
        let mut rows = std::collections::BTreeMap::new();
        for (id, dir) in self.staging(&bucket).all().await? {
            let key = found(Record::load(&dir, &self.tenant.attributes).await)?.unwrap_or_default().key;
            let (key, id) =
                selection.common_prefix(&key).map_or((&key[..], id), |group| (group, String::new()));
            let is_later_upload_of_marker = key == after && !after_id.is_empty() && *id > *after_id;
            let is_after = key > after || is_later_upload_of_marker;
            if is_after && key.starts_with(prefix) && !self.has_expired(&dir) {
                rows.insert((key.to_owned(), id), time(dir.attr().btime));
            }
        }

        let mut output = dto::ListMultipartUploadsOutput {
            is_truncated: Some(selection.limit > 0 && rows.len() > selection.limit),
            max_uploads: selection.limit.try_into().ok(),
            prefix: encoding.unless_empty(prefix),
            delimiter: encoding.unless_empty(delimiter),
            key_marker: encoding.key(after),
            upload_id_marker: Some(legal(after_id)),
            bucket: Some(legal(&input.bucket)),
            encoding_type: input.encoding_type,
            ..Default::default()
        };

        for ((key, id), initiated) in rows.into_iter().take(selection.limit) {
            let key = encoding.key(&key);
            let owner = self.owner();
            output.next_key_marker = key.clone();
            output.next_upload_id_marker = Some(id.clone());
            if id.is_empty() {
                output.common_prefixes.get_or_insert_default().push(dto::CommonPrefix { prefix: key });
                continue;
            }

            output.uploads.get_or_insert_default().push(dto::MultipartUpload {
                key,
                upload_id: Some(id),
                initiated: Some(initiated),
                initiator: Some(dto::Initiator {
                    id: owner.id.clone(),
                    display_name: owner.display_name.clone(),
                }),
                owner: Some(owner),
                storage_class: Some(dto::StorageClass::from_static("STANDARD")),
                ..Default::default()
            });
        }

        Ok(output)
    }
}
