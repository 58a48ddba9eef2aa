//! ACLs. They are stored as modes and POSIX ACLs, so the masters enforce them, also for mounts and WebDAV.
//!
//! A request's grants add to a default ACL from `setfacl`, and `private` takes its place.

mod copies;
mod directories;
mod exposed;
mod grants;
mod posix;
mod public;
mod sharing;
mod trusted;
mod users;

pub use copies::Permissions;
pub use grants::{Grants, READ, WRITE};
pub use posix::{ALL, Access, SEARCH};
pub use trusted::Place;
pub use users::Users;

use super::Store;
use super::bucket::Bucket;
use super::errors::{Result, refuse};
use super::object::Object;
use super::record::Record;
use super::slot::Slot;
use crate::files::Draft;
use crate::http::text_header;
use dfs_client::Inode;
use directories::Management;
use grants::Grantee;
use hyper::HeaderMap;
use s3s::{S3Request, S3Response, dto};

const GRANT_HEADERS: [(&str, &str); 5] = [
    ("x-amz-grant-read", dto::Permission::READ),
    ("x-amz-grant-write", dto::Permission::WRITE),
    ("x-amz-grant-full-control", dto::Permission::FULL_CONTROL),
    ("x-amz-grant-read-acp", dto::Permission::READ_ACP),
    ("x-amz-grant-write-acp", dto::Permission::WRITE_ACP),
];

/// The ACL that a request names.
#[derive(Clone, Debug, Default)]
pub struct AclRequest {
    grants: Grants,
    /// False for no ACL, and for those that clients send by default.
    is_deliberate: bool,
    is_given: bool,
    /// It asks that nobody but the owner has access.
    is_private: bool,
}

impl AclRequest {
    /// Whether it takes the place of the permissions that a bucket would have.
    pub fn is_explicit(&self) -> bool {
        self.is_deliberate || self.is_private
    }

    pub fn is_deliberate(&self) -> bool {
        self.is_deliberate
    }
}

impl Store<'_> {
    /// From a request's headers or its document. `owner`: of what gets the ACL.
    async fn read_acl(
        &self,
        headers: &HeaderMap,
        document: Option<&dto::AccessControlPolicy>,
        (owner, bucket_owner): (u32, u32),
    ) -> Result<AclRequest> {
        let canned = text_header(headers, "x-amz-acl").filter(|name| !name.is_empty());
        let mut listed = document.and_then(|document| document.grants.clone()).unwrap_or_default();
        let has_grant_headers = GRANT_HEADERS.iter().any(|(name, _)| headers.contains_key(*name));
        let forms =
            [canned.is_some(), document.is_some(), has_grant_headers].into_iter().filter(|has| *has).count();
        if forms > 1 {
            refuse!(InvalidRequest, "An ACL is either canned, or in grant headers, or in the body.");
        }

        for (name, permission) in GRANT_HEADERS {
            for list in headers.get_all(name) {
                let grantees = grants::parse_grantees(&String::from_utf8_lossy(list.as_bytes()))?;
                let permission = Some(dto::Permission::from_static(permission));
                listed.extend(
                    grantees
                        .into_iter()
                        .map(|one| dto::Grant { grantee: Some(one), permission: permission.clone() }),
                );
            }
        }

        let mut grants = match canned {
            Some(name) => Grants::canned(name, bucket_owner)?,
            None if forms == 0 => Grants::default(),
            None => {
                self.resolve_grants(&listed, document.and_then(|document| document.owner.as_ref()), owner)
                    .await?
            }
        };
        // Root needs no grant.
        grants.0.retain(|grantee, _| ![Grantee::User(owner), Grantee::User(0)].contains(grantee));

        let is_default = matches!(canned, Some("private" | "bucket-owner-full-control"));
        let is_given = forms > 0;
        let is_private = is_given && grants.0.is_empty() && canned != Some("bucket-owner-full-control");
        Ok(AclRequest { grants, is_deliberate: is_given && !is_default, is_given, is_private })
    }

    async fn resolve_grants(
        &self,
        listed: &[dto::Grant],
        named_owner: Option<&dto::Owner>,
        owner: u32,
    ) -> Result<Grants> {
        let users = self.users().await?;
        let named_owner = named_owner.and_then(|owner| owner.id.as_deref());
        if named_owner.is_some_and(|id| users.find(id) != Some(Grantee::User(owner))) {
            refuse!(AccessDenied, "An ACL cannot change the owner.");
        }

        let mut grants = Grants::default();
        for grant in listed {
            let (Some(grantee), Some(permission)) = (&grant.grantee, &grant.permission) else {
                refuse!(MalformedACLError)
            };
            match users.resolve(grantee)? {
                Grantee::User(uid) if uid == owner => {}
                grantee => grants.add(grantee, grants::parse_permission(permission.as_str())?),
            }
        }
        Ok(grants)
    }

    /// The ACL of a new object.
    pub async fn object_acl(&self, bucket: &Bucket, headers: &HeaderMap) -> Result<AclRequest> {
        let mut request = self.read_acl(headers, None, (self.uid(), bucket.owner())).await?;
        public::screen(bucket, &mut request.grants)?;
        Ok(request)
    }

    /// The ACL of a new bucket.
    pub async fn bucket_acl(&self, headers: &HeaderMap) -> Result<AclRequest> {
        self.read_acl(headers, None, (self.uid(), self.uid())).await
    }

    /// Creates a bucket's directory. It is private, unless it inherits a default ACL or the request has grants.
    pub async fn make_bucket_dir(&self, root: &Inode, name: &str, request: &AclRequest) -> Result<()> {
        if !request.is_explicit() && Management::of(root).await? == Management::Foreign {
            let dir = root.make_dir(name.as_bytes(), 0).await?;
            return Ok(directories::mark(&dir).await?);
        }

        let dir = root.make_dir_with_mode(name.as_bytes(), 0o700).await?;
        directories::manage(&dir).await?;
        directories::mark(&dir).await?;
        if dir.attr().has_acl || !request.grants.0.is_empty() {
            Access::of_mode(0o700).with_grants(&request.grants, dir.attr()).store(&dir).await?;
        }
        Ok(())
    }

    pub async fn has_acl(&self, inode: &Inode, request: &AclRequest) -> Result<bool> {
        Ok(Access::load(inode).await?.to_grants(inode.attr()) == request.grants)
    }

    async fn describe_acl(&self, inode: &Inode) -> Result<(Option<dto::Owner>, Option<Vec<dto::Grant>>)> {
        let access = Access::load(inode).await?;
        let has_full_control =
            access.users.get(&self.uid()).is_some_and(|permission| permission | SEARCH == ALL);
        if !self.owns(inode) && !has_full_control {
            refuse!(AccessDenied, "Only the owner may read an ACL.");
        }

        let attr = inode.attr();
        let users = self.users().await?;
        Ok((Some(users.owner(attr.uid)), Some(users.describe(&access.to_grants(attr), attr.uid))))
    }

    pub async fn get_bucket_acl(&self, input: dto::GetBucketAclInput) -> Result<dto::GetBucketAclOutput> {
        let (owner, grants) = self.describe_acl(&self.bucket_dir(&input.bucket).await?).await?;
        Ok(dto::GetBucketAclOutput { grants, owner })
    }

    pub async fn put_bucket_acl(
        &self,
        S3Request { input, headers, .. }: S3Request<dto::PutBucketAclInput>,
    ) -> Result<S3Response<dto::PutBucketAclOutput>> {
        let bucket = self.own_bucket(&input.bucket).await?;
        let owners = (bucket.owner(), bucket.owner());
        let mut request = self.read_acl(&headers, input.access_control_policy.as_ref(), owners).await?;
        if !request.is_given {
            refuse!(MissingSecurityHeader, "The request has no ACL.");
        }

        public::screen(&bucket, &mut request.grants)?;
        self.set_bucket_grants(&bucket, &request.grants).await?;
        self.refresh_archive(&input.bucket).await?;
        Ok(S3Response::new(dto::PutBucketAclOutput {}))
    }

    pub async fn get_object_acl(&self, input: dto::GetObjectAclInput) -> Result<dto::GetObjectAclOutput> {
        let (_, selected) =
            self.select_to_read(&input.bucket, &input.key, input.version_id.as_deref()).await?;
        let (owner, grants) = self.describe_acl(&selected.object.inode).await?;
        Ok(dto::GetObjectAclOutput { grants, owner, ..Default::default() })
    }

    pub async fn put_object_acl(
        &self,
        S3Request { input, headers, .. }: S3Request<dto::PutObjectAclInput>,
    ) -> Result<S3Response<dto::PutObjectAclOutput>> {
        let bucket = self.bucket(&input.bucket).await?;
        let mut copies = self.copies(&bucket, &input.key, input.version_id.as_deref()).await?;
        if !self.owns(&copies.first().inode) {
            refuse!(AccessDenied, "Only the object's owner may change its ACL.");
        }

        let slot = self.slot(&bucket, &input.key)?;
        if copies.visible.is_none() {
            slot.reclaim_abandoned().await?;
            copies = self.copies(&bucket, &input.key, input.version_id.as_deref()).await?;
        }

        let first = &copies.first().inode;
        let document = input.access_control_policy.as_ref();
        let mut request = self.read_acl(&headers, document, (first.attr().uid, bucket.owner())).await?;
        if !request.is_given {
            refuse!(MissingSecurityHeader, "The request has no ACL.");
        }
        public::screen(&bucket, &mut request.grants)?;

        if slot.is_dir() {
            // An ACL of its own would govern the keys below it.
            refuse!(NotImplemented, "A key that ends with '/' has the ACL of its bucket.");
        }
        slot.check_reachable(first.attr().uid, &request.grants).await?;

        // A document lists all grants, also those that came from the default ACL.
        let mut base = private();
        if document.is_none() && !request.is_private {
            base = slot.default_access().await?.unwrap_or(base).within(&Access::load(first).await?, true);
        }
        let granted = |object: &Object| Record { granted: true, ..object.record.clone() };

        if let Some((twin, place)) = copies.twin.as_ref().zip(copies.twin_place.clone()) {
            let is_closed = slot.is_behind_closed_dir().await?;
            let access = if is_closed {
                private()
            } else {
                base.clone().with_grants(&request.grants, twin.inode.attr())
            };
            self.protect_twin(&twin.inode, &access).await?;
            if !twin.is_locked() {
                self.record_grants(&twin.inode, place, &request.grants).await?;
                granted(twin).store(&twin.inode).await?;
            }
        }
        if let Some(visible) = &copies.visible {
            base.with_grants(&request.grants, visible.inode.attr()).store(&visible.inode).await?;
            granted(visible).store(&visible.inode).await?;
            self.record_grants(&visible.inode, slot.file_place(), &request.grants).await?;
        }
        Ok(S3Response::new(dto::PutObjectAclOutput::default()))
    }
}

fn private() -> Access {
    Access::of_mode(0o600)
}

impl Slot<'_> {
    /// What the nearest directory's default ACL gives a new file.
    async fn default_access(&self) -> Result<Option<Access>> {
        let dir = crate::files::found(self.store.fs.inode(self.deepest_dir()).await)?;
        Ok(Access::load_default(dir.as_ref().unwrap_or(&self.bucket.dir)).await?.map(Access::for_file))
    }

    /// Refuses an ACL that this key cannot get.
    pub async fn check_acl(&self, request: &AclRequest) -> Result<()> {
        if !request.is_deliberate {
            return Ok(());
        }
        if !self.is_dir() {
            return self.check_reachable(self.store.uid(), &request.grants).await;
        }

        // An ACL of its own would govern the keys below it.
        if !self.store.has_acl(&self.bucket.dir, request).await? {
            refuse!(NotImplemented, "A key that ends with '/' has the ACL of its bucket.");
        }
        Ok(())
    }

    /// Gives a draft its owner and its permissions. Returns whether it has grants from S3.
    ///
    /// As on a mount, replacing a file needs the permission to write it, and keeps its permissions. In a
    /// managed bucket the bucket's ACL decides, and no object inherits permissions.
    pub async fn set_permissions(
        &self,
        draft: &Draft,
        old: Option<&Object>,
        request: &AclRequest,
    ) -> Result<bool> {
        self.check_acl(request).await?;
        if self.is_dir() {
            return Ok(false);
        }

        // The upload may have begun before the bucket got its ACL.
        let has_usual_mode = draft.file.stat().await?.mode & 0o777 == crate::files::FILE_MODE;
        let is_managed =
            (has_usual_mode || old.is_some()) && Management::of(&self.bucket.dir).await?.is_managed();
        let resets_acl = request.is_deliberate || is_managed;
        let mut ends_grants = false;

        if let Some(old) = old {
            let is_plainly_writable = self.store.owns(&old.inode) && old.inode.attr().mode >> 6 & WRITE != 0;
            if !is_managed && !is_plainly_writable {
                old.inode.check_writable().await?;
            }
            draft.file.inode().await?.inherit(&old.inode).await?;
            ends_grants = !resets_acl && self.ends_grants(old, request).await?;
        }
        if request.is_private {
            private().store(&draft.file.inode().await?).await?;
            return Ok(false);
        }
        if !resets_acl && !ends_grants && !request.is_given {
            return Ok(false);
        }

        // A file that root replaces keeps its owner.
        let file = draft.file.inode().await?;
        if request.is_deliberate && file.attr().uid != self.store.uid() {
            self.check_reachable(file.attr().uid, &request.grants).await?;
        }

        let base = match self.default_access().await? {
            default if resets_acl => default.unwrap_or_else(private),
            Some(default) => default.within(&Access::load(&file).await?, true),
            None if ends_grants => private(),
            None => Access::load(&file).await?,
        };
        base.with_grants(&request.grants, file.attr()).store(&file).await?;
        if request.grants.0.is_empty() {
            return Ok(false);
        }

        draft.sync().await?;
        self.store.record_grants(&file, self.file_place(), &request.grants).await?;
        Ok(true)
    }

    /// Whether the object that a request replaces has an ACL from S3, which the request does not repeat.
    async fn ends_grants(&self, old: &Object, request: &AclRequest) -> Result<bool> {
        // An upload by another protocol keeps the ACL, and loses the records.
        if Access::load(&old.inode).await?.anonymous() != 0 {
            return Ok(true);
        }
        // A grantee who may write the file could have cleared the flag.
        if !old.record.granted && old.inode.attr().mode & (WRITE << 3 | WRITE) == 0 {
            return Ok(false);
        }

        Ok(match self.store.trusted_record(&old.inode).await? {
            Some(record) => !request.is_given || record.grants_at(&self.file_place()) != request.grants,
            None => old.record.granted,
        })
    }
}

impl Access {
    fn lets_search(&self, grantee: Grantee, dir: &Inode) -> bool {
        let permission = match grantee {
            Grantee::User(uid) if uid == dir.attr().uid => Some(&self.owner),
            Grantee::Group(gid) if gid == dir.attr().gid => Some(&self.group),
            Grantee::User(uid) => self.users.get(&uid),
            Grantee::Group(gid) => self.groups.get(&gid),
            Grantee::Everyone | Grantee::Authenticated => None,
        };
        permission.unwrap_or(&self.other) & SEARCH != 0
    }

    fn lets_anonymous_read(&self) -> bool {
        self.anonymous() & READ != 0
    }
}
