//! `dfs fsck`: runs the online consistency check and, optionally, the repair.

use crate::admin::KeyFile;
use crate::context::Context;
use crate::error::CliError;
use crate::{Result, json};
use dfs_client::v1::{FsckReply, FsckRequest};

#[derive(clap::Args, Debug)]
pub struct Args {
    /// Verify every byte of every replica, not only that it exists
    #[arg(long)]
    deep: bool,
    /// Repair what can be repaired; list the remaining problems and the files with lost data, and fail if
    /// there are any
    #[arg(long)]
    repair: bool,
    #[command(flatten)]
    key: KeyFile,
}

/// Checks the whole cluster while it works. Fails when anything is wrong (with `--repair`: is still wrong),
/// or could not be checked.
pub async fn run(context: &Context, args: Args) -> Result {
    let deep = args.deep;
    let repair = args.repair;

    let progress = context.output.activity("checking the metadata");
    let request = FsckRequest { deep, repair, ..Default::default() };
    let mut stream = context.signing_admin(&args.key)?.call(request).await?;

    let mut problems = Vec::new();
    let mut repaired = Vec::new();
    let mut last = FsckReply::default();
    loop {
        let reply = stream.message().await.map_err(|status| CliError::Failed(status.message().to_owned()))?;
        let Some(mut reply) = reply else { break };
        for line in std::mem::take(&mut reply.mended) {
            if !context.output.json {
                progress.suspend(|| context.output.text(&format!("repaired: {line}\n")))?;
            }
            repaired.push(line);
        }

        for problem in std::mem::take(&mut reply.problems) {
            if !context.output.json {
                progress.suspend(|| context.output.text(&format!("{problem}\n")))?;
            }
            problems.push(problem);
        }

        progress.set_message(if reply.activity.is_empty() {
            format!(
                "checked {} files, and {} replicas of {} chunks",
                reply.files, reply.replicas, reply.chunks
            )
        } else {
            reply.activity.clone()
        });
        last = reply;
    }

    progress.finish_and_clear();
    if !last.done {
        return Err(CliError::Failed("the check ended before it was complete: run it again".to_owned()));
    }

    let FsckReply { files, chunks, replicas, replicas_checked, away, lacking, .. } = last;
    if context.output.json {
        context.output.value(&json::Fsck {
            files,
            chunks,
            replicas,
            replicas_checked,
            away,
            lacking,
            deep,
            problems: problems.clone(),
            repair,
            mended: repaired.clone(),
        })?;
    } else {
        let text =
            format!("{files} files, {chunks} chunks, {replicas_checked} of {replicas} replicas checked\n");
        context.output.text(&text)?;
    }

    let mut failures = Vec::new();
    if !problems.is_empty() {
        failures.push(format!("{} problems; {}", problems.len(), advice(&last, repair)));
    }

    if lacking > 0 {
        failures.push(format!("{lacking} chunks are under-replicated"));
    }
    if away > 0 {
        failures.push(format!("{away} replicas are on unavailable chunk daemons: see `dfs node ls`"));
    }
    if !failures.is_empty() {
        return Err(CliError::Failed(failures.join("; ")));
    }

    if context.output.json {
        Ok(())
    } else {
        context.output.text(if repaired.is_empty() {
            "no problems found\n"
        } else {
            "no problems are left\n"
        })
    }
}

/// What to do about the problems. It suggests a removal only if everything has answered or is given up.
fn advice(last: &FsckReply, repair: bool) -> &'static str {
    let is_complete = last.down_daemons == 0 && last.unchecked_files == 0;

    if last.lost_files > 0 && is_complete {
        "the files named above have lost data: bring back their chunk daemons or disks, \
         or restore or remove the files"
    } else if last.lost_files > 0 {
        "some files named above may have lost data: check again when all chunk daemons and tiers are back; \
         give up a dead daemon that will not return with `dfs node drain --force ID`"
    } else if last.unchecked_files > 0 {
        "the files named above could not be checked: check again when their chunk daemons, disks or tiers \
         are back; give up a dead daemon that will not return with `dfs node drain --force ID`"
    } else if repair {
        "they could not be repaired, or their repair is still running"
    } else {
        "corrupt or missing replicas are re-replicated if a good one remains; for faults in the \
         metadata, run `dfs fsck --repair`; for tiers and hosts, see `dfs status`"
    }
}
