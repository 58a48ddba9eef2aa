//! Uploads in pieces, which continue after an interruption, through any gateway.
//!
//! The pieces go to a part: a file with a reserved name beside the target. Its name follows from the request,
//! so there is no other state. A piece is acknowledged when it is durable, and only then does the next one
//! begin. Only the last piece of a part can therefore have gaps, and an upload resumes with that one.

use super::create::{UploadRequest, nearest, with_folders};
use super::selection::check_changeable;
use super::walk::at;
use crate::console::messages::{Form, Json, PathRequest, Reply, text};
use crate::console::request::request;
use crate::console::user::User;
use crate::files::{self, Draft, PART_PREFIX, found};
use crate::http::{Failure, Field};
use crate::s3::Permissions;
use aws_lc_rs::digest::{SHA256, digest};
use axum::body::Body;
use dfs_client::{File, FileSystem, Inode, Replacing};
use dfs_proto::limits::NAME_MAX;
use futures::StreamExt;
use hyper::StatusCode;
use schemars::JsonSchema;
use serde::Serialize;
use std::ops::Range;

const PIECE: u64 = 8 << 20;
const DIGEST_BYTES: usize = 16;

request! {
    pub struct Source {
        /// The size of the whole file.
        size: Field<u64>,
        /// A checksum of the whole file. Pieces with the same one are taken to be of the same content.
        fingerprint: String,
    }
}

request! {
    pub struct PieceRequest {
        /// The `offset` of the last response. After a failure, ask for it again with GET.
        offset: Field<u64>,
    }
}

#[derive(Debug, PartialEq, Serialize, JsonSchema)]
pub struct NextPiece {
    offset: u64,
    /// 0: the file is complete.
    length: u64,
}

impl NextPiece {
    fn at(offset: u64, size: u64) -> Self {
        Self { offset, length: PIECE.min(size - offset) }
    }

    fn after_interruption(stored: u64, size: u64) -> Self {
        Self::at(stored.saturating_sub(1) / PIECE * PIECE, size)
    }
}

fn part_name(identity: u64, name: &[u8], size: u64, fingerprint: &str) -> String {
    let upload = [name, format!("/{identity}/{size}/{fingerprint}").as_bytes()].concat();
    let digest = hex::encode(&digest(&SHA256, &upload).as_ref()[..DIGEST_BYTES]);

    let mut part = format!("{PART_PREFIX}{digest}-{}", text(name));
    part.truncate(part.floor_char_boundary(NAME_MAX));
    part
}

/// As much of the target's name as its part's name has.
pub fn target_name(part: &str) -> &str {
    part.get(PART_PREFIX.len() + 2 * DIGEST_BYTES + 1..).unwrap_or(part)
}

struct Upload {
    fs: FileSystem,
    target: UploadRequest,
    size: u64,
    part_path: Vec<u8>,
    part: Option<Inode>,
    replaced: Option<Inode>,
}

impl Upload {
    async fn find(
        User { fs, tenant, .. }: User,
        target: UploadRequest,
        source: Source,
    ) -> Result<Self, Failure> {
        let Some(size @ 1..) = source.size?.filter(|_| !source.fingerprint.is_empty()) else {
            return Err(Failure::bad_request("Expected a `size` above 0, and a `fingerprint`."));
        };
        let replaced = target.check(&fs).await?;

        let (dir, name) = files::split(&target.path);
        let part_name = part_name(tenant.delegation.identity.id, name, size, &source.fingerprint);
        let part_path = files::join(dir, part_name.as_bytes());
        let part = found(fs.inode(&part_path).await)?;

        // In a shared folder, another user could have prepared the name.
        let is_intact = |part: &Inode| {
            let attr = part.attr();
            // Root gives a complete part to the owner of the replaced file, and may be interrupted then.
            let is_handed_over = fs.cred().is_root()
                && attr.size == size
                && replaced.as_ref().is_some_and(|old| old.attr().uid == attr.uid);
            part.is_file() && (is_own(&fs, part) || is_handed_over) && attr.nlink == 1 && attr.size <= size
        };
        if !part.iter().all(is_intact) {
            return Err(Failure::bad_request("The unfinished upload of this file was changed: discard it."));
        }
        Ok(Self { fs, target, size, part_path, part, replaced })
    }

    fn stored(&self) -> u64 {
        self.part.as_ref().map_or(0, |part| part.attr().size)
    }

    /// Returns the nearest folder that exists, if the rest of the upload may go there.
    async fn check_room(&self) -> Result<Inode, Failure> {
        let dir = nearest(&self.fs, files::parent(&self.part_path)).await?;
        check_changeable(&dir.inode).await.map_err(at(&dir.path))?;

        dir.inode.check_quotas(self.size - self.stored(), 0).await?;
        Ok(dir.inode)
    }

    async fn create_part(&self) -> Result<File, Failure> {
        let file = Draft::new(&self.check_room().await?).await?.file;
        let part = file.inode().await?;
        if let Some(old) = &self.replaced {
            Permissions::of(old).await?.restrict(&part).await?;
        }

        let (dir, name) = files::split(&self.part_path);
        let link = async { self.fs.inode(dir).await?.link(&part, name).await.map(drop) };
        with_folders(&self.fs, dir, link).await?;
        Ok(file)
    }

    async fn publish(&self, file: &File) -> Result<(), Failure> {
        let (dir, name) = files::split(&self.target.path);
        let (_, part_name) = files::split(&self.part_path);
        let dir = self.fs.inode(dir).await?;
        let part = dir.child(part_name).await?;
        if part.attr().ino != file.stat().await?.ino {
            return Err(Failure::new(StatusCode::GONE, "The upload was discarded."));
        }

        let mut replacing = Replacing::Nothing;
        if let Some(old) = self.target.check(&self.fs).await? {
            part.take_over_from(&old).await?;
            replacing = Replacing::Anything;
        }
        dir.rename(part_name, name, replacing).await.map_err(at(&self.target.path))?;
        file.keep_version().await.map_err(|error| Failure::from(error).after("The file was uploaded."))
    }
}

pub async fn locate(
    user: User,
    Form(target): Form<UploadRequest>,
    Form(source): Form<Source>,
) -> Reply<NextPiece> {
    let upload = Upload::find(user, target, source).await?;
    upload.check_room().await?;
    Ok(Json(NextPiece::after_interruption(upload.stored(), upload.size)))
}

pub async fn store(
    user: User,
    Form(target): Form<UploadRequest>,
    Form(source): Form<Source>,
    Form(piece): Form<PieceRequest>,
    body: Body,
) -> Reply<NextPiece> {
    let upload = Upload::find(user.clone(), target, source).await?;
    let offset = piece.offset?.unwrap_or(0);
    if !offset.is_multiple_of(PIECE) || offset > upload.stored() || offset == upload.size {
        return Err(Failure::bad_request("The upload was discarded, or does not continue at this offset."));
    }

    let file = match &upload.part {
        Some(part) => part.edit().await?,
        None => upload.create_part().await?,
    };
    let end = offset + NextPiece::at(offset, upload.size).length;
    let received = receive(&file, offset..end, body).await;
    let synced = file.sync().await;
    file.skip_version();
    received?;
    synced?;

    let next = NextPiece::at(end, upload.size);
    if end == upload.size {
        user.own_files.add(&file.inode().await?);
        user.store(vec![upload.target.path.clone()], async move { upload.publish(&file).await }).await?;
    } else {
        // A release in the background would keep a version of the next piece.
        file.close().await?;
    }
    Ok(Json(next))
}

async fn receive(file: &File, mut range: Range<u64>, body: Body) -> Result<(), Failure> {
    let mut stream = body.into_data_stream();
    while let Some(data) = stream.next().await {
        let data = data.map_err(|cause| Failure::UploadInterrupted(Some(cause.into())))?;
        if data.len() as u64 > range.end - range.start {
            return Err(Failure::bad_request("The piece is longer than its `length`."));
        }

        file.write_at(range.start, &data).await?;
        range.start += data.len() as u64;
    }
    if range.is_empty() { Ok(()) } else { Err(Failure::UploadInterrupted(None)) }
}

pub fn is_own(fs: &FileSystem, part: &Inode) -> bool {
    part.attr().uid == fs.cred().uid
}

pub async fn discard(user: User, Form(request): Form<PathRequest>) -> Reply {
    let (dir, name) = files::split(&request.path);
    if !name.starts_with(PART_PREFIX.as_bytes()) {
        return Err(Failure::bad_request("path: expected that of an entry in a listing's `uploads`"));
    }

    let dir = user.fs.inode(dir).await?;
    if !is_own(&user.fs, &dir.child(name).await?) {
        return Err(Failure::new(StatusCode::FORBIDDEN, "Only the user who began an upload can discard it."));
    }

    dir.unlink(name).await?;
    Ok(Json(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_stored_piece_is_sent_again_even_if_it_looks_complete() {
        let size = 2 * PIECE + 5;
        for (stored, offset, length) in
            [(0, 0, PIECE), (PIECE, 0, PIECE), (PIECE + 1, PIECE, PIECE), (size, 2 * PIECE, 5)]
        {
            assert_eq!(NextPiece::after_interruption(stored, size), NextPiece { offset, length });
        }
    }

    #[test]
    fn each_upload_has_its_own_part() {
        let part = part_name(1, b"film", 2, "a");
        assert_eq!(target_name(&part), "film");
        for (identity, size, fingerprint) in [(2, 2, "a"), (1, 3, "a"), (1, 2, "b")] {
            assert_ne!(part, part_name(identity, b"film", size, fingerprint));
        }
        assert!(part_name(1, "é".repeat(127).as_bytes(), 2, "a").len() <= NAME_MAX);
    }
}
