//! What `dfs chmod` and `dfs chown` share: changing the attributes of files and trees.

use crate::context::Context;
use crate::each::Each;
use crate::error::About;
use crate::file_access::{Last, Remote, join};
use crate::{Result, format, json};
use dfs_client::Inode;
use dfs_client::tree::Walk;
use dfs_client::v1::{Attr, SetAttr};
use futures::StreamExt;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

/// The changes in flight.
const PARALLEL: usize = 64;

#[derive(clap::Args, Debug)]
pub struct Targets {
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<OsString>,
    /// Include everything below directories, without following symlinks
    #[arg(short = 'R', long)]
    pub recursive: bool,
}

impl Targets {
    /// `change` returns None for a file that stays as it is.
    pub async fn change(
        &self,
        context: &Context,
        remote: &Remote,
        last: Last,
        change: impl Fn(&Attr) -> Option<SetAttr>,
    ) -> Result {
        let mut each = Each::new();
        let mut changed = 0_u64;
        let mut batch = Vec::new();
        let mut walk = Walk::default();
        for path in &self.paths {
            if let Some((place, attr)) = each.record(remote.existing(path.as_bytes(), last).await)? {
                batch.extend(
                    each.record(remote.inode(&attr, &place.path).await)?.map(|top| (place.path, top)),
                );
            }
        }

        loop {
            let changes = batch.iter().filter_map(|(path, inode)| Some((path, inode, change(inode.attr())?)));
            let apply = async |(path, inode, change): (&Vec<u8>, &Inode, _)| {
                inode.set(change).await.about(format::name(path))
            };

            for result in
                futures::stream::iter(changes).map(apply).buffered(PARALLEL).collect::<Vec<_>>().await
            {
                changed += u64::from(each.record(result)?.is_some());
            }

            for (path, dir) in batch.drain(..).filter(|(_, inode)| self.recursive && inode.is_dir()) {
                walk.descend(dir, path);
            }

            let Some(page) = walk.next_page().await else { break };
            for entry in each.record(page.entries.about(format::name(&page.note)))?.unwrap_or_default() {
                // A listing lacks the changes that other clients buffer.
                let path = join(&page.note, &entry.name);
                let inode = page.dir.child(&entry.name).await.about(format::name(&path));
                batch.extend(each.record(inode)?.map(|inode| (path, inode)));
            }
        }

        context.output.summary(&json::Changed { changed }, &format!("changed {changed}"))?;
        each.finish()
    }
}
