//! Session commands: open and close, lease hints and reserved inode numbers; and the command that initialises
//! the cluster.

use crate::context::{ApplyContext, Caller};
use crate::dedup::ended_sessions;
use crate::keys;
use crate::lease_hints::{HintBuckets, INODES_PER_BUCKET, bucket_of};
use crate::rows::{Inode, OpResult, number, refused};
use crate::usage::accounting;
use bytes::Bytes;
use dfs_proto::limits::{
    CHUNK_SIZE_MAX, CHUNK_SIZE_MIN, REPLICAS_MAX, RESERVED_BUCKETS_MAX, RESERVED_RANGES_MAX,
};
use dfs_proto::posix::attr::GENERATION;
use dfs_proto::v1::system_answer::Body;
use dfs_proto::v1::{self, Attr, ErrorCode, InoRange, Kind, LeaseKind, Timestamp, answer};
use dfs_proto::{FeatureLevel, FsError, InodeNo, SessionId};

/// The cluster row of a new cluster, from the settings in its first command.
pub fn first_cluster_row(op: &v1::Init, now: Timestamp) -> Result<v1::ClusterRow, FsError> {
    let in_range = op.hash_key.len() == 16
        && (1..=REPLICAS_MAX).contains(&op.replicas)
        && (CHUNK_SIZE_MIN..=CHUNK_SIZE_MAX).contains(&op.chunk_size);
    if !in_range {
        return Err(FsError::new(ErrorCode::ErrorInvalid, "hash key, replicas or chunk size out of range"));
    }

    Ok(v1::ClusterRow {
        last_hold: 0,
        parent_index: None,
        tree: None,
        format: FeatureLevel::V1.get(),
        hash_key: op.hash_key.clone(),
        replicas: op.replicas,
        chunk_size: op.chunk_size,
        now: Some(now),
        next_ino: InodeNo::ROOT.get() + 1,
        next_chunk: 1,
        next_session: 1,
        files: 1,
        live_bytes: 0,
        chunks: 0,
        wishes_hold: false,
        newer: Vec::new(),
        mended: 0,
        client_features: Vec::new(),
        data_key: 0,
        audit: None,
        time: None,
        uses_forms: false,
    })
}

/// Creates the root directory of a new cluster.
pub fn init(s: &mut ApplyContext<'_>, op: &v1::Init) {
    let now = Some(s.now);
    let attr = Attr {
        ino: InodeNo::ROOT.get(),
        generation: GENERATION,
        kind: Kind::Dir.into(),
        mode: 0o755,
        uid: op.root_uid,
        gid: op.root_gid,
        nlink: 2,
        atime: now,
        mtime: now,
        ctime: now,
        btime: now,
        version: 1,
        parent: InodeNo::ROOT.get(),
        bare: true,
        ..Default::default()
    };
    s.tx.put_inode(&Inode::new(attr, Bytes::new()));

    if FeatureLevel::of(op.level).min(s.level()) >= FeatureLevel::V4 {
        accounting::init(s, op);
    }
}

pub fn open(s: &mut ApplyContext<'_>, op: &v1::OpenSession) -> Body {
    let session = SessionId(s.cluster.next_session);
    s.cluster.next_session += 1;
    let row = v1::SessionRow {
        nonce: op.nonce,
        client: op.client.clone(),
        host: op.host.clone(),
        opened: Some(s.now),
        ..v1::SessionRow::default()
    };
    s.tx.put_row(keys::session(session), &row);
    Body::Session(session.get())
}

/// Ends a session. Its stored results are dropped after a goodbye, and kept for a while if the session was
/// lost. Returns its chunks, which must be fenced and sealed. A repeat returns those that are still unsealed.
pub fn close(s: &mut ApplyContext<'_>, op: &v1::CloseSession) -> OpResult<Body> {
    let session = SessionId(op.target);
    if let Some(row) = s.tx.find_session(session)?.filter(|_| op.keep_answers) {
        ended_sessions::keep(s, session, &row)?;
    }
    s.tx.delete(keys::session(session));
    let answers = (!ended_sessions::is_kept(s, session)?).then(|| keys::answers_of(session));
    for rows in answers.into_iter().chain([keys::leased_of(session)]) {
        for key in s.tx.collect(&rows, usize::MAX, |key, _| Ok(key.to_vec()))? {
            s.tx.delete(key);
        }
    }
    let chunks = s.tx.collect(&keys::unsealed_of(session), usize::MAX, |key, _| number(key, 1))?;
    Ok(Body::Chunks(v1::ChunkList { chunks }))
}

/// Adds lease hints and removes unused ones. Ignores sessions that have ended.
pub fn note_leases(s: &mut ApplyContext<'_>, op: &v1::NoteLeases) -> OpResult<Body> {
    for note in &op.notes {
        let session = SessionId(note.session);
        let Some(row) = s.tx.find_session(session)? else { continue };
        // Hints for reserved numbers stay: the session holds leases on inodes that it creates before the
        // leader sees them.
        let reserved = buckets_of(&row.inos);

        // Remove first: a bucket in both lists is needed again.
        for (kind, buckets) in
            [(LeaseKind::LeaseRead, &note.read_unused), (LeaseKind::LeaseWrite, &note.write_unused)]
        {
            for bucket in buckets.iter().filter(|bucket| !reserved.has(**bucket)) {
                s.tx.delete(keys::leased(session, kind as u64, *bucket));
            }
        }

        for (kind, buckets) in
            [(LeaseKind::LeaseRead, &note.read_buckets), (LeaseKind::LeaseWrite, &note.write_buckets)]
        {
            for bucket in buckets {
                s.tx.put(keys::leased(session, kind as u64, *bucket), Vec::new());
            }
        }
    }

    Ok(Body::Empty(v1::Empty {}))
}

/// The buckets that contain remaining reserved inode numbers.
pub fn buckets_of(ranges: &[InoRange]) -> HintBuckets {
    let mut buckets = HintBuckets::default();
    for range in ranges {
        for block in range.from / INODES_PER_BUCKET..range.to.div_ceil(INODES_PER_BUCKET) {
            buckets.add(bucket_of(InodeNo(block * INODES_PER_BUCKET)));
        }
    }
    buckets
}

/// Reserves inode numbers for files that a session creates under write leases, and records lease hints for
/// them.
pub fn reserve_inos(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    op: &v1::ReserveInos,
) -> OpResult<answer::Body> {
    let Some(mut row) = s.tx.find_session(by.session)? else {
        return Err(ErrorCode::ErrorSessionExpired.into());
    };

    let buckets = u64::from(op.buckets.clamp(1, RESERVED_BUCKETS_MAX));
    // Reserve whole buckets, so that no other session gets a number in them.
    let from = s.cluster.next_ino.next_multiple_of(INODES_PER_BUCKET);
    let range = InoRange { from, to: from + buckets * INODES_PER_BUCKET };
    s.cluster.next_ino = range.to;

    for first in (range.from..range.to).step_by(usize::try_from(INODES_PER_BUCKET).unwrap_or(usize::MAX)) {
        for kind in [LeaseKind::LeaseRead, LeaseKind::LeaseWrite] {
            s.tx.put(keys::leased(by.session, kind as u64, bucket_of(InodeNo(first))), Vec::new());
        }
    }

    let surplus = (row.inos.len() + 1).saturating_sub(RESERVED_RANGES_MAX);
    row.inos.drain(..surplus);
    row.inos.push(range);
    s.tx.put_row(keys::session(by.session), &row);
    Ok(answer::Body::Inos(range))
}

/// Allocates the number of a new inode: the next free one, or the reserved one that the client chose.
pub fn number_for(s: &mut ApplyContext<'_>, by: &Caller<'_>) -> OpResult<InodeNo> {
    let Some(ino) = by.behind.map(|behind| behind.ino) else {
        s.cluster.next_ino += 1;
        return Ok(InodeNo(s.cluster.next_ino - 1));
    };

    if let Some(mut row) = s.tx.find_session(by.session)?
        && take(&mut row.inos, ino)
    {
        s.tx.put_session(by.session, row);
        return Ok(InodeNo(ino));
    }

    for session in by.earlier.iter().map(|before| SessionId(before.session)) {
        if let Some(mut row) = s.tx.row::<v1::EndedRow>(&keys::ended(session))?
            && take(&mut row.inos, ino)
        {
            s.tx.put_row(keys::ended(session), &row);
            return Ok(InodeNo(ino));
        }
    }
    refused(ErrorCode::ErrorConflict, format!("the number {ino} is not this session's to give"))
}

/// Takes a number from the reserved ranges. Numbers are used in ascending order, so none is used twice.
fn take(ranges: &mut Vec<InoRange>, ino: u64) -> bool {
    let Some(at) = ranges.iter().position(|range| (range.from..range.to).contains(&ino)) else {
        return false;
    };
    ranges[at].from = ino + 1;
    let used = usize::from(ranges[at].from == ranges[at].to);
    ranges.drain(..at + used);
    true
}
