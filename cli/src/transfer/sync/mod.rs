//! Transfers that compare two trees, as rsync does: `--archive`, `--update`, `--delete`, `--exclude` and
//! `--dry-run`. One [`engine`] serves both directions, through the trait in [`tree`].

mod attributes;
mod engine;
mod exclude;
mod operands;
mod options;
mod overlap;
mod report;
mod spill_map;
mod temporary;
mod tree;

pub use operands::{Operand, Request};
pub use options::Flags;

use crate::Result;
use crate::context::Context;
use crate::error::CliError;
use crate::file_access::{Last, Remote};
use crate::typed_path::Needs;
use dfs_client::ClientConfig;
use operands::refuse_merging;
use report::Report;
use std::rc::Rc;
use tree::{Cluster, Local};

pub async fn put(context: &Context, request: Request) -> Result {
    in_session(context, request, async |remote, mut request, report| {
        request.target.path = remote.absolute(&request.target.path, Needs::Parent).await?;
        overlap::refuse_in_put(remote, &request).await?;
        engine::run(Local::new(remote.cred.clone())?, Cluster::new(remote), request, report).await
    })
    .await
}

pub async fn get(context: &Context, request: Request) -> Result {
    in_session(context, request, async |remote, mut request, report| {
        for source in &mut request.sources {
            let last = if source.is_followed(&request.options) { Last::Follow } else { Last::Keep };
            source.path = remote.absolute_as(&source.path, Needs::Entry, last).await?;
        }
        overlap::refuse_in_get(remote, &request).await?;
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
