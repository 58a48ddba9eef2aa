//! `dfs gc`: reports reclaimable space and starts the compaction of sparse chunks.

use super::Context;
use super::admin_request::KeyFile;
use crate::Result;
use crate::format;
use dfs_client::v1::{GcReply, GcRequest};
use serde_json::json;

#[derive(clap::Args, Debug)]
pub struct Args {
    /// Only report the reclaimable space
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    key: KeyFile,
}

/// Starts the compaction of sparse chunks, or reports the reclaimable space.
pub async fn run(context: &Context, args: Args) -> Result {
    let dry_run = args.dry_run;
    let reply = args
        .key
        .order(context, async |mut master, by| {
            let (now_ms, signature) = (by.now_ms(), by.sign("gc", 0));
            master.gc(GcRequest { dry_run, now_ms, proof: signature }).await
        })
        .await?
        .into_inner();
    if context.output.json {
        let GcReply { dead_chunks, dead_bytes, half_dead_chunks, half_dead_bytes, copied_bytes, orphans } =
            reply;
        context.output.value(&json!({
            "dry_run": dry_run, "dead_chunks": dead_chunks, "dead_bytes": dead_bytes,
            "half_dead_chunks": half_dead_chunks, "half_dead_bytes": half_dead_bytes,
            "copied_bytes": copied_bytes, "orphans": orphans,
        }))
    } else {
        context.output.text(&human(&reply, dry_run))
    }
}

fn human(reply: &GcReply, dry_run: bool) -> String {
    let compact = if dry_run { "would be" } else { "are being" };
    // No command hastens deletion: a client may still read these chunks, or a backup may need them.
    let mut text = format!(
        "{} chunks that no file uses are deleted when session_ttl_s and keep_deleted_s are over and no backup holds them: {}\n\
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
        let (would, does) = (human(&reply, true), human(&reply, false));
        assert!(would.contains("would be compacted") && does.contains("are being compacted"));
        for text in [would, does] {
            assert!(text.starts_with("2 chunks that no file uses are deleted when"), "{text}");
            assert!(text.contains("3 removed"), "{text}");
        }
    }
}
