//! `dfs warm`: gives tiered files a local copy again, for a while.

use super::storage;
use crate::context::Context;
use crate::each::Each;
use crate::error::About;
use crate::file_access::{Last, Remote};
use crate::{Result, arguments, format, json};
use dfs_client::InodeNo;
use dfs_client::v1::{SetAttr, TierPolicy};
use futures::StreamExt;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

#[derive(clap::Args, Debug)]
pub struct Args {
    /// How long the data stays on the chunk daemons; it also stays in its tier
    #[arg(
        long = "for",
        value_name = "TIME",
        default_value = "7d",
        value_parser = arguments::seconds::<1, { arguments::DELAY_MAX_S }>
    )]
    seconds: u64,
    /// Return at once, instead of when the data is back
    #[arg(long)]
    no_wait: bool,
    /// Files, or directories with everything below them
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<OsString>,
}

pub async fn run(context: &Context, remote: &Remote, args: Args) -> Result {
    let warm_until_s =
        u32::try_from(remote.client.master().now().millis() / 1000 + args.seconds).unwrap_or(u32::MAX);
    let mut each = Each::new();
    let mut warmed = Vec::new();
    for path in args.paths.iter().map(|path| path.as_bytes()) {
        let Some((_, top)) = each.record(remote.existing(path, Last::Follow).await)? else { continue };
        let files = each.record(storage::files(remote, top, path).await)?.unwrap_or_default();
        let changes = files.into_iter().filter_map(|(attr, path)| {
            let change = SetAttr {
                ino: attr.ino,
                tier: Some(TierPolicy { warm_until_s, ..attr.tier? }),
                ..SetAttr::default()
            };
            Some(async move { remote.client.setattr(&remote.cred, change).await.about(format::name(&path)) })
        });

        let mut changed = futures::stream::iter(changes).buffer_unordered(storage::AT_ONCE);
        while let Some(result) = changed.next().await {
            warmed.extend(each.record(result)?.map(|attr| InodeNo(attr.ino)));
        }
    }

    let count = warmed.len();
    if !args.no_wait {
        storage::wait(context, remote, warmed).await?;
    }
    context.output.summary(
        &json::Warmed { files: count },
        &format!("{count} files with a tier policy are kept locally for {}", format::duration(args.seconds)),
    )?;
    each.finish()
}
