//! `dfs cat`: writes files to standard output.

use crate::Result;
use crate::context::Context;
use crate::each::Each;
use crate::error::About;
use crate::file_access::{Last, Remote};
use crate::output::Output;
use crate::transfer::download::Download;
use crate::transfer::{Options, Progress};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

#[derive(clap::Args, Debug)]
pub struct Args {
    #[arg(required = true, value_name = "FILE")]
    files: Vec<OsString>,
}

pub async fn run(context: &Context, args: Args) -> Result {
    context
        .with_remote(async |remote| {
            let download = download(context, remote)?;
            let mut output = tokio::io::stdout();
            let mut each = Each::new();
            for file in &args.files {
                let path = file.as_bytes();
                let result = match remote.existing(path, Last::Follow).await {
                    Ok((_, attr)) => download.stream(path, &attr, &mut output).await,
                    Err(error) => Err(error),
                };
                each.record(result)?;
            }
            each.finish()
        })
        .await
}

/// A download without a progress bar, which would run through the text.
pub fn download(context: &Context, remote: &Remote) -> Result<Download> {
    Ok(Download {
        remote: remote.clone(),
        env: context.env.clone(),
        options: Options { recursive: false, preserve: false, keep_existing: false },
        progress: Progress::new(Output { quiet: true, ..context.output }, None).about("catching signals")?,
    })
}
