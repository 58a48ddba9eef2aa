//! New folders, and uploads in one request.

use super::walk::{Node, at};
use crate::console::messages::{Form, Json, Reply, text};
use crate::console::request::request;
use crate::console::user::User;
use crate::files::{self, Draft, found};
use crate::http::Failure;
use dfs_client::{ErrorCode, FileSystem, FsResult, Inode, TEMPORARY_PREFIX};
use hyper::StatusCode;
use schemars::JsonSchema;
use serde::Serialize;

/// Refuses to create a name that listings would hide.
pub fn check_new_path(path: &[u8]) -> Result<(), Failure> {
    if files::is_reserved(path) {
        return Err(Failure::bad_request(format!("Names that begin with {TEMPORARY_PREFIX} are reserved.")));
    }
    Ok(())
}

/// The last part of a path that exists.
pub async fn nearest(fs: &FileSystem, mut path: &[u8]) -> FsResult<Node> {
    while path != b"/" && found(fs.stat(path).await)?.is_none() {
        path = files::parent(path);
    }
    Ok(Node { path: path.to_vec(), inode: fs.inode(path).await? })
}

/// Creates the folders of a path, and then takes a last step. They stay after a failure, because concurrent
/// uploads may use them.
pub async fn with_folders(
    fs: &FileSystem,
    dir: &[u8],
    last_step: impl Future<Output = FsResult<()>>,
) -> Result<(), Failure> {
    let before = nearest(fs, dir).await?;
    let steps = async {
        files::make_dirs(fs, dir).await.map_err(at(dir))?;
        last_step.await
    };
    let Err(error) = steps.await else { return Ok(()) };

    let failure = Failure::from(error);
    if before.path != dir
        && let Ok(now) = nearest(fs, dir).await
        && now.path != before.path
    {
        return Err(failure.after(format!("Only the folder {} was created.", text(&now.path))));
    }
    Err(failure)
}

request! {
    pub struct MkdirRequest {
        /// The new folder.
        path: Vec<u8>,
        /// As with `mkdir -p`.
        parents: bool,
    }
}

pub async fn mkdir(User { fs, .. }: User, Form(MkdirRequest { path, parents }): Form<MkdirRequest>) -> Reply {
    check_new_path(&path)?;
    if parents {
        let is_folder = async { fs.stat(files::join(&path, b"")).await.map(drop) };
        with_folders(&fs, &path, is_folder).await?;
    } else {
        fs.stat(files::join(files::parent(&path), b"")).await?;
        files::make_dir(&fs, &path).await.map_err(at(&path))?;
    }
    Ok(Json(()))
}

request! {
    pub struct UploadRequest {
        /// The file.
        pub path: Vec<u8>,
        /// Replaces a file of this name. Otherwise that gives status 409.
        pub replace: bool,
    }
}

impl UploadRequest {
    /// Returns the file that is to be replaced. Publishing checks the name again, atomically.
    pub async fn check(&self, fs: &FileSystem) -> Result<Option<Inode>, Failure> {
        check_new_path(&self.path)?;
        let refusal = match found(fs.inode(&self.path).await)? {
            None if !self.path.ends_with(b"/") => return Ok(None),
            Some(_) if !self.replace => {
                return Err(Failure::new(StatusCode::CONFLICT, "A file of this name exists."));
            }
            Some(old) if old.is_file() => {
                old.check_writable().await.map_err(at(&self.path))?;
                return Ok(Some(old));
            }
            Some(old) if !old.is_dir() => ErrorCode::ErrorExists,
            _ => ErrorCode::ErrorIsDir,
        };
        Err(at(&self.path)(refusal.into()).into())
    }
}

#[derive(Serialize, JsonSchema)]
pub struct Uploaded {
    size: u64,
}

pub async fn upload(
    user: User,
    Form(request): Form<UploadRequest>,
    body: axum::body::Body,
) -> Reply<Uploaded> {
    request.check(&user.fs).await?;
    user.store(vec![request.path.clone()], receive(user.clone(), request, body)).await
}

async fn receive(
    User { fs, own_files, .. }: User,
    request: UploadRequest,
    body: axum::body::Body,
) -> Reply<Uploaded> {
    // Missing folders would inherit what the draft inherits, so they can wait until it is complete.
    let dir = files::parent(&request.path);
    let mut draft = Draft::new(&nearest(&fs, dir).await?.inode).await?;
    draft.append_body(s3s::Body::http_body_unsync(body), |_| {}).await?;
    draft.sync().await?;
    own_files.add(&draft.file.inode().await?);

    with_folders(&fs, dir, draft.file.publish(&request.path, request.replace)).await?;
    Ok(Json(Uploaded { size: draft.size }))
}
