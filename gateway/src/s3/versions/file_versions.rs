//! The versions that the masters keep of a file with `dfs set --versions`. They end with their file, so they are
//! not S3's versioning. A bucket without that lists them, and any bucket serves them.
//!
//! An id is `NUMBER-BIRTH`, with the time at which the inode was created, because numbers start again when a
//! file is deleted and put again.
//!
//! The masters delete no single version. S3 hides it instead, by an entry in the record of the key's file, which
//! each put carries over. When the latest version is deleted, a copy of its predecessor replaces the file, and
//! another entry shows that copy under the predecessor's id.

use super::label::NULL_ID;
use crate::files::found;
use crate::placement::Placement;
use crate::s3::acl::Access;
use crate::s3::bucket::Versioning;
use crate::s3::conditions::Preconditions;
use crate::s3::errors::{Result, refuse};
use crate::s3::object::Object;
use crate::s3::record::{Record, state};
use crate::s3::slot::Slot;
use dfs_client::{Attr, ErrorCode, FsError, FsResult, Inode, Replacing};
use dfs_proto::FeatureLevel;
use std::collections::{BTreeMap, HashSet};

/// See [`Record::version_ids`].
type Ids = BTreeMap<String, String>;
const DELETED: &str = "";

/// Names content that may have no number yet.
fn content_key(attr: &Attr) -> String {
    let (size, seconds, nanos) = state(attr);
    format!("{}-{size:x}-{seconds:x}{nanos:08x}", format_id(0, attr))
}

/// The id that S3 shows for what the masters know as `id`.
fn shown_id<'i>(ids: &'i Ids, id: &'i str, attr: &Attr) -> &'i str {
    ids.get(id).or_else(|| ids.get(&content_key(attr))).map_or(id, String::as_str)
}

/// The entries once a version is deleted. Those of versions that have expired are dropped.
fn without(ids: &Ids, kept: &[(&str, &Attr)], deleted: &str) -> Ids {
    let mut left = Ids::new();
    for &(id, attr) in kept {
        let shown = shown_id(ids, id, attr);
        let shown = if shown == deleted { DELETED } else { shown };
        if shown != id {
            left.insert(if id == NULL_ID { content_key(attr) } else { id.to_owned() }, shown.to_owned());
        }
    }
    left
}

impl Slot<'_> {
    /// Deletes one of a file's versions. True: it is the only one, so the caller removes the file instead.
    pub async fn delete_file_version(
        &self,
        live: &Object,
        id: &str,
        conditions: &Preconditions,
    ) -> Result<bool> {
        let kept = found(live.kept_versions().await)?.unwrap_or_default();
        let shown = live.shown(&kept);
        let Some(at) = shown.iter().position(|(shown, _)| shown == id) else { return Ok(false) };
        if shown.len() == 1 {
            return Ok(true);
        }
        if self.bucket.versioning != Versioning::Off {
            refuse!(
                NotImplemented,
                "With versioning, a version from `dfs set --versions` cannot be deleted."
            );
        }

        // A gateway of release 0.3.0 would show the version again.
        if self.store.fs.feature_level() < FeatureLevel::V8 {
            refuse!(
                NotImplemented,
                "Deleting a version from `dfs set --versions` needs feature level 8: run `dfs cluster upgrade`."
            );
        }

        // Without the permission to read the record, the rest of it would be lost.
        live.inode.read().await?;
        live.inode.check_writable().await?;
        conditions.check(&self.load_file_version(&shown[at].1).await?).await?;

        let kept: Vec<_> = kept.iter().map(|(id, inode)| (id.as_str(), inode.attr())).collect();
        let version_ids = without(&live.record.version_ids, &kept, id);
        if at == 0 {
            self.bring_back(live, &shown[1], version_ids).await?;
        } else {
            Record { version_ids, ..live.record.clone() }.store(&live.inode).await?;
        }
        Ok(false)
    }

    async fn load_file_version(&self, inode: &Inode) -> FsResult<Object> {
        let object = Object::load(inode.clone(), &self.store.tenant.attributes).await?;
        object.ok_or_else(|| FsError::from(ErrorCode::ErrorStale))
    }

    /// Replaces the file by a copy of a version, which permits no more than either of them.
    async fn bring_back(
        &self,
        live: &Object,
        (id, inode): &(String, Inode),
        mut version_ids: Ids,
    ) -> Result<()> {
        let version = self.load_file_version(inode).await?;
        let modified = version.mtime().unwrap_or_default();
        let mut draft = self.create_draft().await?;
        draft.append_range(&inode.read().await?, 0..version.size()).await?;

        version_ids.insert(content_key(&draft.stamp(modified).await?), id.clone());
        let mut record = Record { version_ids, ..version.record.clone() };
        record.attach(&draft, version.content(), modified).await?;

        draft.file.inode().await?.inherit(&live.inode).await?;
        let copy = draft.file.inode().await?;
        let is_same_group = copy.attr().gid == inode.attr().gid;
        Access::load(&copy).await?.within(&Access::load(inode).await?, is_same_group).store(&copy).await?;
        self.carry_grants(&version, &self.file_place(), &draft).await?;

        let dir = self.make_dirs().await?;
        let mut placement = Placement::new(&draft);
        let published = self.publish(&dir, &mut placement, &record, Replacing::Unchanged(&live.inode)).await;
        placement.finish().await;
        published
    }
}

impl Object {
    /// Its versions with their ids, from the current one to the oldest.
    pub async fn file_versions(&self) -> FsResult<Vec<(String, Inode)>> {
        Ok(self.shown(&self.kept_versions().await?))
    }

    fn shown(&self, kept: &[(String, Inode)]) -> Vec<(String, Inode)> {
        let mut seen = HashSet::new();
        let mut versions = Vec::new();
        for (id, inode) in kept {
            let id = match shown_id(&self.record.version_ids, id, inode.attr()) {
                DELETED if versions.is_empty() => NULL_ID,
                DELETED => continue,
                shown => shown,
            };
            if seen.insert(id) {
                versions.push((id.to_owned(), inode.clone()));
            }
        }
        versions
    }

    /// The same as the masters know them.
    async fn kept_versions(&self) -> FsResult<Vec<(String, Inode)>> {
        let live = self.inode.attr();
        let is_versioned = live.versions > 0 && self.inode.is_file();
        let mut kept = if is_versioned { self.inode.history().await? } else { Vec::new() };

        let is_current = |attr: &Attr| attr.btime == live.btime && state(attr) == state(live);
        let current_id = match kept.pop_if(|(_, newest)| is_current(newest.attr())) {
            Some((version, inode)) => format_id(version.number, inode.attr()),
            None => NULL_ID.to_owned(),
        };

        let mut versions = vec![(current_id, self.inode.clone())];
        for (version, inode) in kept.into_iter().rev() {
            versions.push((format_id(version.number, inode.attr()), inode));
        }
        Ok(versions)
    }

    pub async fn file_version_id(&self) -> FsResult<Option<String>> {
        Ok(self.file_versions().await?.into_iter().next().map(|(id, _)| id).filter(|id| id != NULL_ID))
    }
}

pub fn format_id(number: u64, attr: &Attr) -> String {
    let born = attr.btime.unwrap_or_default();
    format!("{number}-{:x}{:08x}", born.seconds, born.nanos)
}

/// Orders ids by age. One without a number is the current content, and so the newest.
pub fn number(id: &str) -> u64 {
    id.split_once('-').and_then(|(number, _)| number.parse().ok()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_client::v1::Timestamp;

    #[test]
    fn a_version_id_has_its_number_and_its_birth() {
        let attr = Attr { btime: Some(Timestamp { seconds: 255, nanos: 1 }), ..Attr::default() };
        assert_eq!(format_id(10, &attr), "10-ff00000001");
        assert_eq!(["9-f", "10-0", NULL_ID].map(number), [9, 10, u64::MAX]);
    }

    #[test]
    fn deleting_a_version_hides_its_copy_and_no_other() {
        let [copy, old] = [1, 2].map(|size| Attr { size, ..Attr::default() });
        let ids = Ids::from([(content_key(&copy), "2-a".into()), ("0-expired".into(), DELETED.into())]);
        let kept = [("4-a", &copy), ("2-a", &old), ("1-a", &old)];

        let left = without(&ids, &kept, "2-a");
        assert_eq!(kept.map(|(id, attr)| shown_id(&left, id, attr)), [DELETED, DELETED, "1-a"]);
        assert_eq!(left.len(), 2);
    }
}
