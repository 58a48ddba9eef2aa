//! The failure of a Job.

use reqwest::StatusCode;
use std::io;
use tonic::Code;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("this command runs in a pod of the Helm chart, and cannot read its service account: {0}")]
    NoAccount(io::Error),
    #[error("this command runs in a pod of the Helm chart, and {0} is not set")]
    NoVariable(&'static str),
    #[error("cannot reach Kubernetes: {}", root_cause(.0))]
    Unreachable(#[from] reqwest::Error),
    #[error("Kubernetes answers {status}: {message}")]
    Refused { status: StatusCode, message: String },
    #[error("cannot read the answer of Kubernetes: {0}")]
    Answer(#[from] serde_json::Error),
    #[error("the Secret {secret} lacks the key {key}")]
    IncompleteSecret { secret: String, key: &'static str },
    #[error("the Secret {0} is missing although the cluster has credentials: restore it from your copy")]
    LostKeys(String),
    #[error("cannot create the gateway's certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    /// The error line of another program.
    #[error("{0}")]
    Program(String),
    #[error(transparent)]
    Cluster(#[from] dfs_client::FsError),
    #[error(transparent)]
    System(#[from] io::Error),
}

pub type Result<T> = std::result::Result<T, Error>;

fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

impl From<Error> for crate::error::Error {
    fn from(error: Error) -> Self {
        Self::Refused(Code::FailedPrecondition, error.to_string())
    }
}
