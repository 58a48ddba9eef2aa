//! `dfs append`: appends a local file or standard input to a file in the cluster.

use crate::context::Context;
use crate::error::{About, CliError};
use crate::file_access::{Place, Remote};
use crate::transfer::Progress;
use crate::{Result, format, json};
use dfs_client::transfer::overlap::ClusterOperand;
use dfs_client::transfer::{Observer, STEP, fill, refuse_overlap};
use dfs_client::v1::{Create, Kind};
use dfs_client::{InodeNo, OpenFile, OpenFlags, Privileges};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use tokio::io::AsyncRead;

#[derive(clap::Args, Debug)]
pub struct Args {
    /// A local file; - is standard input
    #[arg(value_name = "LOCAL")]
    source: OsString,
    /// The file to append to; created if it does not exist
    #[arg(value_name = "REMOTE")]
    pub target: OsString,
}

pub async fn run(context: &Context, args: Args) -> Result {
    let mut input: Box<dyn AsyncRead + Unpin> = if args.source == "-" {
        Box::new(tokio::io::stdin())
    } else {
        let path = Path::new(&args.source);
        let file = tokio::fs::File::open(path).await.about(path.display())?;
        if file.metadata().await.about(path.display())?.is_dir() {
            return Err(CliError::failed(path.display(), "Is a directory"));
        }
        Box::new(file)
    };

    let path = args.target.as_bytes();
    context
        .with_remote(async |remote| {
            let progress = Progress::new(context.output, None).about("catching signals")?;
            let place = remote.file_place(path).await?;
            // A file that is appended to itself has no end.
            let source = if args.source == "-" { Path::new("/dev/stdin") } else { Path::new(&args.source) };
            let attr = if place.is_dir() { None } else { place.attr };
            let in_cluster = ClusterOperand { attr, ..ClusterOperand::default() };
            refuse_overlap(&remote.fs(), source, in_cluster).await?;

            let file = open(remote, place).await?;
            progress.bar.set_message(format::name(path));

            let work = async {
                let mut buffer = vec![0; STEP];
                let privileges = Privileges::of_writer(&remote.cred);
                loop {
                    let filled = fill(&mut input, &mut buffer).await.about(args.source.display())?;
                    if filled == 0 {
                        return remote.client.flush(&file).await.about(format::name(path));
                    }
                    remote
                        .client
                        .append(&file, &buffer[..filled], &privileges)
                        .await
                        .about(format::name(path))?;
                    progress.add_bytes(filled as u64);
                }
            };

            let result = progress.stop.unless_interrupted(work).await;
            let released = remote.client.release(file).await.about(format::name(path));
            progress.bar.finish_and_clear();
            result?;
            released?;

            let (_, bytes, _) = progress.counts();
            context.output.summary(
                &json::Appended { path: json::Name::new(path), bytes },
                &format!("appended {}", format::size(bytes)),
            )
        })
        .await
}

async fn open(remote: &Remote, place: Place) -> Result<Arc<OpenFile>> {
    let flags = OpenFlags { write: true, append: true, ..OpenFlags::default() };
    let shown = place.shown();
    match &place.attr {
        Some(attr) if attr.kind() == Kind::File => {
            remote.fs().check_owner(attr, flags).about(&shown)?;
            remote.client.open(&remote.cred, InodeNo(attr.ino), flags).await.about(shown)
        }
        Some(attr) => Err(CliError::failed(shown, format!("is a {}, not a file", format::kind(attr.kind())))),
        None => {
            let request = Create {
                parent: place.parent.get(),
                name: place.name.into(),
                kind: Kind::File.into(),
                mode: 0o666,
                umask: remote.umask,
                ..Create::default()
            };
            let (_, file) = remote.client.create_open(&remote.cred, request, flags).await.about(shown)?;
            Ok(file)
        }
    }
}
