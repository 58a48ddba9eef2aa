//! Transfers that compare two trees, as rsync does: `--archive`, `--update`, `--delete`, `--exclude` and
//! `--dry-run`. One [`engine`] serves both directions, through the trait in [`tree`].

mod attributes;
mod engine;
mod exclude;
mod operands;
mod options;
mod report;
mod spill_map;
mod temporary;
mod tree;

pub use operands::{Operand, Request};
pub use options::Flags;

use crate::Result;
use crate::context::Context;
use crate::error::CliError;
use crate::file_access::Remote;
use crate::typed_path::Needs;
use dfs_client::ClientConfig;
use operands::{as_path, refuse_merging, refuse_overlap};
use report::Report;
use std::rc::Rc;
use tree::{Cluster, Local};

pub async fn put(context: &Context, request: Request) -> Result {
    in_session(context, request, async |remote, mut request, report| {
        if !request.options.keeps_existing {
            let name = |source: &Operand| source.name.clone().unwrap_or_default();
            let names: Vec<_> = request.sources.iter().map(name).collect();
            remote.refuse_ambiguous_target(&request.target.path, &names).await?;
        }

        request.target.path = remote.absolute(&request.target.path, Needs::Parent).await?;
        for source in &request.sources {
            refuse_overlap(remote, &source.path, &source.place_in(&request.target.path)).await?;
        }
        engine::run(Local::new(remote.cred.clone())?, Cluster::new(remote), request, report).await
    })
    .await
}

pub async fn get(context: &Context, request: Request) -> Result {
    in_session(context, request, async |remote, mut request, report| {
        if !request.options.keeps_existing && as_path(&request.target.path).exists() {
            let paths: Vec<_> = request.sources.iter().map(|source| as_path(&source.path)).collect();
            remote.refuse_ambiguous(&paths).await?;
        }

        for source in &mut request.sources {
            source.path = remote.absolute(&source.path, Needs::Entry).await?;
            refuse_overlap(remote, &source.place_in(&request.target.path), &source.path).await?;
        }
        engine::run(Cluster::new(remote), Local::new(remote.cred.clone())?, request, report).await
    })
    .await
}

async fn in_session(
    context: &Context,
    request: Request,
    transfer: impl AsyncFnOnce(&Remote, Request, Rc<Report>) -> Result,
) -> Result {
    refuse_merging(&request.sources, &request.options)?;
    if request.sources.iter().chain([&request.target]).any(|operand| operand.path.is_empty()) {
        return Err(CliError::Usage("a path is empty".to_owned()));
    }

    let config = ClientConfig { noatime: true, nodiratime: true, ..context.config()? };
    let remote = Remote::connect(context.env.clone(), config).await?;
    let report = Rc::new(Report::new(context.output, &request.options)?);
    let result = transfer(&remote, request, Rc::clone(&report)).await;

    // The totals come last: only the end of the session shows that every asynchronous change is durable.
    let closed = remote.close().await;
    let client = &remote.client;
    tracing::debug!(requests = client.requests(), asynchronous = client.async_op_count(), "transfer ended");
    if matches!(result, Err(CliError::Usage(_))) {
        return result;
    }
    report.record(result);
    report.record(closed);
    report.finish()
}
