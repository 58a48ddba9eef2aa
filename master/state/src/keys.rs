//! The keyspace of the state store.
//!
//! A key is one tag byte and then the parts below; numbers are big endian, so keys sort as their parts do.
//! Values are the `*Row` messages of `proto/meta.proto` unless said otherwise. The layout as a whole has the
//! version [`FORMAT`], kept in the cluster row; a number once used for a tag is never used for another table.
//!
//! ```text
//! tag  key after the tag                       value
//! 00   (anything)                              the Raft layer's own: last applied entry, membership; no row
//!                                              of the state
//! 01                                           ClusterRow: settings, counters, next numbers
//! 02   ino                                     InodeRow
//! 03   parent, hash(name), name                DentryRow; the hash is the readdir cookie
//! 04   ino, file offset                        SliceRow
//! 05   chunk, chunk offset                     ExtentRow
//! 06   chunk, extent, ino, file offset         nothing: a further user of the extent
//! 07   ino, xattr name, 00, part               up to XATTR_PART bytes of the value; part 0 always exists
//! 08   chunk                                   ChunkState
//! 09   session, chunk                          nothing: the chunk is not sealed yet
//! 0a   session                                 SessionRow
//! 0b   session, seq                            Answer, as it was given
//! 0c   node                                    NodeRow
//! 0d   ino                                     one byte, Orphan: an inode without a name
//! 0e   chunk                                   Timestamp: sealed and without live bytes since then
//! 0f   node, chunk                             nothing: the node holds a replica of the chunk
//! 10   session, lease kind, bucket             nothing: the session may hold such leases on inodes of the
//!                                              bucket
//! 11   chunk                                   nothing: the number is reserved for a chunk that is being
//!                                              made by compaction
//! 12   ino                                     8 bytes, the inode's version when its replication factor was
//!                                              set: the change is pending
//! 16   session                                 EndedRow: it ended without a goodbye, its answers are kept
//! 17   seconds since 1970, session             nothing: the session ended then
//! 18   chunk, ino                              nothing: a commit of bytes of the chunk is prepared in the
//!                                              inode's row
//! 19   seconds since 1970, id                  BackupHold, from level 2: chunks of the backup taken then are
//!                                              kept
//! 1a                                           AccessRow, from level 3: certificate authorities and join
//!                                              tokens
//! 1b   id                                      IdentityRow, from level 3
//! 1c   ino, parent, name                       nothing: the parent index, from level 3; parent 0: an
//!                                              orphan's last ancestors
//! 20                                           KeyringRow: the wrapped data keys
//! 21   directory                               DirectoryRow, from level 4 like all below: usage, quota,
//!                                              trash retention, schedule
//! 22   directory                               nothing: it has a quota or a schedule
//! 23   id                                      SnapshotRow, of a snapshot or a version
//! 24   root, id                                nothing: the snapshots taken of an inode
//! 25   owner, hash(name) or number, name       DentryRow: an entry of `.snapshots`, or a file's version
//! 26   key of table 02, 03, 04, 07, 1c or 61; HistoryRow: what the snapshots up to `id` see in place of
//!      00, id                                  that row
//! 27   id, that key                            nothing: the history rows by snapshot
//! 28   id                                      the last key that was released: the snapshot is deleted
//! 29   retention in seconds, number            TrashRow
//! 2a   number of its first record              AuditBlock, from level 5
//! 2b                                           AlertsRow, from level 5
//! 2c                                           TiersRow, from level 6
//! 2d   tier, 1 if dropped else 0, chunk        ObjectRow, from level 6: the chunk has objects in the tier
//! 2e   session                                 DormantRow, from level 7 like all below
//! 2f   ino                                     ContestedRow; inode 0 stands for the files beyond the limit
//! 30                                           DormancyClockRow
//! 38                                           AutomaticBackupsRow
//! 42   0, directory, subject                   AllowanceRow
//! 42   1, directory, subject                   nothing: that allowance is exceeded
//! 43   ino, trash number; or 0, snapshot id    ChargeRow
//! 44   directory, subject, position            the key of a charge that can give way
//! 4e   ledger, directory, account              CounterRow: a usage counter beyond those in the DirectoryRow
//! 4f   ino                                     OrphanChargeRow: the orphan is open, and counts in a quota
//! 50   directory, account                      Quota of a user or a group
//! 51   identity                                LockGrant
//! 52   identity, seconds since 1970            LockCharge: the sum of those that end then
//! 53   0 or, once promoted, 1; directory       MirrorRow, of a mirror's target
//! 53   2, directory, id                        a SettingList of its mirror, compressed
//! 54   directory, snapshot name                MirrorHold, at a mirror's source
//! 55   identity                                IdentityKeysRow
//! 56   identity, inverted number               ShareLinkRow
//! 47   subject, number / 64, retention         8 bytes: a bitmap of the trash entries of a path or directory
//! 4b   directory, name; or file                HandoverRow: versions that wait for their next file
//! 4c   seconds since 1970, the key of 4b       nothing: the handovers by age
//! 60   moved directory, directory              the key of its last entry that is adopted, from level 8
//! 61   removed directory, account              KeptSettings, from level 8: only as history rows
//! 62   generation, directory, account          GuestRow, from level 8
//! ```
//!
//! In table 50, from level 8, account `3 << 32` has the default quota for each user. In table 62, a row for
//! that account says that the guests are not counted yet. The id in table 53/2 is the start of the list's
//! SHA-256, and the compression is zstd. The slices of history rows belong to holders, which are inodes from
//! 2^60 on.

use dfs_proto::{ByteOffset, ChunkId, FeatureLevel, InodeNo, NodeId, SessionId};

/// The newest version of this layout. The version of a state is its feature level.
pub const FORMAT: u32 = FeatureLevel::NEWEST.get();
/// The maximum number of bytes of an xattr value in one row: the state store works best with small values.
pub const XATTR_PART: usize = 16 << 10;

/// The first byte of a key: which table it belongs to.
pub mod tag {
    pub const RAFT: u8 = 0x00;
    pub const CLUSTER: u8 = 0x01;
    pub const INODE: u8 = 0x02;
    pub const DENTRY: u8 = 0x03;
    pub const SLICE: u8 = 0x04;
    pub const EXTENT: u8 = 0x05;
    pub const USER: u8 = 0x06;
    pub const XATTR: u8 = 0x07;
    pub const CHUNK: u8 = 0x08;
    pub const UNSEALED: u8 = 0x09;
    pub const SESSION: u8 = 0x0a;
    pub const ANSWER: u8 = 0x0b;
    pub const NODE: u8 = 0x0c;
    pub const ORPHAN: u8 = 0x0d;
    pub const IDLE: u8 = 0x0e;
    pub const REPLICA: u8 = 0x0f;
    pub const LEASED: u8 = 0x10;
    pub const RESERVED: u8 = 0x11;
    pub const REPLICATION_CHANGE: u8 = 0x12;
    pub const ENDED: u8 = 0x16;
    pub const ENDED_AT: u8 = 0x17;
    pub const PREPARED: u8 = 0x18;
    pub const HOLD: u8 = 0x19;
    pub const ACCESS: u8 = 0x1a;
    pub const IDENTITY: u8 = 0x1b;
    pub const PARENT: u8 = 0x1c;
    pub const KEYRING: u8 = 0x20;
    pub const DIRECTORY: u8 = 0x21;
    pub const POLICY: u8 = 0x22;
    pub const COUNTER: u8 = 0x4e;
    pub const ORPHAN_CHARGE: u8 = 0x4f;
    pub const OWNER_QUOTA: u8 = 0x50;
    pub const LOCK_GRANT: u8 = 0x51;
    pub const LOCK_CHARGE: u8 = 0x52;
    pub const MIRROR: u8 = 0x53;
    pub const MIRROR_HOLD: u8 = 0x54;
    pub const IDENTITY_KEYS: u8 = 0x55;
    pub const SHARE_LINK: u8 = 0x56;
    pub const SNAPSHOT: u8 = 0x23;
    pub const SNAPSHOT_ROOT: u8 = 0x24;
    pub const SNAPSHOT_NAME: u8 = 0x25;
    pub const HISTORY: u8 = 0x26;
    pub const HISTORY_BY_ID: u8 = 0x27;
    pub const RELEASE: u8 = 0x28;
    pub const TRASH: u8 = 0x29;
    pub const TRASH_INDEX: u8 = 0x47;
    pub const AUDIT: u8 = 0x2a;
    pub const ALERTS: u8 = 0x2b;
    pub const TIERS: u8 = 0x2c;
    pub const OBJECT: u8 = 0x2d;
    pub const DORMANT: u8 = 0x2e;
    pub const CONTESTED: u8 = 0x2f;
    pub const DORMANCY_CLOCK: u8 = 0x30;
    pub const AUTOMATIC_BACKUPS: u8 = 0x38;
    pub const ALLOWANCE: u8 = 0x42;
    pub const HISTORY_CHARGE: u8 = 0x43;
    pub const HISTORY_QUEUE: u8 = 0x44;
    pub const HANDOVER: u8 = 0x4b;
    pub const HANDOVER_BY_AGE: u8 = 0x4c;
    pub const ADOPTION: u8 = 0x60;
    pub const KEPT_SETTINGS: u8 = 0x61;
    pub const GUESTS: u8 = 0x62;
}

/// A half-open range of keys: the first is included, the second is not.
pub type KeyRange = (Vec<u8>, Vec<u8>);

pub(super) fn key(tag: u8, numbers: &[u64], tail: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(1 + 8 * numbers.len() + tail.len());
    key.push(tag);
    for number in numbers {
        key.extend_from_slice(&number.to_be_bytes());
    }
    key.extend_from_slice(tail);
    key
}

/// The hold of a backup that was taken in this second.
#[must_use]
pub fn hold(seconds: u64, id: u64) -> Vec<u8> {
    key(tag::HOLD, &[seconds, id], &[])
}

#[must_use]
pub fn dormant(session: SessionId) -> Vec<u8> {
    key(tag::DORMANT, &[session.get()], &[])
}

#[must_use]
pub fn contested(ino: InodeNo) -> Vec<u8> {
    key(tag::CONTESTED, &[ino.get()], &[])
}

#[must_use]
pub fn dormancy_clock() -> Vec<u8> {
    vec![tag::DORMANCY_CLOCK]
}

#[must_use]
pub fn access() -> Vec<u8> {
    vec![tag::ACCESS]
}

#[must_use]
pub fn identity(id: u64) -> Vec<u8> {
    key(tag::IDENTITY, &[id], &[])
}

/// The parent in an orphan's row of the parent index.
pub const NO_PARENT: InodeNo = InodeNo(0);

/// The row of a directory entry in the parent index.
#[must_use]
pub fn parent(ino: InodeNo, dir: InodeNo, name: &[u8]) -> Vec<u8> {
    key(tag::PARENT, &[ino.get(), dir.get()], name)
}

/// An inode's rows in the parent index, for the directories after `dir`.
#[must_use]
pub fn parents_after(ino: InodeNo, dir: InodeNo) -> KeyRange {
    (after(&parent(ino, dir, &[])), after(&key(tag::PARENT, &[ino.get()], &[])))
}

/// The least key above this one.
#[must_use]
pub fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// The least key above every key that begins with `prefix`.
#[must_use]
pub fn after(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    // Only a prefix of 0xff bytes comes here, and no tag is 0xff.
    vec![u8::MAX; prefix.len() + 1]
}

pub(super) fn all_with(prefix: Vec<u8>) -> KeyRange {
    let end = after(&prefix);
    (prefix, end)
}

/// Every key of one table.
#[must_use]
pub fn table(tag: u8) -> KeyRange {
    (vec![tag], vec![tag + 1])
}

/// Every key of the state machine: what a checkpoint holds, without the Raft layer's own keys.
#[must_use]
pub fn everything() -> KeyRange {
    (vec![tag::CLUSTER], vec![u8::MAX])
}

#[must_use]
pub fn cluster() -> Vec<u8> {
    vec![tag::CLUSTER]
}

#[must_use]
pub fn inode(ino: InodeNo) -> Vec<u8> {
    key(tag::INODE, &[ino.get()], &[])
}

#[must_use]
pub fn dentry(parent: InodeNo, hash: u64, name: &[u8]) -> Vec<u8> {
    key(tag::DENTRY, &[parent.get(), hash], name)
}

/// The directory's entries whose cookie is above `cookie`.
#[must_use]
pub fn dentries_after(parent: InodeNo, cookie: u64) -> KeyRange {
    (
        key(tag::DENTRY, &[parent.get(), cookie.saturating_add(1)], &[]),
        after(&key(tag::DENTRY, &[parent.get()], &[])),
    )
}

#[must_use]
pub fn slice(ino: InodeNo, at: ByteOffset) -> Vec<u8> {
    key(tag::SLICE, &[ino.get(), at.get()], &[])
}

/// The inode's slices that begin in `[from, to)`.
#[must_use]
pub fn slices(ino: InodeNo, from: ByteOffset, to: ByteOffset) -> KeyRange {
    (slice(ino, from), slice(ino, to))
}

#[must_use]
pub fn extent(chunk: ChunkId, at: ByteOffset) -> Vec<u8> {
    key(tag::EXTENT, &[chunk.get(), at.get()], &[])
}

/// The chunk's extents that begin in `[from, to)`.
#[must_use]
pub fn extents(chunk: ChunkId, from: ByteOffset, to: ByteOffset) -> KeyRange {
    (extent(chunk, from), extent(chunk, to))
}

#[must_use]
pub fn user(chunk: ChunkId, extent: ByteOffset, ino: InodeNo, at: ByteOffset) -> Vec<u8> {
    key(tag::USER, &[chunk.get(), extent.get(), ino.get(), at.get()], &[])
}

/// One part of an xattr's value. Names hold no zero byte, so parts of one name stay together.
#[must_use]
pub fn xattr(ino: InodeNo, name: &[u8], part: u8) -> Vec<u8> {
    let mut key = key(tag::XATTR, &[ino.get()], name);
    key.extend_from_slice(&[0, part]);
    key
}

/// Every part of one xattr.
#[must_use]
pub fn xattr_parts(ino: InodeNo, name: &[u8]) -> KeyRange {
    let mut prefix = key(tag::XATTR, &[ino.get()], name);
    prefix.push(0);
    all_with(prefix)
}

/// Every xattr of an inode.
#[must_use]
pub fn xattrs(ino: InodeNo) -> KeyRange {
    all_with(key(tag::XATTR, &[ino.get()], &[]))
}

#[must_use]
pub fn chunk(chunk: ChunkId) -> Vec<u8> {
    key(tag::CHUNK, &[chunk.get()], &[])
}

#[must_use]
pub fn unsealed(session: SessionId, chunk: ChunkId) -> Vec<u8> {
    key(tag::UNSEALED, &[session.get(), chunk.get()], &[])
}

/// The session's chunks that are not sealed.
#[must_use]
pub fn unsealed_of(session: SessionId) -> KeyRange {
    all_with(key(tag::UNSEALED, &[session.get()], &[]))
}

#[must_use]
pub fn session(session: SessionId) -> Vec<u8> {
    key(tag::SESSION, &[session.get()], &[])
}

#[must_use]
pub fn answer(session: SessionId, seq: u64) -> Vec<u8> {
    key(tag::ANSWER, &[session.get(), seq], &[])
}

/// The session's stored results with sequences in `[from, to)`.
#[must_use]
pub fn answers(session: SessionId, from: u64, to: u64) -> KeyRange {
    (answer(session, from), answer(session, to))
}

/// All of the session's stored results.
#[must_use]
pub fn answers_of(session: SessionId) -> KeyRange {
    all_with(key(tag::ANSWER, &[session.get()], &[]))
}

/// `kind`: as [`dfs_proto::v1::LeaseKind`] numbers it.
#[must_use]
pub fn leased(session: SessionId, kind: u64, bucket: u32) -> Vec<u8> {
    key(tag::LEASED, &[session.get(), kind, bucket.into()], &[])
}

/// The session's lease hints.
#[must_use]
pub fn leased_of(session: SessionId) -> KeyRange {
    all_with(key(tag::LEASED, &[session.get()], &[]))
}

#[must_use]
pub fn ended(session: SessionId) -> Vec<u8> {
    key(tag::ENDED, &[session.get()], &[])
}

#[must_use]
pub fn ended_at(seconds: u64, session: SessionId) -> Vec<u8> {
    key(tag::ENDED_AT, &[seconds, session.get()], &[])
}

#[must_use]
pub fn prepared(chunk: ChunkId, ino: InodeNo) -> Vec<u8> {
    key(tag::PREPARED, &[chunk.get(), ino.get()], &[])
}

/// The inodes with prepared commits of a chunk's bytes.
#[must_use]
pub fn prepared_in(chunk: ChunkId) -> KeyRange {
    all_with(key(tag::PREPARED, &[chunk.get()], &[]))
}

#[must_use]
pub fn node(node: NodeId) -> Vec<u8> {
    key(tag::NODE, &[node.get()], &[])
}

#[must_use]
pub fn orphan(ino: InodeNo) -> Vec<u8> {
    key(tag::ORPHAN, &[ino.get()], &[])
}

#[must_use]
pub fn idle(chunk: ChunkId) -> Vec<u8> {
    key(tag::IDLE, &[chunk.get()], &[])
}

#[must_use]
pub fn reserved(chunk: ChunkId) -> Vec<u8> {
    key(tag::RESERVED, &[chunk.get()], &[])
}

#[must_use]
pub fn replication_change(ino: InodeNo) -> Vec<u8> {
    key(tag::REPLICATION_CHANGE, &[ino.get()], &[])
}

/// The further users of a chunk's extents, from that slice on.
#[must_use]
pub fn users_from(chunk: ChunkId, extent: ByteOffset, ino: InodeNo, at: ByteOffset) -> KeyRange {
    (user(chunk, extent, ino, at), after(&key(tag::USER, &[chunk.get()], &[])))
}

/// The further users of an extent.
#[must_use]
pub fn users(chunk: ChunkId, extent: ByteOffset) -> KeyRange {
    all_with(key(tag::USER, &[chunk.get(), extent.get()], &[]))
}

#[must_use]
pub fn replica(node: NodeId, chunk: ChunkId) -> Vec<u8> {
    key(tag::REPLICA, &[node.get(), chunk.get()], &[])
}

/// The chunks of which the node holds a replica.
#[must_use]
pub fn replicas_of(node: NodeId) -> KeyRange {
    all_with(key(tag::REPLICA, &[node.get()], &[]))
}

/// The number at position `index` after the tag; None when the key is too short to hold it.
#[must_use]
pub fn number(key: &[u8], index: usize) -> Option<u64> {
    let at = 1 + 8 * index;
    Some(u64::from_be_bytes(key.get(at..at + 8)?.try_into().expect("a slice of eight bytes")))
}

/// What follows the tag and `numbers` numbers: the name in a dentry's key.
#[must_use]
pub fn tail(key: &[u8], numbers: usize) -> Option<&[u8]> {
    key.get(1 + 8 * numbers..)
}

/// Name and part of an xattr's key.
#[must_use]
pub fn xattr_name(key: &[u8]) -> Option<(&[u8], u8)> {
    match tail(key, 1)? {
        [name @ .., 0, part] => Some((name, *part)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn keys_sort_as_their_parts_do(a in any::<(u64, u64, Vec<u8>)>(), b in any::<(u64, u64, Vec<u8>)>()) {
            let dentry_key =
                |(parent, hash, name): &(u64, u64, Vec<u8>)| dentry(InodeNo(*parent), *hash, name);
            prop_assert_eq!(dentry_key(&a).cmp(&dentry_key(&b)), a.cmp(&b));
            let slice_key = |(ino, at, _): &(u64, u64, Vec<u8>)| slice(InodeNo(*ino), ByteOffset(*at));
            prop_assert_eq!(slice_key(&a).cmp(&slice_key(&b)), (a.0, a.1).cmp(&(b.0, b.1)));
        }

        #[test]
        fn parts_are_read_back(parent: u64, hash: u64, name: Vec<u8>, part: u8) {
            let key = dentry(InodeNo(parent), hash, &name);
            prop_assert_eq!(
                (number(&key, 0), number(&key, 1), tail(&key, 2)),
                (Some(parent), Some(hash), Some(name.as_slice()))
            );
            let name: Vec<u8> = name.into_iter().filter(|byte| *byte != 0).collect();
            let key = xattr(InodeNo(parent), &name, part);
            prop_assert_eq!(xattr_name(&key), Some((name.as_slice(), part)));
            let key = user(ChunkId(parent), ByteOffset(hash), InodeNo(hash), ByteOffset(parent));
            prop_assert_eq!(
                (number(&key, 0), number(&key, 3), number(&key, 4)),
                (Some(parent), Some(parent), None)
            );
        }

        #[test]
        fn a_range_holds_what_begins_with_its_prefix_and_nothing_else(
            ino: u64,
            other: u64,
            name in "[a-z]{1,9}",
            longer in "[a-z]{1,3}",
        ) {
            let (from, to) = xattrs(InodeNo(ino));
            let key = xattr(InodeNo(other), name.as_bytes(), 0);
            prop_assert_eq!(from <= key && key < to, ino == other);
            let (from, to) = xattr_parts(InodeNo(ino), name.as_bytes());
            let inside = xattr(InodeNo(ino), name.as_bytes(), 200);
            prop_assert!(from <= inside && inside < to);
            let outside = xattr(InodeNo(ino), format!("{name}{longer}").as_bytes(), 0);
            prop_assert!(!(from <= outside && outside < to));
        }
    }
}
