//! The list of the files that a pass could not read. It is a file in the target, and so part of the pass's
//! snapshot. Each line has the path, the cause, the inode number and the unreadable offset, with tabs between.
//!
//! It also has the directories that are too deep for the target. Their paths end with a slash, and their level
//! takes the place of the offset.
//!
//! The list is UTF-8: backslashes, control characters and other bytes are escaped, as in `\\`, `\t`, `\u{1b}`
//! and `\xff`. During a pass, only the first `MirrorProgress.list_bytes` bytes are valid.

use crate::error::{Error, Result, shown};
use crate::plan::{depth, names};
use crate::site::{ROOT, Site};
use dfs_client::{OpenFlags, Privileges};
use dfs_proto::v1::{Attr, Create, ErrorCode, Kind, MirrorPass, SetAttr, SnapshotChange};
use dfs_proto::{FsError, FsResult};
use std::collections::BTreeMap;

/// Beyond these bounds a pass fails: the source is down, and not damaged.
const FILES_MAX: usize = 100_000;
const LIST_BYTES_MAX: u64 = 32 << 20;
/// How much is listed of the path of a directory that is too deep.
const DEEP_PATH_MAX: usize = 160;

#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MissingFile {
    /// Relative to the directory, with control characters escaped.
    pub path: String,
    pub cause: String,
    pub(crate) ino: u64,
    pub(crate) offset: u64,
}

impl MissingFile {
    pub(crate) fn new(change: &SnapshotChange, offset: u64, error: &FsError) -> Self {
        Self {
            path: shown(&change.path),
            cause: shown(error.to_string().as_bytes()),
            ino: change.ino,
            offset,
        }
    }

    pub(crate) fn too_deep(change: &SnapshotChange) -> Self {
        let level = depth::level(&change.path);
        let path = match change.path.get(..DEEP_PATH_MAX) {
            Some(start) => format!("{}.../", shown(start)),
            None => format!("{}/", shown(&change.path)),
        };
        let cause =
            format!("a directory at level {level} is too deep for the target (--resync tries it again)");
        Self { path, cause, ino: change.ino, offset: level }
    }

    /// None: it is an unreadable file.
    pub(crate) fn too_deep_level(&self) -> Option<u64> {
        self.path.ends_with('/').then_some(self.offset)
    }

    fn line(&self) -> String {
        format!("{}\t{}\t{}\t{}\n", self.path, self.cause, self.ino, self.offset)
    }

    fn parse(line: &str) -> Option<Self> {
        let [path, cause, ino, offset] = line.split('\t').collect::<Vec<_>>()[..] else { return None };
        Some(Self {
            path: path.into(),
            cause: cause.into(),
            ino: ino.parse().ok()?,
            offset: offset.parse().ok()?,
        })
    }
}

impl Site {
    /// The files that a finished pass lacks.
    pub async fn missing_files(&self, pass: &MirrorPass) -> FsResult<Vec<MissingFile>> {
        if pass.missing_files == 0 {
            return Ok(Vec::new());
        }
        read(self, self.snapshot(&pass.snapshot).await?.root, pass.nonce, LIST_BYTES_MAX).await
    }
}

async fn read(target: &Site, root: Attr, nonce: u64, bytes: u64) -> FsResult<Vec<MissingFile>> {
    let damaged =
        || FsError::new(ErrorCode::ErrorCorrupt, "the list of missing files is damaged: use --resync");
    let list = target.find(root, names::missing_list(nonce).as_bytes()).await?.ok_or_else(damaged)?;
    let text =
        target.with_file(list.ino, async |file| target.client.read(file, 0, bytes as usize).await).await??;
    String::from_utf8_lossy(&text).lines().map(|line| MissingFile::parse(line).ok_or_else(damaged)).collect()
}

/// The list of the current pass.
pub(crate) struct MissingList {
    nonce: u64,
    pub files: BTreeMap<u64, MissingFile>,
    pub bytes: u64,
}

impl MissingList {
    /// Reads the part that a checkpoint covers.
    pub async fn load(target: &Site, nonce: u64, bytes: u64) -> FsResult<Self> {
        let mut list = Self { nonce, files: BTreeMap::new(), bytes };
        if bytes > 0 {
            let files = read(target, target.client.getattr(target.dir).await?, nonce, bytes).await?;
            list.files.extend(files.into_iter().map(|file| (file.ino, file)));
            list.append(target, "").await?;
        }
        Ok(list)
    }

    pub async fn add(&mut self, target: &Site, files: impl IntoIterator<Item = MissingFile>) -> Result {
        let mut lines = String::new();
        for file in files {
            self.files.entry(file.ino).or_insert_with(|| {
                lines += &file.line();
                file
            });
        }

        if self.files.len() > FILES_MAX || self.bytes + lines.len() as u64 > LIST_BYTES_MAX {
            return Err(Error::TooManyMissing(self.files.len() - 1));
        }
        if !lines.is_empty() {
            self.append(target, &lines).await?;
        }
        Ok(())
    }

    /// Also cuts off what an interrupted attempt has written after its checkpoint.
    async fn append(&mut self, target: &Site, lines: &str) -> FsResult<()> {
        let client = &target.client;
        let name = names::missing_list(self.nonce).into();
        let create = Create {
            parent: target.dir.get(),
            name,
            kind: Kind::File.into(),
            mode: 0o600,
            ..Create::default()
        };
        let (_, file) =
            client.create_open(&ROOT, create, OpenFlags { write: true, ..OpenFlags::default() }).await?;

        client
            .setattr(&ROOT, SetAttr { ino: file.ino.get(), size: Some(self.bytes), ..SetAttr::default() })
            .await?;
        client.write(&file, self.bytes, lines.as_bytes(), &Privileges::of_writer(&ROOT)).await?;
        self.bytes += lines.len() as u64;
        client.release(file).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn any_path_and_cause_make_one_line(path: Vec<u8>, cause in "(?s).*", ino: u64, offset: u64) {
            let change = SnapshotChange { path: path.into(), ino, ..SnapshotChange::default() };
            let file = MissingFile::new(&change, offset, &FsError::new(ErrorCode::ErrorIo, cause));
            assert_eq!(file.line().lines().map(MissingFile::parse).collect::<Vec<_>>(), [Some(file)]);
        }
    }
}
