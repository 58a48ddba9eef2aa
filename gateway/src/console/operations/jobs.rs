//! The leader's background jobs, as in `dfs jobs`.

use crate::console::messages::{Json, Reply};
use crate::console::user::User;
use dfs_client::v1;
use schemars::JsonSchema;
use serde::Serialize;

#[derive(Serialize, JsonSchema)]
pub struct Jobs {
    /// The leader's address.
    leader: String,
    /// The seconds since its election, which totals and errors cover.
    leading: u64,
    jobs: Vec<Job>,
}

#[derive(Serialize, JsonSchema)]
struct Job {
    name: String,
    progress: Vec<JobFigure>,
    errors: u64,
    /// A later success does not clear it.
    last_error: Option<JobError>,
}

/// The name of an amount of data ends in `_bytes`.
#[derive(Serialize, JsonSchema)]
struct JobFigure {
    name: String,
    value: u64,
}

#[derive(Serialize, JsonSchema)]
struct JobError {
    message: String,
    time: u64,
}

impl From<v1::JobStatus> for Job {
    fn from(job: v1::JobStatus) -> Self {
        let progress =
            job.progress.into_iter().map(|v1::JobFigure { name, value }| JobFigure { name, value });
        let last_error = job.last_error.map(|error| JobError { message: error.message, time: error.time_ms });
        Self { name: job.name, progress: progress.collect(), errors: job.errors, last_error }
    }
}

pub async fn list(user: User) -> Reply<Jobs> {
    let reply = user.admin()?.ask(v1::ListJobsRequest::default()).await?;
    let jobs = reply.jobs.into_iter().map(Job::from).collect();
    Ok(Json(Jobs { leader: reply.leader, leading: reply.leading_ms / 1000, jobs }))
}
