//! A bucket with its settings (docs/FORMATS.md).
//!
//! The settings are an attribute of a hidden file in the bucket. Any writer of the bucket could change an
//! attribute of the directory itself, and every upload would make a cached copy of it outdated.
//!
//! That file counts only if it belongs to the bucket's owner or to root. Its attribute is a JSON object: each
//! key is an S3 subresource such as `lifecycle`, with that XML document as its value. `born` is the file's
//! birth time as `SECONDS.NANOSECONDS`; if it differs, `lifecycle` and `object-lock` are ignored.
//! `transitionMinimumSize` is the value of `x-amz-transition-default-minimum-object-size`. `retainedSince` is
//! when the default retention began, in milliseconds; without it, the birth time counts.

use super::errors::{Result, refuse};
use super::slot::Attempts;
use super::{Store, key};
use crate::attributes::Attributes;
use crate::files::{Draft, FILE_MODE, found};
use crate::http::Failure;
use bytes::Bytes;
use dfs_client::bucket_marks::{BIRTH_KEY, COPY_XATTR, SETTINGS_XATTR, birth_of};
use dfs_client::v1::SetAttr;
use dfs_client::{ErrorCode, FsResult, Inode, Replacing};
use dfs_proto::limits::XATTR_VALUE_MAX;
use hyper::StatusCode;
use s3s::{dto, xml};
use std::collections::BTreeMap;
use std::time::Instant;

pub const SETTINGS_NAME: &[u8] = dfs_proto::tree::S3_SETTINGS;
/// The directory that has the bucket's versions.
pub const ARCHIVE_NAME: &[u8] = dfs_proto::tree::S3_ARCHIVE;
pub const OPEN_SETTINGS: &str = "Other users may write the bucket's settings: store its rules again.";
/// How often the settings are looked up again because they were replaced meanwhile.
const READS_MAX: usize = 16;

/// A setting, which is stored as its XML document.
pub trait Document: xml::Serialize + for<'x> xml::Deserialize<'x> + Sync {
    const NAME: &'static str;
}

macro_rules! documents {
    ($($name:literal: $type:ident,)*) => {
        $(impl Document for dto::$type {
            const NAME: &'static str = $name;
        })*
    };
}

documents! {
    "cors": CORSConfiguration,
    "encryption": ServerSideEncryptionConfiguration,
    "lifecycle": BucketLifecycleConfiguration,
    "object-lock": ObjectLockConfiguration,
    "ownershipControls": OwnershipControls,
    "publicAccessBlock": PublicAccessBlockConfiguration,
    "tagging": Tagging,
    "versioning": VersioningConfiguration,
}

pub fn parse_xml<T: for<'x> xml::Deserialize<'x>>(text: &str) -> Option<T> {
    T::deserialize(&mut xml::Deserializer::new(text.as_bytes())).ok()
}

fn format_xml(document: &impl Document) -> String {
    let mut text = Vec::new();
    document.serialize(&mut xml::Serializer::new(&mut text)).expect("written to memory");
    String::from_utf8_lossy(&text).into_owned()
}

/// Documents by their names. Those of a later release are kept.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Settings(BTreeMap<String, String>);

impl Settings {
    pub fn decode(json: &[u8]) -> Self {
        Self(serde_json::from_slice(json).unwrap_or_default())
    }

    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(&self.0).expect("only strings")
    }

    pub fn get<D: Document>(&self) -> Option<D> {
        parse_xml(self.0.get(D::NAME)?)
    }

    pub fn set<D: Document>(&mut self, document: Option<&D>) {
        self.set_text(D::NAME, document.map(format_xml));
    }

    pub fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub fn set_text(&mut self, name: &str, text: Option<String>) {
        match text {
            Some(text) => self.0.insert(name.to_owned(), text),
            None => self.0.remove(name),
        };
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Versioning {
    /// It was never enabled.
    Off,
    Enabled,
    Suspended,
}

pub struct Bucket {
    pub name: String,
    pub dir: Inode,
    pub settings: Settings,
    /// Also if it is not trusted.
    pub settings_file: Option<Inode>,
    pub versioning: Versioning,
    pub loaded_at: Instant,
}

fn is_from_owner(entry: &Inode, bucket: &Inode) -> bool {
    [bucket.attr().uid, 0].contains(&entry.attr().uid)
}

async fn read_settings(bucket: &Inode, attributes: &Attributes) -> FsResult<(Option<Inode>, Option<Bytes>)> {
    for _ in 0..READS_MAX {
        let file = found(bucket.child(SETTINGS_NAME).await)?;
        let Some(trusted) = file.as_ref().filter(|file| is_from_owner(file, bucket)) else {
            return Ok((file, None));
        };
        if let Some(json) = found(attributes.get(trusted, SETTINGS_XATTR).await)? {
            return Ok((file, json));
        }
    }
    Err(ErrorCode::ErrorBusy.into())
}

/// For the other protocols, which would remove a bucket's files and then fail at its hidden ones.
pub async fn check_removable(fs: &dfs_client::FileSystem, path: &[u8]) -> std::result::Result<(), Failure> {
    let mut pending = Vec::from_iter(fs.inode(path).await.ok().map(|top| (top, 0)));
    while let Some((dir, cookie)) = pending.pop() {
        if cookie == 0 {
            crate::files::refuse_snapshots(&dir).await?;
        }
        // The removal reports what it cannot read.
        let Ok(page) = dir.entries(cookie).await else { continue };
        pending.extend(page.entries.last().filter(|_| !page.end).map(|last| (dir.clone(), last.cookie)));

        for entry in page.entries {
            refuse_bucket_file(&entry.name)?;
            if entry.kind() == dfs_client::v1::Kind::Dir {
                pending.extend(found(dir.child(&entry.name).await)?.map(|below| (below, 0)));
            }
        }
    }
    Ok(())
}

/// Refuses the removal of a tree with an entry of this name, if only S3 can remove that.
pub fn refuse_bucket_file(name: &[u8]) -> std::result::Result<(), Failure> {
    if [SETTINGS_NAME, ARCHIVE_NAME].contains(&name) {
        let line = "A bucket here has S3 settings: delete it with an S3 client.";
        return Err(Failure::new(StatusCode::CONFLICT, line));
    }
    Ok(())
}

impl Bucket {
    pub async fn load(name: &str, dir: Inode, attributes: &Attributes) -> FsResult<Self> {
        let (settings_file, json) = read_settings(&dir, attributes).await?;
        let mut settings = json.map(|json| Settings::decode(&json)).unwrap_or_default();

        // A copy, or a restore into a live bucket, must neither bring back a rule nor end a default
        // retention.
        if settings.0.remove(BIRTH_KEY) != settings_file.as_ref().map(|file| birth_of(file.attr())) {
            settings.set::<dto::BucketLifecycleConfiguration>(None);
            settings.set::<dto::ObjectLockConfiguration>(None);
        }

        // Losing the settings must not make the next delete final.
        let status = settings.get::<dto::VersioningConfiguration>().and_then(|document| document.status);
        let versioning = match status {
            _ if dir.is_pinned() => Versioning::Enabled,
            Some(status) if status.as_str() == dto::BucketVersioningStatus::SUSPENDED => {
                Versioning::Suspended
            }
            Some(_) => Versioning::Enabled,
            None if found(dir.child(ARCHIVE_NAME).await)?.is_some() => Versioning::Enabled,
            None => Versioning::Off,
        };
        Ok(Self {
            name: name.to_owned(),
            dir,
            settings,
            settings_file,
            versioning,
            loaded_at: Instant::now(),
        })
    }

    pub fn has_object_lock(&self) -> bool {
        self.dir.is_pinned() || self.settings.0.contains_key(dto::ObjectLockConfiguration::NAME)
    }

    /// Whether others than the owner could have written the settings.
    pub fn has_open_settings(&self) -> bool {
        self.settings_file.as_ref().is_some_and(|file| file.attr().mode & 0o022 != 0)
    }

    pub fn owner(&self) -> u32 {
        self.dir.attr().uid
    }

    /// Whether this user's grants on an object may open it to users whom the bucket keeps out.
    pub fn may_be_shared_by(&self, uid: u32) -> bool {
        uid == self.owner() || uid == 0
    }

    /// Fails if they have changed since the bucket was loaded.
    pub async fn replace_settings(&self, settings: &Settings) -> Result<()> {
        if settings.0.is_empty() {
            let Some(old) = &self.settings_file else { return Ok(()) };
            return Ok(self.dir.unlink_unchanged(SETTINGS_NAME, old).await?);
        }
        self.store_settings(settings).await
    }

    async fn store_settings(&self, settings: &Settings) -> Result<()> {
        let draft = Draft::new(&self.dir).await?;
        let file = draft.file.inode().await?;
        let mut stored = settings.clone();
        stored.0.insert(BIRTH_KEY.to_owned(), birth_of(file.attr()));

        let json = stored.encode();
        if json.len() > XATTR_VALUE_MAX {
            refuse!(InvalidRequest, "A bucket's settings may have at most 64 KiB together.");
        }

        file.set_xattr(SETTINGS_XATTR, Some(json.into())).await?;
        // Every user of the bucket must obey them, whatever its default ACL is.
        file.set_xattr(dfs_proto::posix::acl::ACCESS, None).await?;
        file.set(SetAttr { mode: Some(FILE_MODE), ..SetAttr::default() }).await?;

        let mut placement = crate::placement::Placement::new(&draft);
        let replacing = self.settings_file.as_ref().map_or(Replacing::Nothing, Replacing::Unchanged);
        let placed = placement.place(&self.dir, SETTINGS_NAME, replacing).await;
        placement.finish().await;
        Ok(placed?)
    }
}

impl Store<'_> {
    pub async fn bucket_dir(&self, name: &str) -> Result<Inode> {
        key::check_name(name)?;
        let Some(dir) = found(self.fs.inode(format!("/{name}/")).await)? else {
            refuse!(NoSuchBucket, "The specified bucket does not exist.")
        };
        Ok(dir)
    }

    pub async fn bucket(&self, name: &str) -> Result<Bucket> {
        self.load_bucket(name, self.bucket_dir(name).await?).await
    }

    /// For a put. It must not be listed, because the version of its directory may be outdated.
    pub async fn bucket_to_change(&self, name: &str) -> Result<Bucket> {
        key::check_name(name)?;
        let dir = async { self.fs.inode("/").await?.child_to_change(name.as_bytes()).await };
        match found(dir.await)?.filter(Inode::is_dir) {
            Some(dir) => self.load_bucket(name, dir).await,
            None => self.bucket(name).await,
        }
    }

    pub async fn load_bucket(&self, name: &str, dir: Inode) -> Result<Bucket> {
        let bucket = Bucket::load(name, dir, &self.tenant.attributes).await?;
        if bucket.settings_file.is_none() || !bucket.settings.0.is_empty() {
            return Ok(bucket);
        }

        // They also bind a user from whom `chmod -R` has hidden them.
        let tenants = &self.gateway.tenants;
        let own = Bucket::load(name, tenants.own_inode(&bucket.dir).await?, &tenants.own_attributes).await?;
        Ok(Bucket { settings: own.settings, versioning: own.versioning, ..bucket })
    }

    /// A mount may remove the copy of a bucket only while that has nothing of its own.
    pub async fn adopt_copy(&self, bucket: &Bucket) -> Result<()> {
        let Some(settings) = &bucket.settings_file else { return Ok(()) };
        if found(self.tenant.attributes.get(settings, COPY_XATTR).await)?.flatten().is_none() {
            return Ok(());
        }

        // The settings come last, so that a repeated request still finds their mark.
        let dir = self.gateway.tenants.own_inode(&bucket.dir).await?;
        for name in [ARCHIVE_NAME, SETTINGS_NAME] {
            found(async { dir.child(name).await?.set_xattr(COPY_XATTR, None).await }.await)?;
        }
        Ok(())
    }

    pub fn owns(&self, inode: &Inode) -> bool {
        crate::files::owns(self.fs, inode)
    }

    pub async fn own_bucket(&self, name: &str) -> Result<Bucket> {
        let bucket = self.bucket(name).await?;
        if !self.owns(&bucket.dir) {
            refuse!(AccessDenied, "Only the bucket's owner may do this.");
        }
        Ok(bucket)
    }

    /// Stores or removes one setting. `check` sees the bucket that it is applied to.
    pub async fn configure_if<D: Document>(
        &self,
        name: &str,
        document: Option<&D>,
        check: impl Fn(&Bucket) -> Result<()> + Sync,
    ) -> Result<()> {
        let change = |bucket: &Bucket, settings: &mut Settings| {
            check(bucket)?;
            settings.set(document);
            Ok(())
        };
        self.change_settings::<D>(name, change).await
    }

    /// `change` replaces the document `D`, and what belongs to it.
    pub async fn change_settings<D: Document>(
        &self,
        name: &str,
        change: impl Fn(&Bucket, &mut Settings) -> Result<()> + Sync,
    ) -> Result<()> {
        let mut attempts = Attempts::new();
        loop {
            let bucket = self.own_bucket(name).await?;
            let mut settings = bucket.settings.clone();
            change(&bucket, &mut settings)?;

            // The new file would make rules trusted that another user may have written.
            let rules = dto::BucketLifecycleConfiguration::NAME;
            if bucket.has_open_settings() && D::NAME != rules && bucket.settings.0.contains_key(rules) {
                refuse!(InvalidBucketState, "{OPEN_SETTINGS}");
            }

            self.adopt_copy(&bucket).await?;

            // The trash must not keep deleted rules as the bucket's last settings, so an empty file follows
            // them.
            if settings.0.is_empty() && bucket.settings.0.contains_key(rules) {
                attempts.outcome(bucket.store_settings(&settings).await).await?;
                continue;
            }

            let has_empty_file = settings.0.is_empty() && bucket.settings_file.is_some();
            if settings == bucket.settings && !bucket.has_open_settings() && !has_empty_file {
                return Ok(());
            }

            if attempts.outcome(bucket.replace_settings(&settings).await).await?.is_some() {
                return Ok(());
            }
        }
    }

    pub async fn configure<D: Document>(&self, name: &str, document: Option<&D>) -> Result<()> {
        self.configure_if(name, document, |_| Ok(())).await
    }

    /// One setting, for the bucket's owner.
    pub async fn setting<D: Document>(&self, name: &str) -> Result<Option<D>> {
        Ok(self.own_bucket(name).await?.settings.get())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_is_read_and_unknown_documents_are_kept() {
        let stored = r#"{"later":"<A/>","versioning":"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"}"#;
        let mut settings = Settings::decode(stored.as_bytes());
        let versioning: dto::VersioningConfiguration = settings.get().unwrap();
        assert_eq!(versioning.status.as_ref().unwrap().as_str(), "Enabled");

        settings.set(Some(&versioning));
        assert_eq!(settings.encode(), stored.as_bytes());
        settings.set::<dto::VersioningConfiguration>(None);
        assert_eq!(settings.encode(), br#"{"later":"<A/>"}"#);
    }
}
