//! Where the space goes, as in `dfs df`.

use crate::console::messages::{Form, Json, Reply};
use crate::console::request::request;
use crate::console::user::User;
use crate::http::Failure;
use dfs_client::v1;
use hyper::StatusCode;
use schemars::JsonSchema;
use serde::Serialize;

request! {
    pub struct CapacityRequest {
        /// Has everything counted again, and waits a moment for that.
        recount: bool,
    }
}

/// Sizes are in bytes.
#[derive(Serialize, JsonSchema)]
pub struct Capacity {
    /// Of the disks of all chunk daemons that are not dead.
    total: u64,
    /// The unused part of `total`.
    free: u64,
    /// Each stored byte counts in one of them.
    uses: Vec<CapacityUse>,
    /// Of the count, in seconds.
    age: u64,
}

#[derive(Serialize, JsonSchema)]
struct CapacityUse {
    /// As in `dfs df --json`, such as `live` or `trash`.
    name: &'static str,
    /// Without redundancy.
    data: u64,
    /// On the disks, with redundancy.
    local: u64,
    /// In buckets.
    tier: u64,
}

pub async fn describe(user: User, Form(request): Form<CapacityRequest>) -> Reply<Capacity> {
    let question = v1::OverviewRequest { sessions: false, recount_space: request.recount };
    let overview = user.admin()?.ask(question).await?;
    let Some(report) = overview.space else {
        let line = "The leader has not counted the space yet, or is older than 0.3.0.";
        return Err(Failure::new(StatusCode::SERVICE_UNAVAILABLE, line));
    };

    let daemons = || overview.nodes().iter().filter(|node| node.state != "dead");
    let uses = report.uses().map(|(name, bytes)| CapacityUse {
        name,
        data: bytes.logical,
        local: bytes.local,
        tier: bytes.tier,
    });
    Ok(Json(Capacity {
        total: daemons().map(|node| node.total_bytes).fold(0, u64::saturating_add),
        free: daemons().map(|node| node.free_bytes).fold(0, u64::saturating_add),
        uses: uses.collect(),
        age: report.age_s,
    }))
}
