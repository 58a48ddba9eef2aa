//! The check of the state. It runs on a blocking thread, which pauses while clients make changes.

use super::progress::Figures;
use super::scratch::{DiskScratch, Pace};
use super::{Replies, send};
use crate::leader::state::LeaderState;
use crate::leader::{LeaderResult, store_failed};
use crate::pacer::Pacer;
use crate::raft::Node;
use crate::state::{Check, Report};
use crate::storage::state_store::export::Piece;
use dfs_proto::v1::FsckReply;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Checks a consistent view of the whole state, and counts its files and chunks.
pub async fn check(
    leader: &LeaderState,
    figures: &Arc<Figures>,
    replies: &Replies,
    reply: &mut FsckReply,
) -> LeaderResult<Report> {
    figures.begin_round();
    let work = {
        let node = Arc::clone(&leader.master.node);
        let figures = Arc::clone(figures);
        let pace = pace(leader, replies);
        move || read_and_compare(&node, &figures, &pace)
    };

    let mut checking = pin!(leader.master.env.blocking(work));
    loop {
        let finished = tokio::time::timeout(PROGRESS_INTERVAL, &mut checking).await;
        reply.files = figures.files.load(Relaxed);
        reply.chunks = figures.chunks.load(Relaxed);
        if let Ok(report) = finished {
            return report.map_err(|error| store_failed("checking the metadata", &error).into());
        }

        reply.activity = figures.describe();
        send(replies, reply).await?;
    }
}

fn read_and_compare(node: &Node, figures: &Arc<Figures>, pace: &Arc<Pace>) -> io::Result<Report> {
    let reserve = Arc::clone(&node.shared.disk_reserve);
    let scratch =
        DiskScratch::new(node.scratch_dir().map(Into::into), reserve, Arc::clone(figures), Arc::clone(pace))?;
    let mut check = Check::new(Arc::new(scratch));

    let export = node.export();
    loop {
        let rows = match export.next()? {
            Piece::Rows(rows) => rows,
            Piece::End => break,
            Piece::Cancelled => {
                return Err(io::Error::other("the stream switched to another leader's state"));
            }
        };
        rows.iter().for_each(|(key, value)| check.row(key, value));

        let (files, chunks) = check.seen()?;
        figures.rows.fetch_add(rows.len() as u64, Relaxed);
        figures.files.store(files, Relaxed);
        figures.chunks.store(chunks, Relaxed);
        pace()?;
    }
    drop(export);

    check.finish(&|name| figures.next_step(name))
}

/// Yields to clients, and fails once the task that sends the replies has ended.
fn pace(leader: &LeaderState, replies: &Replies) -> Arc<Pace> {
    let pacer = Pacer::new(&leader.master);
    let replies = replies.downgrade();

    Arc::new(move || {
        if replies.strong_count() == 0 {
            return Err(io::Error::other("the check was cancelled"));
        }

        pacer.pause_if_due();
        Ok(())
    })
}
