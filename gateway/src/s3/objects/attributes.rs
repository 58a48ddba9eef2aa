//! `GetObjectAttributes`.

use crate::s3::Store;
use crate::s3::errors::{Result, refuse};
use crate::s3::listing::page_size;
use crate::s3::payload::{self, with_checksum};
use crate::s3::record::{Content, PARTS_MAX};
use s3s::dto::{self, ObjectAttributes as Attribute};

const KNOWN: [&str; 5] = [
    Attribute::CHECKSUM,
    Attribute::ETAG,
    Attribute::OBJECT_PARTS,
    Attribute::OBJECT_SIZE,
    Attribute::STORAGE_CLASS,
];

/// None: it was not uploaded in parts.
fn list_parts(content: &Content, after: i32, limit: usize) -> Option<dto::GetObjectAttributesParts> {
    let sizes: Vec<_> = content.part_sizes().take(PARTS_MAX).collect();
    let describe = |(number, size): (i32, &u64)| {
        let sum = content.part_checksums.get(number as usize - 1);
        let checksum = content.checksum.as_ref().zip(sum).map(|((name, _), sum)| (name.clone(), sum.clone()));
        dto::ObjectPart {
            part_number: Some(number),
            size: (*size).try_into().ok(),
            ..with_checksum!(checksum.as_ref(), ObjectPart, Default::default())
        }
    };

    let mut later = (1..).zip(&sizes).filter(|(number, _)| *number > after);
    let parts: Vec<_> = later.by_ref().take(limit).map(describe).collect();
    (!sizes.is_empty()).then(|| dto::GetObjectAttributesParts {
        is_truncated: Some(later.next().is_some()),
        max_parts: limit.try_into().ok(),
        next_part_number_marker: parts.last().and_then(|part| part.part_number),
        part_number_marker: Some(after),
        parts: Some(parts),
        total_parts_count: sizes.len().try_into().ok(),
    })
}

impl Store<'_> {
    pub async fn get_object_attributes(
        &self,
        input: dto::GetObjectAttributesInput,
    ) -> Result<dto::GetObjectAttributesOutput> {
        let lists = input.object_attributes.iter().map(Attribute::as_str);
        let wanted: Vec<_> = lists.flat_map(|list| list.split(',')).map(str::trim).collect();
        if !wanted.iter().all(|name| KNOWN.contains(name)) {
            refuse!(InvalidArgument, "The attributes are {}.", KNOWN.join(", "));
        }
        let limit = page_size(input.max_parts)?;

        let (_, selected, _) = self.open(&input.bucket, &input.key, input.version_id.as_deref()).await?;
        let object = &selected.object;
        let is_wanted = |name| wanted.contains(&name);

        let checksum = object.checksum().map(|checksum| payload::checksum_fields(Some(checksum)));
        let parts = list_parts(&object.content(), input.part_number_marker.unwrap_or(0), limit);
        Ok(dto::GetObjectAttributesOutput {
            checksum: checksum.filter(|_| is_wanted(Attribute::CHECKSUM)),
            e_tag: is_wanted(Attribute::ETAG).then(|| object.etag()),
            last_modified: Some(object.modified()),
            object_parts: parts.filter(|_| is_wanted(Attribute::OBJECT_PARTS)),
            object_size: object.size().try_into().ok().filter(|_| is_wanted(Attribute::OBJECT_SIZE)),
            storage_class: is_wanted(Attribute::STORAGE_CLASS)
                .then(|| dto::StorageClass::from_static("STANDARD")),
            version_id: selected.id,
            ..Default::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_listed_in_pages() {
        let content = Content { parts: vec![(4, 2), (2, 1)], ..Content::default() };
        let page = |after| list_parts(&content, after, 2).unwrap();
        assert_eq!((page(0).is_truncated, page(0).next_part_number_marker), (Some(true), Some(2)));
        assert_eq!((page(2).is_truncated, page(2).parts.unwrap()[0].size), (Some(false), Some(2)));
        assert!(list_parts(&Content::default(), 0, 2).is_none());
    }
}
