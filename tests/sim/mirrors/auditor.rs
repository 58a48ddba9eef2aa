//! Applies the checker of I24 to the snapshots of one mirror as they appear.

use super::{DIFFERENCES, VERIFIED, count};
use crate::checkers::i24::{ROOT, Tree};
use crate::mishaps::Outcome;
use dfs_client::Client;
use dfs_proto::InodeNo;
use dfs_proto::mirror::SNAPSHOT_PREFIX;
use dfs_proto::v1::tree_change::Op;
use dfs_proto::v1::tree_query::Topic;
use std::collections::{BTreeMap, BTreeSet};

pub struct Auditor {
    client: Client,
    source: InodeNo,
    target: InodeNo,
    /// The roots of the snapshots that were read, or are older than this mirror.
    seen: BTreeSet<InodeNo>,
    /// The source's snapshots by name, also the deleted ones.
    originals: BTreeMap<String, Tree>,
}

impl Auditor {
    pub async fn new(client: Client, source: InodeNo, target: InodeNo) -> Outcome<Self> {
        let mut auditor = Self { client, source, target, seen: BTreeSet::new(), originals: BTreeMap::new() };
        for dir in [source, target] {
            auditor.seen.extend(auditor.snapshots(dir).await?.into_values());
        }
        Ok(auditor)
    }

    /// The roots of the snapshots that mirrors have taken of a directory.
    async fn snapshots(&self, dir: InodeNo) -> Outcome<BTreeMap<String, InodeNo>> {
        let listed = self.client.query_tree(&ROOT, dir, Topic::Snapshots, &[]).await?.snapshots;
        let own = listed.into_iter().filter(|one| one.name.starts_with(SNAPSHOT_PREFIX.as_bytes()));
        Ok(own
            .filter_map(|one| Some((one.name.escape_ascii().to_string(), InodeNo(one.attr?.ino))))
            .collect())
    }

    /// Call it between two attempts. `own_files`: what the target had before this mirror.
    pub async fn check_snapshots(&mut self, own_files: &Tree) -> Outcome<()> {
        self.read_source().await?;

        for (name, root) in self.snapshots(self.target).await? {
            let original = match name.split('-').nth(3) {
                _ if !self.seen.insert(root) => continue,
                None => self.original(&name)?,
                Some("kept") => own_files,
                Some("partial") => return Err(format!("{name} lacks files that are readable").into()),
                Some(_) => continue,
            };
            Tree::read(&self.client, root).await?.check_equals(original, &name)?;
            count(VERIFIED, 1);
        }
        Ok(())
    }

    async fn read_source(&mut self) -> Outcome<()> {
        let present = self.snapshots(self.source).await?;
        for (name, root) in &present {
            if !self.seen.insert(*root) {
                continue;
            }

            let new = Tree::read(&self.client, *root).await?;
            let mut earlier = present.keys().take_while(|other| *other != name);
            if let Some(old) = earlier.find_map(|other| self.originals.get(other)) {
                count(DIFFERENCES, old.check_diff(&new, &self.client).await?);
                count(DIFFERENCES, new.check_diff(old, &self.client).await?);
            }
            self.originals.insert(name.clone(), new);
        }
        Ok(())
    }

    pub fn original(&self, name: &str) -> Outcome<&Tree> {
        Ok(self.originals.get(name).ok_or(format!("I24: the source had no snapshot {name}"))?)
    }

    /// As the source's admin. The mirror may have released it just now.
    pub async fn delete_original(&self, name: &str) -> bool {
        self.client.change_tree(&ROOT, self.source, Op::DeleteSnapshot(name.to_owned().into())).await.is_ok()
    }
}
