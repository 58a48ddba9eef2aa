//! Paths into the snapshots above a confined identity's root.
//!
//! No `.snapshots` leads there, so the console calls the root as it is in such a snapshot
//! `/.snapshot-NUMBER-NAME`. Only the number counts. A real entry of that name hides it.

use crate::files::found;
use dfs_client::v1::Snapshot;
use dfs_client::{ErrorCode, FileSystem, FsResult, Inode};
use dfs_proto::limits::NAME_MAX;

const PREFIX: &str = ".snapshot-";

pub fn path_of(snapshot: &Snapshot) -> Vec<u8> {
    let mut name = [format!("{PREFIX}{}-", snapshot.number).as_bytes(), &snapshot.name].concat();
    name.truncate(NAME_MAX);
    [b"/", &name[..]].concat()
}

fn number_in(name: &[u8]) -> Option<u64> {
    let digits = name.strip_prefix(PREFIX.as_bytes())?.split(|byte| *byte == b'-').next()?;
    str::from_utf8(digits).ok()?.parse().ok()
}

pub fn names_of(path: &[u8]) -> Vec<&[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).collect()
}

/// None if the names lead to nothing.
pub async fn descend(mut inode: Inode, names: &[&[u8]]) -> FsResult<Option<Inode>> {
    for name in names {
        let Some(child) = found(inode.child(name).await)? else { return Ok(None) };
        inode = child;
    }
    Ok(Some(inode))
}

/// As [`FileSystem::inode`], but also for these paths.
pub async fn resolve(fs: &FileSystem, path: &[u8]) -> FsResult<Inode> {
    // This also refuses a path with `..`.
    let absent = match fs.inode(path).await {
        Err(error) if error.code == ErrorCode::ErrorNotFound => error,
        result => return result,
    };

    let names = names_of(path);
    let Some((first, rest)) = names.split_first() else { return Err(absent) };
    let Some(number) = number_in(first) else { return Err(absent) };
    if descend(fs.inode("/").await?, &[first]).await?.is_some() {
        return Err(absent);
    }

    let above = fs.snapshots_above().await?;
    let Some((_, root)) = above.into_iter().find(|(snapshot, _)| snapshot.number == number) else {
        return Err(absent);
    };
    descend(root, rest).await?.ok_or(absent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_has_its_number_however_long_the_name_is() {
        for name in ["7-a".to_owned(), "é".repeat(127)] {
            let path = path_of(&Snapshot { name: name.into(), number: 12, ..Snapshot::default() });
            assert!(path.len() <= NAME_MAX + 1);
            assert_eq!(number_in(names_of(&path)[0]), Some(12));
        }
        for name in [".snapshots", ".snapshot-", ".snapshot-x-1", "snapshot-1"] {
            assert_eq!(number_in(name.as_bytes()), None, "{name}");
        }
    }
}
