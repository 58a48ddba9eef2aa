//! `dfs bench`: a short measurement of streams and small files, with one thread.

mod workspace;

use crate::context::Context;
use crate::error::{About, CliError};
use crate::file_access::{Last, join};
use crate::output::table;
use crate::transfer::Stop;
use crate::typed_path::{Needs, normalized};
use crate::{Result, format, json};
use dfs_client::discovery::mount_table;
use dfs_client::transfer::STEP;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Instant;
use workspace::Workspace;

const SMALL_FILE_BYTES: usize = 4096;
const STREAM: &str = "stream";

#[derive(clap::Args, Debug)]
pub struct Args {
    /// A directory in a mount; any other path is one of the cluster, and is measured without a mount
    dir: PathBuf,
    /// The size of the stream. A client caches 256MiB by default
    #[arg(long, default_value = "512MiB", value_parser = dfs_proto::units::parse_bytes)]
    size: u64,
    /// The number of small files
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1000,
        value_parser = clap::value_parser!(u32).range(1..=10_000_000)
    )]
    files: u32,
    /// DIR is a directory of this machine on any file system, for a comparison
    #[arg(long)]
    local: bool,
}

pub async fn run(context: &Context, args: Args) -> Result {
    let name = format!("dfs-bench-{:016x}", context.env.random());
    let is_local =
        args.local || args.dir.canonicalize().is_ok_and(|dir| mount_table::dfs_mount_of(&dir).is_some());
    if is_local {
        return run_in(context, &args, Workspace::Local(args.dir.join(name))).await;
    }

    context
        .with_remote(async |remote| {
            let typed = args.dir.as_os_str().as_bytes();
            remote.existing(typed, Last::Follow).await?;
            let dir = join(&normalized(&remote.absolute(typed, Needs::Entry).await?), name.as_bytes());
            run_in(context, &args, Workspace::Cluster(remote.fs(), dir)).await
        })
        .await
}

async fn run_in(context: &Context, args: &Args, workspace: Workspace) -> Result {
    let stop = Stop::catch().about("catching signals")?;
    workspace.create().await.about(args.dir.display())?;
    let measured = stop.unless_interrupted(measure(context, args, &workspace)).await;
    let removed = workspace.destroy().await.about(args.dir.display());
    let rates = measured?;
    removed?;

    if context.output.json {
        return context.output.value(&rates);
    }

    let rows: Vec<_> = rates
        .iter()
        .map(|json::Measurement { test, rate, unit }| {
            vec![(*test).to_owned(), format!("{rate:.0}"), (*unit).to_owned()]
        })
        .collect();
    let method = format!(
        "One stream of {}, {} files of 4K. Writes include a final sync; reads may hit caches.",
        format::size(args.size),
        args.files
    );
    context.output.text(&format!("{}{method}\n", table(&["TEST", ">RATE", ""], &rows)))
}

#[derive(Clone, Copy)]
enum Operation {
    Write,
    Read,
    Stat,
    Remove,
}

async fn measure(context: &Context, args: &Args, workspace: &Workspace) -> Result<Vec<json::Measurement>> {
    let mut data = vec![0; STEP];
    let mut rates = Vec::new();
    rand::fill(&mut data[..]);

    for (test, operation, is_stream) in [
        ("stream write", Operation::Write, true),
        ("stream read", Operation::Read, true),
        ("small file create", Operation::Write, false),
        ("small file stat", Operation::Stat, false),
        ("small file read", Operation::Read, false),
        ("small file delete", Operation::Remove, false),
    ] {
        let (files, block, blocks) = if is_stream {
            (1, &data[..], args.size.div_ceil(STEP as u64).max(1))
        } else {
            (args.files, &data[..SMALL_FILE_BYTES], 1)
        };

        let _progress = context.output.activity(test);
        let began = Instant::now();
        for name in (0..files).map(|number| if is_stream { STREAM.to_owned() } else { number.to_string() }) {
            match operation {
                Operation::Write => workspace.write(&name, block, blocks).await.about(test)?,
                Operation::Read if workspace.holds(&name, block, blocks).await.about(test)? => {}
                Operation::Read => {
                    return Err(CliError::failed(test, "the data differs from what was written"));
                }
                Operation::Stat => workspace.stat(&name).await.about(test)?,
                Operation::Remove => workspace.remove(&name).await.about(test)?,
            }
            tokio::task::consume_budget().await;
        }

        if matches!(operation, Operation::Write | Operation::Remove) {
            workspace.sync().await.about(test)?;
        }
        rates.push(json::Measurement {
            test,
            rate: f64::from(files) * blocks as f64 / began.elapsed().as_secs_f64(),
            unit: if is_stream { "MiB/s" } else { "files/s" },
        });
    }

    // An empty file holds no space in the trash.
    workspace.write(STREAM, &[], 0).await.about(STREAM)?;
    Ok(rates)
}
