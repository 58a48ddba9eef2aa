//! `dfs cat`: writes files to standard output.

use crate::Result;
use crate::context::Context;
use crate::each::Each;
use crate::error::About;
use crate::file_access::{Last, Remote};
use crate::output::Output;
use crate::transfer::Progress;
use dfs_client::transfer::{Download, Options};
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
            let progress = silent_progress(context)?;
            let download = download(remote, &progress);

            let mut output = tokio::io::stdout();
            let mut each = Each::new();
            for file in &args.files {
                let path = file.as_bytes();
                let result = match remote.existing(path, Last::Follow).await {
                    Ok((_, attr)) => download.stream(path, &attr, &mut output).await.map_err(Into::into),
                    Err(error) => Err(error),
                };
                each.record(result)?;
            }
            each.finish()
        })
        .await
}

/// A progress bar would run through the text.
pub fn silent_progress(context: &Context) -> Result<Progress> {
    Progress::new(Output { quiet: true, ..context.output }, None).about("catching signals")
}

pub fn download<'a>(remote: &Remote, progress: &'a Progress) -> Download<'a> {
    let options = Options { recursive: false, preserve: false, keep_existing: false };
    Download { fs: remote.fs(), options, control: progress.control() }
}
