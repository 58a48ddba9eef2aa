//! The trash, versions and snapshots.

use super::{Call, Result, millis, text};
use crate::http::{self, Failure};
use dfs_client::Inode;
use dfs_client::history::{Restored, Selection};
use dfs_client::v1::tree_change::Op;
use dfs_client::v1::{CreateSnapshot, Kind, Snapshot, TrashEntry};
use hyper::StatusCode;
use serde_json::{Value, json};

const TRASH_PAGE: usize = 100;

/// A snapshot's name, or a version's number.
fn id(snapshot: &Snapshot) -> Vec<u8> {
    if snapshot.name.is_empty() { snapshot.number.to_string().into() } else { snapshot.name.to_vec() }
}

fn completed(outcome: &Restored) -> Result<()> {
    let Some((path, error)) = outcome.failures.first() else { return Ok(()) };
    let line = format!(
        "{} restored, {} not. {}: {error}",
        outcome.restored,
        outcome.failures.len(),
        String::from_utf8_lossy(path)
    );
    Err(Failure::new(StatusCode::CONFLICT, line))
}

impl Call<'_> {
    pub async fn trash(&self) -> Result {
        let all = self.fs.trash(self.path()).await?;
        let row = |entry: &TrashEntry| {
            let attr = entry.attr.unwrap_or_default();
            json!({"id": entry.key.unwrap_or_default().number, "name": text(&entry.path), "path": http::encode(&entry.path),
                "dir": attr.kind() == Kind::Dir, "size": attr.size, "deleted": millis(entry.deleted)})
        };

        let entries: Value = all
            .iter()
            .rev()
            .skip(self.parameters.number("offset")?.unwrap_or(0))
            .take(TRASH_PAGE)
            .map(row)
            .collect();
        Ok(json!({"entries": entries, "total": all.len(), "page": TRASH_PAGE}))
    }

    pub async fn restore_trash(&self) -> Result<()> {
        completed(
            &self
                .fs
                .restore_trash(
                    self.path(),
                    self.parameters.number("id")?.map_or(Selection::Latest, Selection::One),
                )
                .await?,
        )
    }

    pub async fn history(&self) -> Result {
        let inode = self.inode().await?;
        let row = |(snapshot, inode): &(Snapshot, Inode)| {
            json!({"id": http::encode(id(snapshot)), "name": text(&id(snapshot)), "created": millis(snapshot.created),
                "locked_until": millis(snapshot.locked_until), "size": inode.attr().size})
        };
        Ok(
            json!({"dir": inode.is_dir(), "entries": inode.history().await?.iter().rev().map(row).collect::<Value>()}),
        )
    }

    pub async fn earlier(&self, live: &Inode) -> Result<Inode> {
        let found = live
            .history()
            .await?
            .into_iter()
            .find(|(snapshot, _)| id(snapshot) == self.parameters.bytes("id"));
        Ok(found
            .ok_or_else(|| {
                Failure::new(StatusCode::NOT_FOUND, "This version or snapshot does not exist any more.")
            })?
            .1)
    }

    pub async fn restore(&self) -> Result<()> {
        let live = self.inode().await?;
        completed(&live.restore(&self.earlier(&live).await?).await?)
    }

    pub async fn change_snapshot(&self, creates: bool) -> Result<()> {
        let name = self.parameters.bytes("id").to_vec().into();
        let change = if creates {
            Op::CreateSnapshot(CreateSnapshot { name, ..CreateSnapshot::default() })
        } else {
            Op::DeleteSnapshot(name)
        };
        Ok(self.managed().await?.change_tree(change).await?)
    }
}
