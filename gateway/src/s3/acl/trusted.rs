//! The trusted record: what S3 has granted on a file, and where the file was then (docs/FORMATS.md).
//!
//! The gateway opens files for other users on the strength of it. Any writer of a file can change the object's
//! record, so this is an attribute that only root can set.
//!
//! The record is JSON. `grants` has pairs of a grantee (`"everyone"`, `"authenticated"`, `{"user": UID}`,
//! `{"group": GID}`) and 4 to read, 2 to write, or 6. It is written at every level. Away from its place a
//! file has no grants, and a sealed version is closed to all but its owner. Without the attribute, a file's
//! ACL counts as its grants if its record has `granted` and only its owner may write it.

use super::grants::{Grantee, Grants, WRITE};
use super::posix::Access;
use crate::files::Draft;
use crate::s3::Store;
use crate::s3::bucket::Bucket;
use crate::s3::object::Object;
use crate::s3::record::Record;
use crate::s3::slot::Slot;
use dfs_client::{FsResult, Inode};
use s3s::crypto::{Checksum, Md5};
use serde::{Deserialize, Serialize};

/// The number is the format's version.
const XATTR: &[u8] = b"trusted.s3.grants.v1";

/// A file's path in its bucket.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Place {
    /// A renamed bucket keeps its inode.
    inode: u64,
    /// A copy of the bucket, such as a mirror's, keeps its name and its owner.
    name: String,
    owner: u32,
    /// Its MD5.
    path: String,
}

impl Place {
    pub fn new(bucket: &Bucket, path: impl AsRef<[u8]>) -> Self {
        Self {
            inode: bucket.dir.attr().ino,
            name: bucket.name.clone(),
            owner: bucket.owner(),
            path: hex::encode(Md5::checksum(path.as_ref())),
        }
    }

    fn is_same(&self, other: &Self) -> bool {
        let is_copy = self.name == other.name && self.owner == other.owner;
        self.path == other.path && (self.inode == other.inode || is_copy)
    }
}

#[derive(Serialize, Deserialize)]
pub struct TrustedRecord {
    place: Place,
    grants: Vec<(Grantee, u32)>,
}

impl TrustedRecord {
    pub fn is_at(&self, place: &Place) -> bool {
        self.place.is_same(place)
    }

    /// A file that is moved brings no grantee along.
    pub fn grants_at(&self, place: &Place) -> Grants {
        if self.is_at(place) { Grants(self.grants.iter().copied().collect()) } else { Grants::default() }
    }
}

/// Whether only its owner can have written the object's record of a file with these grants.
pub(super) fn has_one_writer(grants: &Grants) -> bool {
    grants.0.values().all(|permission| permission & WRITE == 0)
}

impl Store<'_> {
    pub async fn trusted_record(&self, file: &Inode) -> FsResult<Option<TrustedRecord>> {
        let tenants = &self.gateway.tenants;
        let stored = tenants.own_attributes.get(&tenants.own_inode(file).await?, XATTR).await?;
        Ok(stored.and_then(|json| serde_json::from_slice(&json).ok()))
    }

    /// The masters must know the file, so a draft needs a sync first.
    pub async fn record_grants(&self, file: &Inode, place: Place, grants: &Grants) -> FsResult<()> {
        let record = TrustedRecord { place, grants: grants.0.clone().into_iter().collect() };
        let json = serde_json::to_vec(&record).expect("only strings and numbers");
        self.gateway.tenants.own_inode(file).await?.set_xattr(XATTR, Some(json.into())).await
    }

    /// A file's whole ACL, if the object's record says that S3 has set it. Release 0.3.0 has stored no more.
    pub(super) async fn claimed_grants(&self, file: &Inode) -> FsResult<Grants> {
        let tenants = &self.gateway.tenants;
        if !Record::load(&tenants.own_inode(file).await?, &tenants.own_attributes).await?.granted {
            return Ok(Grants::default());
        }
        Ok(Access::load(file).await?.to_grants(file.attr()))
    }

    /// What S3 has granted on a file.
    pub async fn grants_of(&self, file: &Inode, place: &Place) -> FsResult<Grants> {
        if let Some(record) = self.trusted_record(file).await? {
            return Ok(record.grants_at(place));
        }

        let claimed = self.claimed_grants(file).await?;
        Ok(if has_one_writer(&claimed) { claimed } else { Grants::default() })
    }
}

impl Slot<'_> {
    /// Of the file that has the key.
    pub fn file_place(&self) -> Place {
        Place::new(self.bucket, self.key)
    }

    /// For a copy of a version that is about to get the key. Grants do not pass to another owner.
    pub async fn carry_grants(&self, version: &Object, place: &Place, copy: &Draft) -> FsResult<()> {
        if !version.record.granted {
            return Ok(());
        }

        copy.sync().await?;
        let file = copy.file.inode().await?;
        let mut grants = Grants::default();
        if file.attr().uid == version.inode.attr().uid {
            grants = self.store.grants_of(&version.inode, place).await?;
        }
        self.store.record_grants(&file, self.file_place(), &grants).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_holds_at_its_path_in_a_renamed_or_copied_bucket() {
        let stored = concat!(
            r#"{"place":{"inode":7,"name":"b","owner":1,"path":"0f"},"#,
            r#""grants":[["everyone",4],[{"user":2},6]]}"#,
        );
        let record: TrustedRecord = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), stored);

        let own = || record.place.clone();
        for (place, count) in [
            (Place { name: "renamed".into(), ..own() }, 2),
            (Place { inode: 8, ..own() }, 2),
            (Place { inode: 8, owner: 2, ..own() }, 0),
            (Place { inode: 8, name: "other".into(), ..own() }, 0),
            (Place { path: "1f".into(), ..own() }, 0),
        ] {
            assert_eq!(record.grants_at(&place).0.len(), count, "{place:?}");
        }
    }
}
