//! Table reads for the leader: the cluster's settings, sessions, daemons, chunks and orphans. Long tables are
//! paged: pass 0 for the first page, and the last number of a page for the next.

use super::dedup;
use super::dedup::ended_sessions::determines_outcome;
use super::keys::{self, tag};
use super::kv::{Kv, Tx};
use super::lease_hints::HintBuckets;
use super::ops::data::prepared;
use super::ops::data::slices::next_after;
use super::ops::session::buckets_of;
use super::rows::{corrupt, decode, number};
use dfs_proto::limits::PATH_MAX;
use dfs_proto::v1::{self, LeaseKind, Timestamp};
use dfs_proto::{ByteLen, ByteOffset, ChunkId, InodeNo, NodeId, SessionId};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// The maximum number of an extent's users to examine when checking whether it is shared.
const USERS_MAX: usize = 1024;
/// The page size for full table scans: no write is applied while a page is read.
const PAGE: usize = 4096;

/// The cluster's settings and counters; None before Init was applied.
pub fn cluster_row(kv: &dyn Kv) -> io::Result<Option<v1::ClusterRow>> {
    Tx::new(kv).row(&keys::cluster())
}

/// Whether this state assigned the chunk number, so that the chunk is garbage if it has no row. False for
/// numbers that the lost history assigned after the backup that this state was restored from.
#[must_use]
pub fn was_given(cluster: &v1::ClusterRow, chunk: ChunkId) -> bool {
    let newer = |range: &v1::ChunkRange| (range.from..range.to).contains(&chunk.get());
    chunk.get() < cluster.next_chunk && !cluster.newer.iter().any(newer)
}

/// One session.
pub fn session(kv: &dyn Kv, session: SessionId) -> io::Result<Option<v1::SessionRow>> {
    Tx::new(kv).find_session(session)
}

/// Whether an earlier session of the client leaves a mutation's outcome unknown: it is still open, or its
/// results are gone.
pub fn is_undecided(kv: &dyn Kv, command: &v1::Command) -> io::Result<bool> {
    let tx = Tx::new(kv);
    for before in &command.earlier {
        let session = SessionId(before.session);
        let ended: Option<v1::EndedRow> = tx.row(&keys::ended(session))?;
        let outcome_is_known = ended.is_some_and(|row| determines_outcome(&row, before, command.seq));
        if tx.find_session(session)?.is_some() || !outcome_is_known {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether one of these sessions has a stored result for the request.
pub fn is_answered(kv: &dyn Kv, sessions: impl IntoIterator<Item = SessionId>, seq: u64) -> io::Result<bool> {
    let tx = Tx::new(kv);
    for session in sessions {
        if tx.get(&keys::answer(session, seq))?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a session's mutation has a stored result that shows success.
pub fn is_made(kv: &dyn Kv, session: SessionId, seq: u64) -> io::Result<bool> {
    Ok(dedup::is_done(Tx::new(kv).row(&keys::answer(session, seq))?.as_ref()))
}

/// Whether request `seq` of a session may create an inode with this number, or has already created it.
pub fn may_number(
    kv: &dyn Kv,
    session: SessionId,
    earlier: &[v1::EarlierSession],
    seq: u64,
    ino: InodeNo,
) -> io::Result<bool> {
    let tx = Tx::new(kv);
    let has =
        |ranges: &[v1::InoRange]| ranges.iter().any(|range| (range.from..range.to).contains(&ino.get()));
    let was_created_by = |session| -> io::Result<bool> {
        let answer: Option<v1::Answer> = tx.row(&keys::answer(session, seq))?;
        let Some(v1::answer::Body::Entry(entry)) = answer.and_then(|answer| answer.body) else {
            return Ok(false);
        };
        Ok(entry.created && entry.attr.is_some_and(|attr| attr.ino == ino.get()))
    };

    // Check in this order: a number leaves the range when the result is stored.
    if tx.find_session(session)?.is_some_and(|row| has(&row.inos)) || was_created_by(session)? {
        return Ok(true);
    }

    for before in earlier {
        let session = SessionId(before.session);
        let ended: Option<v1::EndedRow> = tx.row(&keys::ended(session))?;
        // The nonce proves that the session was this client's.
        if let Some(row) = ended.filter(|row| determines_outcome(row, before, seq))
            && (has(&row.inos) || was_created_by(session)?)
        {
            return Ok(true);
        }
    }

    Ok(false)
}

/// Every session.
pub fn sessions(kv: &dyn Kv) -> io::Result<Vec<(SessionId, v1::SessionRow)>> {
    Tx::new(kv).collect(&keys::table(tag::SESSION), usize::MAX, |key, value| {
        Ok((SessionId(number(key, 0)?), decode(key, value)?))
    })
}

/// Every lease hint: session, lease kind and bucket.
pub fn leased(kv: &dyn Kv) -> io::Result<Vec<(SessionId, LeaseKind, u32)>> {
    Tx::new(kv).collect(&keys::table(tag::LEASED), usize::MAX, |key, _| {
        let number_32 = |index| {
            let number = number(key, index)?;
            u32::try_from(number).map_err(|_| corrupt(key, "a number of more than 32 bits"))
        };
        let kind = LeaseKind::try_from(number_32(1)?.cast_signed());
        let kind = kind.map_err(|_| corrupt(key, "a lease of an unknown kind"))?;
        Ok((SessionId(number(key, 0)?), kind, number_32(2)?))
    })
}

/// The buckets with a session's remaining reserved inode numbers. Their lease hints are not removed.
pub fn reserved_buckets(kv: &dyn Kv, session: SessionId) -> io::Result<HintBuckets> {
    let row = Tx::new(kv).find_session(session)?;
    Ok(row.map_or_else(HintBuckets::default, |row| buckets_of(&row.inos)))
}

/// One chunk daemon.
pub fn node(kv: &dyn Kv, node: NodeId) -> io::Result<Option<v1::NodeRow>> {
    Tx::new(kv).find_node(node)
}

/// Every registered chunk daemon.
pub fn nodes(kv: &dyn Kv) -> io::Result<Vec<v1::NodeRow>> {
    Tx::new(kv).collect(&keys::table(tag::NODE), usize::MAX, decode)
}

/// One chunk.
pub fn chunk_state(kv: &dyn Kv, chunk: ChunkId) -> io::Result<Option<v1::ChunkState>> {
    Tx::new(kv).find_chunk(chunk)
}

/// A page of all chunks above `after`.
pub fn chunks(kv: &dyn Kv, after: ChunkId, limit: usize) -> io::Result<Vec<v1::ChunkState>> {
    let range = (keys::chunk(ChunkId(after.get() + 1)), keys::table(tag::CHUNK).1);
    Tx::new(kv).collect(&range, limit, decode)
}

/// The session's chunks that are not sealed.
pub fn unsealed_chunks_of(kv: &dyn Kv, session: SessionId) -> io::Result<Vec<ChunkId>> {
    Tx::new(kv).collect(&keys::unsealed_of(session), usize::MAX, |key, _| Ok(ChunkId(number(key, 1)?)))
}

/// The inodes with prepared commits in a chunk, each with the chunk length that its commit needs.
pub fn prepared_in(kv: &dyn Kv, chunk: ChunkId) -> io::Result<Vec<(InodeNo, ByteLen)>> {
    let tx = Tx::new(kv);
    let inos = tx.collect(&keys::prepared_in(chunk), usize::MAX, |key, _| Ok(InodeNo(number(key, 1)?)))?;
    let mut found = Vec::with_capacity(inos.len());
    for ino in inos {
        let commit = tx.find_inode(ino)?.and_then(|inode| inode.prepared);
        found.extend(commit.map(|commit| (ino, prepared::place_of(&commit).1)));
    }
    Ok(found)
}

/// Every unsealed chunk, with the session that appends or appended to it. A new leader examines these.
pub fn unsealed_chunks(kv: &dyn Kv) -> io::Result<Vec<(SessionId, ChunkId)>> {
    Tx::new(kv).collect(&keys::table(tag::UNSEALED), usize::MAX, |key, _| {
        Ok((SessionId(number(key, 0)?), ChunkId(number(key, 1)?)))
    })
}

/// A page of the idle chunks above `after` (sealed, no live bytes), and since when. DropChunks may drop them
/// after a grace period.
pub fn idle_chunks(kv: &dyn Kv, after: ChunkId, limit: usize) -> io::Result<Vec<(ChunkId, Timestamp)>> {
    let range = (keys::idle(ChunkId(after.get() + 1)), keys::table(tag::IDLE).1);
    Tx::new(kv).collect(&range, limit, |key, value| Ok((ChunkId(number(key, 0)?), decode(key, value)?)))
}

/// Every number that is reserved for a chunk that compaction makes.
pub fn reserved(kv: &dyn Kv) -> io::Result<Vec<ChunkId>> {
    Tx::new(kv).collect(&keys::table(tag::RESERVED), usize::MAX, |key, _| Ok(ChunkId(number(key, 0)?)))
}

/// Whether a number is reserved for a chunk that compaction makes.
pub fn is_reserved(kv: &dyn Kv, chunk: ChunkId) -> io::Result<bool> {
    Ok(Tx::new(kv).get(&keys::reserved(chunk))?.is_some())
}

/// The chunk's extents from `from` on, at most `limit` of them: where each begins, and the row.
pub fn extents(
    kv: &dyn Kv,
    chunk: ChunkId,
    from: ByteOffset,
    limit: usize,
) -> io::Result<Vec<(ByteOffset, v1::ExtentRow)>> {
    Tx::new(kv).collect(&keys::extents(chunk, from, ByteOffset(u64::MAX)), limit, |key, value| {
        Ok((ByteOffset(number(key, 1)?), decode(key, value)?))
    })
}

/// A page of the files above `after` with a pending replication change, each with the inode version at which
/// it was recorded.
pub fn pending_replication_changes(
    kv: &dyn Kv,
    after: InodeNo,
    limit: usize,
) -> io::Result<Vec<(InodeNo, u64)>> {
    let range = (keys::replication_change(InodeNo(after.get() + 1)), keys::table(tag::REPLICATION_CHANGE).1);
    Tx::new(kv).collect(&range, limit, |key, value| {
        Ok((InodeNo(number(key, 0)?), pending_change_version(key, value)?))
    })
}

pub(super) fn pending_change_version(key: &[u8], value: &[u8]) -> io::Result<u64> {
    let version = value.try_into().map_err(|_| corrupt(key, "a version of another length"))?;
    Ok(u64::from_be_bytes(version))
}

/// A page of the file's slices that begin at `from` or later, and where each begins.
pub fn slices(
    kv: &dyn Kv,
    ino: InodeNo,
    from: ByteOffset,
    limit: usize,
) -> io::Result<Vec<(ByteOffset, v1::SliceRow)>> {
    Tx::new(kv).collect(&keys::slices(ino, from, ByteOffset(u64::MAX)), limit, |key, value| {
        Ok((ByteOffset(number(key, 1)?), decode(key, value)?))
    })
}

/// The offset of the next slice after the first `count` in a file range; None if no further slice begins in
/// the range.
pub fn slice_after(
    kv: &dyn Kv,
    ino: InodeNo,
    from: ByteOffset,
    to: ByteOffset,
    count: usize,
) -> io::Result<Option<ByteOffset>> {
    next_after(&Tx::new(kv), ino, from, to, count)
}

/// Whether other files also use the extent of this slice. An extent with very many users counts as shared.
pub fn is_shared(kv: &dyn Kv, ino: InodeNo, slice: &v1::SliceRow) -> io::Result<bool> {
    let tx = Tx::new(kv);
    let chunk = ChunkId(slice.chunk);
    let extent = ByteOffset(slice.extent);
    let Some(row) = tx.row::<v1::ExtentRow>(&keys::extent(chunk, extent))? else { return Ok(true) };
    if row.has_first && row.first_ino != ino.get() {
        return Ok(true);
    }
    if row.others == 0 {
        return Ok(false);
    }
    let users = tx.collect(&keys::users(chunk, extent), USERS_MAX + 1, |key, _| number(key, 2))?;
    Ok(users.len() > USERS_MAX || users.iter().any(|user| *user != ino.get()))
}

/// A user of an extent other than the first. Sorts in table order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct FurtherUser {
    pub extent: ByteOffset,
    pub ino: InodeNo,
    pub at: ByteOffset,
}

/// A page of the users of a chunk's extents, from `from` on, without each extent's first one: that is in
/// [`extents`].
pub fn further_users(
    kv: &dyn Kv,
    chunk: ChunkId,
    from: FurtherUser,
    limit: usize,
) -> io::Result<Vec<FurtherUser>> {
    let range = keys::users_from(chunk, from.extent, from.ino, from.at);
    Tx::new(kv).collect(&range, limit, |key, _| {
        Ok(FurtherUser {
            extent: ByteOffset(number(key, 1)?),
            ino: InodeNo(number(key, 2)?),
            at: ByteOffset(number(key, 3)?),
        })
    })
}

/// The files with bytes in a chunk, at most `limit` of them.
pub fn files_in(kv: &dyn Kv, chunk: ChunkId, limit: usize) -> io::Result<BTreeSet<InodeNo>> {
    let mut files = BTreeSet::new();
    let mut from = ByteOffset(0);
    while files.len() < limit {
        let page = extents(kv, chunk, from, PAGE)?;
        let Some((at, _)) = page.last() else { break };
        from = *at + ByteLen(1);
        files.extend(page.iter().filter(|(_, row)| row.has_first).map(|(_, row)| InodeNo(row.first_ino)));
    }

    let mut from = FurtherUser { extent: ByteOffset(0), ino: InodeNo(0), at: ByteOffset(0) };
    while files.len() < limit {
        let page = further_users(kv, chunk, from, PAGE)?;
        let Some(last) = page.last() else { break };
        from = FurtherUser { at: last.at + ByteLen(1), ..*last };
        files.extend(page.iter().map(|user| user.ino));
    }
    Ok(files.into_iter().take(limit).collect())
}

/// One path for each of these inodes that has one within `PATH_MAX`. All paths grow by one name at a time.
pub fn paths(kv: &dyn Kv, inos: &BTreeSet<InodeNo>) -> io::Result<BTreeMap<InodeNo, Vec<u8>>> {
    let mut paths = BTreeMap::new();
    // The inode that a path has reached, those that it has passed, and their names.
    let mut unfinished: Vec<(InodeNo, Vec<InodeNo>, Vec<u8>)> =
        inos.iter().map(|ino| (*ino, Vec::new(), Vec::new())).collect();

    while !unfinished.is_empty() {
        let entries = entries_of(kv, &unfinished.iter().map(|(top, ..)| *top).collect())?;
        for (top, mut passed, below) in std::mem::take(&mut unfinished) {
            let Some((dir, name)) = entries.get(&top) else { continue };
            let path = [b"/".as_slice(), name.as_slice(), below.as_slice()].concat();
            passed.push(top);

            // A corrupt state may have a directory cycle.
            if path.len() > PATH_MAX || passed.contains(dir) {
                continue;
            }
            if *dir == InodeNo::ROOT {
                paths.insert(passed[0], path);
            } else {
                unfinished.push((*dir, passed, path));
            }
        }
    }
    Ok(paths)
}

/// The directory and name of one entry for each inode. It scans the entries only for inodes that should have
/// one and are not in the parent index.
fn entries_of(kv: &dyn Kv, inos: &BTreeSet<InodeNo>) -> io::Result<BTreeMap<InodeNo, (InodeNo, Vec<u8>)>> {
    let tx = Tx::new(kv);
    let entry = |key: &[u8], dir_at| -> io::Result<(InodeNo, Vec<u8>)> {
        Ok((InodeNo(number(key, dir_at)?), keys::tail(key, 2).unwrap_or_default().to_vec()))
    };

    let mut entries = BTreeMap::new();
    let mut unindexed = BTreeSet::new();
    for ino in inos {
        let links = keys::parents_after(*ino, keys::NO_PARENT);
        if let Some(link) = tx.collect(&links, 1, |key, _| entry(key, 1))?.pop() {
            entries.insert(*ino, link);
        } else if attr(kv, *ino)?.is_none_or(|attr| attr.nlink > 0) {
            unindexed.insert(*ino);
        }
    }

    let mut range = keys::table(tag::DENTRY);
    while !unindexed.is_empty() {
        let page =
            tx.collect(&range, PAGE, |key, value| Ok((key.to_vec(), decode::<v1::DentryRow>(key, value)?)))?;
        for (key, row) in &page {
            if unindexed.remove(&InodeNo(row.ino)) {
                entries.insert(InodeNo(row.ino), entry(key, 0)?);
            }
        }

        let Some((last, _)) = page.last() else { break };
        range.0 = keys::successor(last);
    }
    Ok(entries)
}

/// Whether an extent of a chunk begins there.
pub fn has_extent(kv: &dyn Kv, chunk: ChunkId, at: ByteOffset) -> io::Result<bool> {
    Ok(Tx::new(kv).get(&keys::extent(chunk, at))?.is_some())
}

/// A page of the chunks above `after` of which the node holds a replica.
pub fn chunks_on(kv: &dyn Kv, node: NodeId, after: ChunkId, limit: usize) -> io::Result<Vec<ChunkId>> {
    let end = keys::after(&keys::replica(node, ChunkId(u64::MAX)));
    let range = (keys::replica(node, ChunkId(after.get() + 1)), end);
    Tx::new(kv).collect(&range, limit, |key, _| Ok(ChunkId(number(key, 1)?)))
}

/// A page of the orphans above `after`. Reap may free them once no session has them open.
pub fn orphans(kv: &dyn Kv, after: InodeNo, limit: usize) -> io::Result<Vec<InodeNo>> {
    let range = (keys::orphan(InodeNo(after.get() + 1)), keys::table(tag::ORPHAN).1);
    Tx::new(kv).collect(&range, limit, |key, _| Ok(InodeNo(number(key, 0)?)))
}

/// A page of all inodes above `after`.
pub fn inode_rows(kv: &dyn Kv, after: InodeNo, limit: usize) -> io::Result<Vec<(InodeNo, v1::InodeRow)>> {
    let range = (keys::successor(&keys::inode(after)), keys::table(tag::INODE).1);
    Tx::new(kv).collect(&range, limit, |key, value| Ok((InodeNo(number(key, 0)?), decode(key, value)?)))
}

/// Whether an inode waits to be freed.
pub fn is_orphan(kv: &dyn Kv, ino: InodeNo) -> io::Result<bool> {
    Ok(kv.get(&keys::orphan(ino))?.is_some())
}

/// An inode's attributes, without any check.
pub fn attr(kv: &dyn Kv, ino: InodeNo) -> io::Result<Option<v1::Attr>> {
    Ok(Tx::new(kv).find_inode(ino)?.map(|inode| inode.attr))
}
