//! The folder of a new identity. It is created if it is missing, and handed over only if it is nobody's.
//! Either makes it private, unless a default ACL says who shares it.

use crate::console::messages::text;
use crate::files::{self, found};
use crate::http::{Failure, explain};
use dfs_client::users::{HOME_MODE, reason_to_keep};
use dfs_client::v1::SetAttr;
use dfs_client::{Cred, ErrorCode, FileSystem, FsResult, Inode, InodeNo, TEMPORARY_PREFIX};
use dfs_proto::posix::acl;

pub struct Folder {
    /// As root.
    fs: FileSystem,
    /// The owner of the folders that the admin makes in the console.
    admin_uid: u32,
    path: Vec<u8>,
    /// From the top down.
    created: Vec<Vec<u8>>,
}

impl Folder {
    pub fn new(admin: &FileSystem, path: &[u8]) -> Self {
        Self {
            fs: admin.as_user(Cred::default()),
            admin_uid: admin.cred().uid,
            path: path.into(),
            created: Vec::new(),
        }
    }

    pub async fn open(&self) -> Result<Inode, Failure> {
        let inode = self.fs.inode(&self.path).await?;
        if inode.is_dir() {
            Ok(inode)
        } else {
            Err(Failure::bad_request(format!("{} is not a folder.", text(&self.path))))
        }
    }

    pub async fn create_if_missing(&mut self) -> Result<(), Failure> {
        if found(self.fs.stat(&self.path).await)?.is_some() {
            return Ok(());
        }
        crate::console::files::check_new_path(&self.path)?;

        let mut dir = Vec::new();
        let names: Vec<_> = self.path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).collect();
        for (depth, name) in (1..).zip(&names) {
            let parent = files::join(&dir, b"");
            dir = files::join(&dir, name);
            if found(self.fs.stat(&dir).await)?.is_none() {
                // A default ACL overrides the umask.
                let mode = if depth == names.len() { HOME_MODE } else { files::DIR_MODE };
                self.fs.inode(parent).await?.make_dir(name, !mode & 0o777).await?;
                self.created.push(dir.clone());
            }
        }
        Ok(())
    }

    /// Stops at the first folder that cannot be removed, which [`Folder::describe_created`] then names.
    pub async fn remove_created(&mut self) {
        // With the slash, a file that has taken the name is safe.
        while let Some(dir) = self.created.last()
            && self.fs.remove(files::join(dir, b"")).await.is_ok()
        {
            self.created.pop();
        }
    }

    pub fn describe_created(&self) -> Option<String> {
        self.created.last().map(|dir| format!("The folder {} was created.", text(dir)))
    }

    async fn admits_uploads(&self, dir: &Inode, user: &Cred) -> FsResult<bool> {
        let check = async {
            let dir = self.fs.as_user(user.clone()).inode_by_number(InodeNo(dir.attr().ino)).await?;
            dir.check_writable().await?;
            // The lookup of any name needs the search permission.
            found(dir.child(TEMPORARY_PREFIX.as_bytes()).await)
        };

        let refusals = [ErrorCode::ErrorAccess, ErrorCode::ErrorNotPermitted, ErrorCode::ErrorReadOnly];
        match check.await {
            Err(error) if refusals.contains(&error.code) => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Lets `user` upload if that takes nothing from anybody. `neighbour`: another identity with this folder.
    pub async fn hand_over(&self, dir: &Inode, user: &Cred, neighbour: Option<&str>, report: &mut Report) {
        let shown = text(&self.path);
        let Cred { uid, gid, .. } = *user;

        let find_obstacle = async {
            let is_new_for_user = !self.created.is_empty() && dir.attr().uid != uid;
            if !is_new_for_user && self.admits_uploads(dir, user).await? {
                return Ok(None);
            }
            if let Some(reason) = reason_to_keep(dir, self.admin_uid, neighbour).await? {
                return Ok(Some(format!("The folder was left as it is, because {reason}.")));
            }

            let mode = has_default_permissions(dir).await?.then_some(HOME_MODE);
            dir.set(SetAttr { uid: Some(uid), gid: Some(gid), mode, ..SetAttr::default() }).await?;
            report.done.push(format!("The empty folder {shown} now belongs to user {uid}:{gid}."));
            let is_ready = self.admits_uploads(dir, user).await?;
            FsResult::Ok((!is_ready).then(|| "The folder's permissions forbid it.".to_owned()))
        };

        let obstacle = find_obstacle.await.unwrap_or_else(|error| Some(explain(&error)));
        report.warnings.extend(obstacle.map(|obstacle| {
            format!(
                "User {uid}:{gid} cannot upload to {shown}. {obstacle} \
                 In Files, change its owner or permissions, or those of a folder in it."
            )
        }));
    }
}

/// Whether nobody has chosen who may enter a folder.
async fn has_default_permissions(dir: &Inode) -> FsResult<bool> {
    Ok(dir.attr().mode & 0o7777 == files::DIR_MODE
        && dir.xattr(acl::DEFAULT).await?.is_none()
        && dir.xattr(acl::ACCESS).await?.is_none())
}

/// What happened besides the creation of the identity, in sentences.
#[derive(Default)]
pub struct Report {
    pub done: Vec<String>,
    pub warnings: Vec<String>,
}
