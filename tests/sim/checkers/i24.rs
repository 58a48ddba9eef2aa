//! I24: every snapshot that a mirror completes equals one snapshot of its source. The checker lists every
//! directory and reads every byte, so it shares nothing with the change list or with `dfs mirror verify`.

use crate::mishaps::Outcome;
use crate::world::digest;
use bytes::Bytes;
use dfs_client::history::{Difference, History};
use dfs_client::{Client, OpenFlags};
use dfs_proto::limits::DIR_PAGE_MAX;
use dfs_proto::v1::{Attr, Cred, GetSlices, Kind, answer, query};
use dfs_proto::{FsResult, InodeNo};
use futures::future::try_join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

pub static ROOT: Cred = Cred { uid: 0, gid: 0, groups: Vec::new() };

/// What a mirror promises to copy.
#[derive(Debug, Default, PartialEq)]
struct Copied {
    attr: Attr,
    /// The least of the inode's paths.
    first_path: String,
    /// With the digests of their values.
    xattrs: BTreeMap<Bytes, u64>,
    /// The digest of a file's bytes, or of a symlink's target.
    contents: u64,
    /// All but the holes.
    mapped: Vec<Range<u64>>,
}

pub struct Entry {
    pub attr: Attr,
    copied: Copied,
}

/// By path. That of the top is ".", and the others begin with "./".
pub struct Tree(pub BTreeMap<String, Entry>);

impl Tree {
    pub async fn read(client: &Client, top: InodeNo) -> FsResult<Self> {
        let mut entries = BTreeMap::new();
        let mut level = vec![(".".to_owned(), client.getattr(top).await?)];
        while !level.is_empty() {
            let (described, below) = futures::try_join!(
                try_join_all(level.iter().map(|(_, attr)| describe(client, *attr))),
                try_join_all(level.iter().map(|(path, attr)| list(client, path, attr))),
            )?;
            entries.extend(level.into_iter().map(|(path, _)| path).zip(described));
            level = below.concat();
        }

        let mut first_paths = BTreeMap::new();
        for (path, entry) in &mut entries {
            entry.copied.first_path.clone_from(first_paths.entry(entry.attr.ino).or_insert(path));
        }
        Ok(Self(entries))
    }

    fn paths_of_both<'t>(&'t self, other: &'t Self) -> BTreeSet<&'t String> {
        self.0.keys().chain(other.0.keys()).collect()
    }

    pub fn check_equals(&self, original: &Self, what: &str) -> Outcome<()> {
        // An entry explains more than the size of its directory.
        for path in self.paths_of_both(original).into_iter().rev() {
            let found = self.0.get(path).map(|entry| &entry.copied);
            let expected = original.0.get(path).map(|entry| &entry.copied);
            if found != expected {
                return Err(format!("I24: {what} differs at {path}\n{found:?}\nexpected {expected:?}").into());
            }
        }
        Ok(())
    }

    /// Checks the client's comparison of two snapshots. Returns the number of differences.
    pub async fn check_diff(&self, new: &Self, client: &Client) -> Outcome<u64> {
        let listed = History { client, cred: &ROOT }.diff(self.0["."].attr, new.0["."].attr).await?;

        let mut walked = Vec::new();
        for path in self.paths_of_both(new) {
            let shown = path.trim_start_matches("./").as_bytes().to_vec();
            let is_listed = listed.iter().any(|(path, _)| *path == shown);
            let difference = match (self.0.get(path), new.0.get(path)) {
                (None, _) => Difference::Added,
                (_, None) => Difference::Removed,
                (Some(old), Some(new)) if is_modified(old, new).unwrap_or(is_listed) => Difference::Modified,
                _ => continue,
            };
            walked.push((shown, difference));
        }

        walked.sort();
        if listed != walked {
            return Err(format!("the diff is {listed:?}, but a walk finds {walked:?}").into());
        }
        Ok(listed.len() as u64)
    }
}

/// None: either answer is right. A diff compares where a changed file's bytes are stored, and not the bytes.
fn is_modified(old: &Entry, new: &Entry) -> Option<bool> {
    let summary = |Entry { attr, copied }: &Entry| {
        let data = (attr.kind() != Kind::Dir).then_some((attr.size, attr.mtime, copied.contents));
        (attr.kind, attr.mode, attr.uid, attr.gid, attr.rdev, data, copied.xattrs.clone())
    };
    if summary(old) != summary(new) {
        return Some(true);
    }

    let may_be_rewritten = !new.copied.mapped.is_empty() && old.attr.ctime != new.attr.ctime;
    (!may_be_rewritten).then_some(false)
}

async fn list(client: &Client, path: &str, dir: &Attr) -> FsResult<Vec<(String, Attr)>> {
    let mut found = Vec::new();
    let mut cookie = 0;
    let mut has_ended = dir.kind() != Kind::Dir;
    while !has_ended {
        let page = client.read_dir(&ROOT, InodeNo(dir.ino), cookie, DIR_PAGE_MAX, true).await?;
        has_ended = page.end;
        for entry in page.entries {
            let attr = match entry.attr {
                Some(attr) => attr,
                None => client.getattr(InodeNo(entry.ino)).await?,
            };
            cookie = entry.cookie;
            found.push((format!("{path}/{}", entry.name.escape_ascii()), attr));
        }
    }
    Ok(found)
}

async fn describe(client: &Client, attr: Attr) -> FsResult<Entry> {
    let ino = InodeNo(attr.ino);
    let Attr { kind, mode, uid, gid, rdev, size, atime, mtime, flags, .. } = attr;
    let promised = Attr { kind, mode, uid, gid, rdev, size, atime, mtime, flags, ..Attr::default() };
    let mut copied = Copied { attr: promised, ..Copied::default() };

    for name in client.listxattr(&ROOT, ino).await? {
        let value = client.getxattr(&ROOT, ino, &name).await?;
        copied.xattrs.insert(name, digest(&value));
    }

    if attr.kind() == Kind::Symlink {
        copied.contents = digest(&client.readlink(ino).await?);
    } else if attr.kind() == Kind::File && size > 0 {
        let file = client.open(&ROOT, ino, OpenFlags { read: true, ..OpenFlags::default() }).await?;
        copied.contents = digest(&client.read(&file, 0, size as usize).await?);
        copied.mapped = mapped(client, ino, size).await?;
        client.release(file).await?;
    }
    Ok(Entry { attr, copied })
}

async fn mapped(client: &Client, ino: InodeNo, size: u64) -> FsResult<Vec<Range<u64>>> {
    let mut ranges: Vec<Range<u64>> = Vec::new();
    let mut at = 0;
    while at < size {
        let slices = GetSlices { ino: ino.get(), offset: at, length: size - at, max_slices: 100 };
        let answer = client.master().query(&ROOT, query::Op::GetSlices(slices)).await?;
        let answer::Body::Layout(layout) = answer else { panic!("{answer:?}") };
        for slice in layout.slices {
            let adjacent = ranges.pop_if(|last| last.end >= slice.file_offset);
            let start = adjacent.map_or(slice.file_offset, |last| last.start);
            ranges.push(start..slice.file_offset + slice.length);
        }
        at = layout.complete_to;
    }
    Ok(ranges)
}
