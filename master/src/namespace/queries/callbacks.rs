//! Answers queries for the attributes of a file that sessions are writing, without recalling their leases.

use super::{Read, ReadOp, query_with_directory};
use crate::namespace::link::SessionLink;
use crate::namespace::recall_guard;
use crate::state;
use dfs_proto::InodeNo;
use dfs_proto::posix::credentials::PRIVILEGED;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, Answer, Attr, Query, RangeAsk, Timestamp, query};
use futures::future::try_join_all;
use std::time::Duration;

/// The timeout of a getattr callback. After it, the holder's write lease is recalled.
pub(super) const ASK_WAIT: Duration = Duration::from_secs(1);
/// The most callbacks for one query. A callback is repeated if the holder's response predates an earlier
/// commit.
const ASKS: usize = 4;

/// Answers through a getattr callback: the attributes including the holder's buffered changes, or the xattrs
/// once the holder's asynchronous operations are applied. None: the holder does not respond, or may buffer
/// something that affects the result.
pub(super) async fn read_through_callback(link: &SessionLink, read: &Read, ino: InodeNo) -> Option<Answer> {
    let ReadOp::Query(query) = &read.op else { return None };
    let _phase = read.span.phase("getattr_callback");
    for _ in 0..ASKS {
        if link.namespace.tables().leases.range_holders(ino).next().is_some() {
            return merge_ranges(link, read, query, ino).await;
        }

        // Other sessions may have seen the committed version, so the holder's response must include it.
        let committed = state::attr(&*link.namespace.kv(), ino).ok()??.version;
        let callback = v1::Ask { ino: ino.get(), version: committed, ..v1::Ask::default() };
        let asked = link.namespace.tables().ask(link.session, callback)?;
        let v1::Told { attr, settled, .. } = tokio::time::timeout(ASK_WAIT, asked).await.ok()?.ok()?;
        if attr.is_none() && link.namespace.tables().leases.is_being_shared(ino) {
            // A recall would make each writer flush before the next may begin.
            recall_guard::see_rights(link, ino).await.ok()?;
            continue;
        }

        let reported = attr?;
        let is_xattr = is_xattr(query);
        if reported.version < committed || (is_xattr && !settled) {
            continue;
        }

        let (mut answer, hidden) = query_with_directory(link, &read.cred, query);
        if hidden.is_some() {
            return None;
        }
        if is_xattr {
            let op = query.op.as_ref()?;
            return (!state::changes_with_bytes(op, &read.cred, &answer)).then_some(answer);
        }
        let Some(Body::Entry(v1::Entry { attr: Some(attr), .. })) = &mut answer.body else { return None };

        // A name that now refers to another inode is looked up in the usual way.
        let is_another_inode = attr.ino != ino.get()
            || (attr.ino, attr.generation, attr.kind) != (reported.ino, reported.generation, reported.kind);
        if is_another_inode {
            return None;
        }

        // A holder cannot confer privileges that the master has not checked.
        let rights = |attr: &Attr| (attr.uid, attr.gid, attr.mode);
        if reported.mode & PRIVILEGED != 0 && rights(&reported) != rights(attr) {
            return None;
        }

        // The commit will count such an edit, and a client asks for that count only if the inode is not bare.
        let may_be_backdated = reported.ctime != attr.ctime && reported.mtime != reported.ctime;
        let has_data = attr.kind() == v1::Kind::File && attr.size > 0;
        let bare = reported.bare && attr.bare && !(may_be_backdated && has_data);

        // Anything committed after the holder's response is ordered after this query.
        *attr = Attr { bare, is_merged: false, ..reported };
        return Some(answer);
    }

    None
}

const fn is_xattr(query: &Query) -> bool {
    matches!(query.op, Some(query::Op::GetXattr(_) | query::Op::ListXattr(_)))
}

/// Answers for a file under range leases, whose holders buffer nothing but data.
///
/// They respond at different times, so the largest end that they report may never have been the file's size. It
/// was, if a second round of callbacks finds the same. The holders pause between the two rounds.
async fn merge_ranges(link: &SessionLink, read: &Read, query: &Query, ino: InodeNo) -> Option<Answer> {
    if is_xattr(query) {
        let (answer, hidden) = query_with_directory(link, &read.cred, query);
        let is_hidden = hidden.is_some() || !has_only_ranges(link, ino);
        return (!is_hidden && !state::changes_with_bytes(query.op.as_ref()?, &read.cred, &answer))
            .then_some(answer);
    }

    for _ in 0..ASKS {
        let first = collect(link, ino, RangeAsk::Pause).await;
        let second = collect(link, ino, RangeAsk::Resume).await?;
        if first?.size != second.size {
            continue;
        }

        let (mut answer, hidden) = query_with_directory(link, &read.cred, query);
        let Some(Body::Entry(v1::Entry { attr: Some(attr), .. })) = &mut answer.body else { return None };
        if hidden.is_some() || (attr.ino, attr.generation) != (second.ino, second.generation) {
            return None;
        }
        *attr = second;
        return Some(answer);
    }
    None
}

fn has_only_ranges(link: &SessionLink, ino: InodeNo) -> bool {
    let tables = link.namespace.tables();
    tables.leases.range_holders(ino).next().is_some() && !tables.leases.hides_rights(link.session, ino)
}

/// The committed attributes, with what the holders of range leases report. None: one does not, or the file is no
/// longer under range leases alone.
async fn collect(link: &SessionLink, ino: InodeNo, round: RangeAsk) -> Option<Attr> {
    let callbacks: Option<Vec<_>> = {
        let mut tables = link.namespace.tables();
        let holders: Vec<_> = tables.leases.range_holders(ino).collect();
        if holders.is_empty() || tables.leases.hides_rights(link.session, ino) {
            return None;
        }

        let callback = v1::Ask { ino: ino.get(), ranges: round.into(), ..v1::Ask::default() };
        holders.into_iter().map(|holder| tables.call_back(holder, callback)).collect()
    };
    let responses = tokio::time::timeout(ASK_WAIT, try_join_all(callbacks?)).await.ok()?.ok()?;

    // Read last: data that a holder no longer has is committed.
    let committed = state::attr(&*link.namespace.kv(), ino).ok()??;
    responses
        .into_iter()
        .try_fold(Attr { is_merged: true, ..committed }, |attr, told| Some(merged(attr, &told.attr?)))
}

fn merged(attr: Attr, buffered: &Attr) -> Attr {
    if buffered.size == 0 {
        return attr;
    }

    let size = attr.size.max(buffered.size);
    let later = |time| [time, buffered.mtime].into_iter().flatten().max_by_key(Timestamp::key);
    let blocks = attr.blocks.saturating_add(buffered.blocks).min(size.div_ceil(512)).max(attr.blocks);
    Attr { size, blocks, mtime: later(attr.mtime), ctime: later(attr.ctime), ..attr }
}
