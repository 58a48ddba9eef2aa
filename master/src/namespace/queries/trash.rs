//! Listings of the trash. The state machine reads a few hundred entries at a time, and the caller may see none
//! of them. So one response joins many such steps, between which other requests run.

use super::{Read, ReadOp, read_rows, run_query};
use crate::leader::NotLeading;
use crate::namespace::link::SessionLink;
use crate::namespace::reply::{Done, answer, failed, reply};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{Answer, Cred, Query, TrashPage, TreeQuery, query};
use std::sync::Arc;
use std::time::Duration;

/// A response takes no further step once it has this many entries, so a full step stands alone.
const ITEMS_ENOUGH: usize = 128;
const STEPS_MAX: usize = 256;
/// For steps that wait for the disk. Below the default of `slow_ms`.
const TIME_MAX: Duration = Duration::from_millis(500);

/// The query, if it asks for a page of the trash.
pub(super) fn query_of(op: &ReadOp) -> Option<TreeQuery> {
    match op {
        ReadOp::Query(Query { op: Some(query::Op::Tree(tree)) })
            if tree.topic() == Topic::Trash && tree.trash.is_some() =>
        {
            Some(tree.clone())
        }
        ReadOp::Query(_) | ReadOp::Hold(_) => None,
    }
}

/// The steps need no common view: a client that fetches them one by one has none either.
pub(super) async fn list(
    link: Arc<SessionLink>,
    mut read: Read,
    mut tree: TreeQuery,
) -> Result<Done, NotLeading> {
    read.confirmation.obtain(&link).await?;
    let began = link.namespace.now();

    let mut joined = TrashPage::default();
    for _ in 0..STEPS_MAX {
        let query = Query { op: Some(query::Op::Tree(tree.clone())) };
        let page = match step(&link, &read.cred, &query).await.body {
            Some(Body::Trash(page)) => page,
            body => return Ok(Done::Reply(reply(read.seq, Answer { body }))),
        };

        joined.items.extend(page.items);
        joined.is_ordered = page.is_ordered;
        tree.cursor = page.next;

        let is_late = link.namespace.now().saturating_sub(began) >= TIME_MAX;
        if tree.cursor.is_empty() || joined.items.len() >= ITEMS_ENOUGH || is_late {
            break;
        }
    }

    joined.next = tree.cursor;
    Ok(Done::Reply(reply(read.seq, answer(Body::Trash(joined)))))
}

async fn step(link: &Arc<SessionLink>, cred: &Cred, query: &Query) -> Answer {
    let namespace = &link.namespace;
    if namespace.cold_reads.are_likely() {
        let cred = cred.clone();
        let op = ReadOp::Query(query.clone());
        link.prefetch(move |link| read_rows(link, &cred, &op, false)).await;
    }

    let checked = || match link.confinement().check_query(query) {
        Ok(()) => run_query(link, cred, query),
        Err(error) => failed(error),
    };
    link.query_slice.run(|| namespace.now(), || namespace.cold_reads.watch(checked)).await
}
