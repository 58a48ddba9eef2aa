//! When a pass is cancelled.

use dfs_mirror::Site;
use dfs_proto::v1::MirrorProgress;
use std::pin::pin;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const POLL: Duration = Duration::from_millis(30);
/// About the time from a pass's snapshot to its first page.
const PREPARATION: Duration = Duration::from_millis(150);
/// A pass that stands still for so long records its cursor after the next page.
const STALL: Duration = Duration::from_secs(1);

/// An event, and the time for which the pass goes on after it.
#[derive(Clone, Copy)]
pub enum Cut {
    Start(Duration),
    Snapshot(Duration),
    Checkpoint(Duration),
}

impl Cut {
    /// None: the pass was cancelled.
    pub async fn run<T>(self, pass: impl Future<Output = T>, target: &Site) -> Option<T> {
        let mut pass = pin!(pass);
        match self {
            Self::Start(delay) => timeout(delay, pass).await.ok(),
            Self::Snapshot(delay) => run_until(pass, target, |_| true, delay).await,
            Self::Checkpoint(delay) => {
                if let Some(result) = run_until(&mut pass, target, |_| true, PREPARATION).await {
                    return Some(result);
                }

                sleep(STALL).await;
                run_until(pass, target, |progress| !progress.cursor.is_empty(), delay).await
            }
        }
    }
}

async fn run_until<T>(
    pass: impl Future<Output = T>,
    target: &Site,
    is_reached: fn(MirrorProgress) -> bool,
    delay: Duration,
) -> Option<T> {
    let end = async {
        while !target.row().await.ok().and_then(|row| row?.progress).is_some_and(is_reached) {
            sleep(POLL).await;
        }
        sleep(delay).await;
    };

    tokio::select! {
        biased;
        result = pass => Some(result),
        () = end => None,
    }
}
