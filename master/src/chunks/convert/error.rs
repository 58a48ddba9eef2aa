//! Why a conversion failed. `dfs status` and `dfs jobs` show these texts.

use crate::chunks::host_loss::TooFewHosts;
use crate::chunks::nodes::OrderError;
use crate::chunks::rewrite::RewriteError;
use crate::leader::NotLeading;
use dfs_proto::storage::StorageClass;
use std::io;

#[derive(Debug, thiserror::Error)]
pub enum ConvertError {
    #[error("class {0} lacks space on enough hosts")]
    FullClass(StorageClass),
    #[error(transparent)]
    NotLeading(#[from] NotLeading),
    #[error(transparent)]
    Store(#[from] io::Error),
    #[error(
        "a conversion needs {needed} chunk daemons with {space}, and {available} are available; \
         the others are down, draining or full"
    )]
    NoPlace { needed: usize, space: &'static str, available: usize },
    #[error(transparent)]
    Hosts(#[from] TooFewHosts),
    #[error("no chunk id could be reserved")]
    NoChunkId,
    #[error("renewing the claim on the tier: {}", .0.message)]
    Claim(#[source] dfs_proto::FsError),
    #[error("no chunk daemon serves the data")]
    NoSource,
    #[error("{address}: {source}")]
    Order { address: String, source: OrderError },
    #[error("the stored fragments differ from those that were verified")]
    FragmentsDiffer,
    #[error("a replica could not be built; the leader's log names the daemon")]
    Replica(#[source] RewriteError),
    #[error("the data key, the tier or the chunk daemons changed meanwhile")]
    Outdated,
}
