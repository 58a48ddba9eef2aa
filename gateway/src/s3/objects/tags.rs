//! An object's tags.

use crate::http::xml_text::legal;
use crate::s3::Store;
use crate::s3::errors::Result;
use crate::s3::record::Record;
use dfs_proto::tree::S3_TAGS_XATTR;
use s3s::dto;

impl Store<'_> {
    pub async fn get_object_tagging(
        &self,
        input: dto::GetObjectTaggingInput,
    ) -> Result<dto::GetObjectTaggingOutput> {
        let (_, selected, _) = self.open(&input.bucket, &input.key, input.version_id.as_deref()).await?;
        let tags = selected.object.record.tags.into_iter();
        Ok(dto::GetObjectTaggingOutput {
            tag_set: tags
                .map(|(key, value)| dto::Tag { key: Some(legal(&key)), value: Some(legal(&value)) })
                .collect(),
            version_id: selected.id,
        })
    }

    /// Returns the version's id.
    async fn replace_tags(
        &self,
        bucket: &str,
        key: &str,
        version: Option<&str>,
        tags: Vec<dto::Tag>,
    ) -> Result<Option<String>> {
        // Without the permission to read the record, the rest of it would be lost.
        let (bucket, ..) = self.open(bucket, key, version).await?;
        let copies = self.copies(&bucket, key, version).await?;

        let mut checked = Record::default();
        checked.set_tag_list(tags)?;
        if let Some(twin) = &copies.twin {
            let json = serde_json::to_vec(&checked.tags).expect("only strings");
            twin.inode.set_xattr(S3_TAGS_XATTR, Some(json.into())).await?;
        }
        if let Some(visible) = copies.visible {
            Record { tags: checked.tags, ..visible.record }.store(&visible.inode).await?;
        }
        Ok(copies.id)
    }

    pub async fn put_object_tagging(
        &self,
        input: dto::PutObjectTaggingInput,
    ) -> Result<dto::PutObjectTaggingOutput> {
        let version = input.version_id.as_deref();
        let version_id = self.replace_tags(&input.bucket, &input.key, version, input.tagging.tag_set).await?;
        Ok(dto::PutObjectTaggingOutput { version_id })
    }

    pub async fn delete_object_tagging(
        &self,
        input: dto::DeleteObjectTaggingInput,
    ) -> Result<dto::DeleteObjectTaggingOutput> {
        let version_id =
            self.replace_tags(&input.bucket, &input.key, input.version_id.as_deref(), Vec::new()).await?;
        Ok(dto::DeleteObjectTaggingOutput { version_id })
    }
}
