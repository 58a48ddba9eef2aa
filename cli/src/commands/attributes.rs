//! What `dfs chmod` and `dfs chown` share: changing the attributes of files and trees.

use crate::context::Context;
use crate::each::Each;
use crate::error::About;
use crate::file_access::{Last, Listing, Remote, join};
use crate::{Result, format, json};
use dfs_client::InodeNo;
use dfs_client::v1::{Attr, Kind, SetAttr};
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
        let mut listings = Vec::new();
        for path in &self.paths {
            batch.extend(
                each.record(remote.existing(path.as_bytes(), last).await)?
                    .map(|(place, attr)| (place.path, attr)),
            );
        }

        loop {
            let changes = batch
                .iter()
                .filter_map(|(path, attr)| Some((path, SetAttr { ino: attr.ino, ..change(attr)? })));
            let apply = async |(path, change): (&Vec<u8>, _)| {
                remote.client.setattr(&remote.cred, change).await.about(format::name(path))
            };

            for result in
                futures::stream::iter(changes).map(apply).buffered(PARALLEL).collect::<Vec<_>>().await
            {
                changed += u64::from(each.record(result)?.is_some());
            }

            let dirs = batch.drain(..).filter(|(_, attr)| self.recursive && attr.kind() == Kind::Dir);
            listings.extend(dirs.map(|(path, dir)| Listing::new(InodeNo(dir.ino), &path)));
            let Some(listing) = listings.last_mut() else { break };
            for entry in each.record(listing.next_batch(remote).await)?.unwrap_or_default() {
                // A listing lacks the changes that other clients buffer, and needs no search permission.
                let path = join(&listing.path, &entry.name);
                let attr = remote.client.lookup(&remote.cred, listing.ino(), &entry.name).await;
                batch.extend(each.record(attr.about(format::name(&path)))?.map(|attr| (path, attr)));
            }
            listings.pop_if(|listing| !listing.has_more());
        }

        context.output.summary(&json::Changed { changed }, &format!("changed {changed}"))?;
        each.finish()
    }
}
