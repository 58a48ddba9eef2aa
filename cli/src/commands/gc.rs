//! `dfs gc`: reports reclaimable space and starts the compaction of sparse chunks.

use crate::admin::KeyFile;
use crate::context::Context;
use crate::error::CliError;
use crate::{Result, arguments, format, json};
use dfs_client::v1::{GcReply, GcRequest, StatusRequest};
use std::time::Duration;

#[derive(clap::Args, Debug)]
pub struct Args {
    /// Only report the reclaimable space
    #[arg(long)]
    dry_run: bool,
    /// Wait until the compaction is done, at most this long (default: 1d)
    #[arg(
        long,
        value_name = "SECONDS",
        num_args = 0..=1,
        default_missing_value = "1d",
        conflicts_with = "dry_run",
        value_parser = arguments::seconds::<0, 604_800>
    )]
    wait: Option<u64>,
    #[command(flatten)]
    key: KeyFile,
}

/// Starts the compaction of sparse chunks, or reports the reclaimable space.
pub async fn run(context: &Context, args: Args) -> Result {
    let dry_run = args.dry_run;
    let progress = context.output.activity("scanning the chunks");
    let reply = context.scanning_admin(&args.key)?.call(GcRequest { dry_run, ..Default::default() }).await?;

    if let Some(seconds) = args.wait {
        let is_done =
            context.wait_for_status(StatusRequest::default(), Duration::from_secs(seconds), |status| {
                let left = status.compaction.unwrap_or_default();
                progress.set_message(format!(
                    "compacting: {} chunks left, {} to reclaim",
                    left.waiting,
                    format::size(left.waiting_bytes)
                ));
                Ok(left.waiting + left.running == 0)
            });
        if !is_done.await? {
            return Err(CliError::Failed(format!(
                "the compaction is not done after {seconds} s; it continues"
            )));
        }
    }

    progress.finish_and_clear();
    if context.output.json {
        context.output.value(&json::Gc::new(&reply, dry_run))
    } else {
        context.output.text(&to_text(&reply, &args))
    }
}

fn to_text(reply: &GcReply, args: &Args) -> String {
    let compact = if args.dry_run {
        "would be"
    } else if args.wait.is_some() {
        "were"
    } else {
        "are being"
    };

    // No command hastens deletion: a client may still read these chunks, or a backup may need them.
    let mut text = format!(
        "{} chunks that no file uses are deleted when session_ttl_s and keep_deleted_s are over and no \
         backup holds them: {}\n\
         {} sparse chunks {compact} compacted: {}, copying {}\n",
        reply.dead_chunks,
        format::size(reply.dead_bytes),
        reply.half_dead_chunks,
        format::size(reply.half_dead_bytes),
        format::size(reply.copied_bytes),
    );

    if reply.orphans > 0 {
        text.push_str(&format!("{} removed files are still open, and still occupy space\n", reply.orphans));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_reports_real_and_dry_runs() {
        let reply = GcReply { dead_chunks: 2, orphans: 3, ..GcReply::default() };
        let [would, does] = [true, false]
            .map(|dry_run| to_text(&reply, &Args { dry_run, wait: None, key: KeyFile::default() }));
        assert!(would.contains("would be compacted") && does.contains("are being compacted"));
        for text in [would, does] {
            assert!(text.starts_with("2 chunks that no file uses are deleted when"), "{text}");
            assert!(text.contains("3 removed"), "{text}");
        }
    }
}
