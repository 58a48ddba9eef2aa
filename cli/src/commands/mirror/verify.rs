//! `dfs mirror verify`: compares the last pass with its source.

use super::settings;
use super::sites::{self, Pair};
use crate::context::Context;
use crate::error::{About, CliError};
use crate::file_access::Remote;
use crate::transfer::Stop;
use crate::{Result, format, json};
use dfs_mirror::Link;
use std::os::unix::ffi::OsStrExt;

pub async fn run(context: &Context, remote: &Remote, pair: &Pair) -> Result {
    let target = sites::existing_target(remote, pair.target.as_bytes()).await?;
    let link = Link::new(pair.bwlimit);
    let other = pair.connect_source(context, remote, &link).await?;
    let compare = async {
        let source = pair.find_source(&other).await?.ok_or_else(|| pair.no_source())?;
        let stop = Stop::catch().about("catching signals")?;
        let _spinner = context.output.activity("comparing");
        dfs_mirror::verify(&source, &target, &link, stop.stopped()).await.map_err(|error| pair.failure(error))
    };
    let result = compare.await;
    other.client.leave_patiently().await;

    let found = result?.ok_or(CliError::Interrupted)?;
    if context.output.json {
        context.output.value(&json::MirrorVerified::new(&found, link.received()))?;
    } else {
        for (path, finding) in &found.differences {
            context.output.text(&format!("./{}: {finding}\n", format::name(path)))?;
        }

        let verdict = match found.differences.len() {
            0 => "equals its source".to_owned(),
            count if found.has_more_differences => format!("differs from its source in over {count} paths"),
            count => format!("differs from its source in {count} path(s)"),
        };
        let size = format::size(found.bytes);
        context.output.text(&format!(
            "the snapshot {} {verdict} ({} inodes, {size} bytes)\n",
            found.snapshot, found.inodes
        ))?;

        if let Some(count @ 1..) = found.settings {
            context.output.text(&format!("it carries {count} quota(s) and snapshot schedule(s)\n"))?;
        }
        context.output.text(&settings::section("not yet carried", &found.changed_settings))?;
    }

    if found.differences.is_empty() { Ok(()) } else { Err(CliError::Reported) }
}
