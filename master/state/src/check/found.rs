//! What a check keeps of the rows: temporary tables, each in the order in which the rules read it.

use super::records::{InodeFacts, Link, Reference, Slice, XattrPart};
use crate::access::sharing;
use crate::dedup::ended_sessions::second_of;
use crate::history::keys::{handover_by_age, history_by_id, snapshot, split_history, trash};
use crate::history::trash::{index, read_row};
use crate::keys::{self, tag};
use crate::ops::data::prepared;
use crate::ops::mirrors;
use crate::ops::namespace::orphan::Orphan;
use crate::read::pending_change_version;
use crate::retention;
use crate::rows::{Inode, corrupt, decode, number};
use crate::sort::{Combiner, Proto, Table, Workspace};
use crate::usage::allowance::keys::{Item, account, account_in};
use crate::usage::links::guests::{self, Guests};
use crate::usage::{Totals, allowance, ledger, owner_quotas};
use dfs_proto::monitor::chain;
use dfs_proto::posix::dir_cookie;
use dfs_proto::tree::LIVE_END;
use dfs_proto::v1::history_row::Old;
use dfs_proto::{InodeNo, v1};
use std::collections::BTreeSet;
use std::io;

/// The key of a row.
type Key = Vec<u8>;
/// The directory and subject of a history allowance.
type Account = (u64, u64);

macro_rules! tables {
    ($($(#[$doc:meta])* $name:ident: $record:ty,)*) => {
        pub struct Tables {
            $($(#[$doc])* pub $name: Table<$record>,)*
        }

        impl Tables {
            fn new(workspace: &Workspace) -> Self {
                Self { $($name: Table::new(workspace),)* }
            }
        }
    };
}

tables! {
    inodes: InodeFacts,
    /// The entries in key order. `tree/names.rs` turns them into the next three tables.
    dentries: Link,
    links: Link,
    /// Directory and number of entries.
    entry_counts: (u64, u64),
    /// A directory, once for each of its subdirectories.
    subdirs: u64,
    /// The parent index: inode, directory and name.
    parents: (u64, u64, Vec<u8>),
    /// Its keys that are too short for that.
    malformed_parents: Key,
    /// Directory, the parent in its inode, and whether it has a link count.
    directory_inodes: (u64, u64, bool),
    xattrs: XattrPart,
    orphans: u64,

    directories: (u64, Proto<v1::DirectoryRow>),
    policies: u64,
    /// Ledger, directory, account and counter.
    spilled_counters: (u64, u64, u64, Totals),
    /// Generation, directory, account and counter.
    guests: (u64, u64, u64, Guests),
    /// Orphan and directory.
    orphan_charges: (u64, u64),
    /// A directory, once for each quota of a user or group.
    owner_quotas: u64,

    slices: Slice,
    /// `data/slices.rs` derives it.
    references: Reference,
    /// By chunk and chunk offset.
    extents: (u64, u64, v1::ExtentRow),
    /// Chunk, extent, inode and file offset.
    users: (u64, u64, u64, u64),
    chunks: (u64, Proto<v1::ChunkState>),
    /// Chunk and session.
    unsealed: (u64, u64),
    /// Chunk and node.
    replicas: (u64, u64),
    idle: u64,
    /// Chunk numbers that are reserved for rewrites.
    reserved: u64,
    /// Files with a pending replication change.
    pending_changes: u64,
    /// Chunk, inode, whether that is a file, and its prepared commit.
    commits: (u64, u64, bool, Proto<v1::Commit>),
    /// Their index: chunk and inode.
    prepared: (u64, u64),
    /// By chunk.
    objects: (u64, Key, Proto<v1::ObjectRow>),

    /// Session and deduplication floor.
    sessions: (u64, u64),
    /// Session, the second of its end, and deduplication floor.
    ended: (u64, u64, u64),
    /// Session and second.
    ended_at: (u64, u64),
    /// Session and sequence.
    answers: (u64, u64),
    /// Lease hints: session, kind and bucket.
    leased: (u64, u64, u64),
    dormant: u64,

    snapshots: (u64, Proto<v1::SnapshotRow>),
    /// The rows of the indexes by root and by name.
    snapshot_index: (Key, Vec<u8>),
    deleted_snapshots: u64,
    /// A mirror's target, and whether it needs a fence.
    mirrors: (u64, bool),
    /// The inodes that are marked as having snapshots.
    snapshot_owners: u64,
    /// The keys that the history rows need in the index by id, and those that it has.
    history: Key,
    history_index: Key,
    /// The same for the handovers and their index by age.
    handovers: Key,
    handover_index: Key,
    /// The removed files whose versions outlive them.
    outlived: u64,
    /// By holder and offset: the slices that history rows refer to, and those that holders have.
    held: (u64, u64),
    holder_slices: (u64, u64),
    /// An inode, once for each of its trash entries.
    trash: u64,

    /// An account, once for each of its rows in the next three tables.
    accounts: Account,
    allowances: (Account, Proto<v1::AllowanceRow>),
    exceeded: Account,
    amounts: (Account, Proto<v1::ChargeRow>),
    /// A charge, its place in the queue, and its item.
    charges: (Key, Option<Key>, Key),
    /// A charge and the place that lists it.
    queue: (Key, Key),
    /// All trash entries, versions and snapshots.
    items: Key,
}

/// The totals and greatest numbers that the cluster row must agree with.
#[derive(Default)]
pub struct Tally {
    /// `data/chunks.rs` sums it.
    pub live_bytes: u64,
    pub trash_bytes: u64,
    pub retained_inodes: u64,
    pub last_live_inode: Option<u64>,
    pub last_inode: Option<u64>,
    pub last_chunk: Option<u64>,
    pub last_snapshot: Option<u64>,
    /// By identity and end: the recorded sum, and that of the files.
    pub lock_charges: std::collections::BTreeMap<(u64, u64), (u64, u64)>,
}

pub struct Found {
    pub workspace: Workspace,
    pub rows: u64,
    pub has_cluster: bool,
    /// The first of all rows.
    pub cluster: v1::ClusterRow,
    pub keyring: v1::KeyringRow,
    pub tiers: v1::TiersRow,
    pub nodes: BTreeSet<u64>,
    pub audit: chain::Verifier,
    pub tally: Tally,
    pub tables: Tables,
    /// By row of the trash index: the bits that only it has, or only the entries.
    pub trash_bits: Combiner<Key, u64>,
}

impl Found {
    pub fn new(workspace: &Workspace) -> Self {
        Self {
            workspace: workspace.clone(),
            rows: 0,
            has_cluster: false,
            cluster: v1::ClusterRow::default(),
            keyring: v1::KeyringRow::default(),
            tiers: v1::TiersRow::default(),
            nodes: BTreeSet::new(),
            audit: chain::Verifier::default(),
            tally: Tally::default(),
            tables: Tables::new(workspace),
            trash_bits: Combiner::new(workspace, |a, b| a ^ b),
        }
    }

    pub fn hash_key(&self) -> Option<[u8; 16]> {
        self.cluster.hash_key.as_ref().try_into().ok()
    }

    /// The hash in an entry's key.
    pub fn hash_of(&self, link: &Link) -> u64 {
        link.wrong_hash
            .unwrap_or_else(|| dir_cookie::of_name(&self.hash_key().unwrap_or_default(), &link.name))
    }

    pub fn add_row(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.rows += 1;
        match key.first().copied() {
            Some(tag::INODE) => self.add_inode(key, value),
            Some(tag::DENTRY) => self.add_dentry(key, value),
            Some(tag::TRASH | tag::TRASH_INDEX) => self.add_trash_row(key, value),
            Some(tag::HANDOVER | tag::HANDOVER_BY_AGE | tag::SNAPSHOT..=tag::RELEASE) => {
                self.add_history_row(key, value)
            }
            Some(tag::ALLOWANCE..=tag::HISTORY_QUEUE) => self.add_allowance_row(key, value),
            _ => self.add_plain_row(key, value),
        }
    }

    fn add_inode(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let ino = number(key, 0)?;
        let inode = Inode::from_row(key, decode(key, value)?)?;
        let facts = InodeFacts::of(ino, &inode, &self.cluster);

        let tally = &mut self.tally;
        tally.last_inode = Some(ino);
        tally.retained_inodes += u64::from(facts.is_retained);
        if ino < LIVE_END {
            tally.last_live_inode = Some(ino);
        }
        if let Some(charge) = inode.object_lock.and_then(|lock| lock.charge) {
            let (_, sum) = tally.lock_charges.entry((charge.identity, charge.until_s)).or_default();
            *sum = sum.saturating_add(charge.bytes);
        }
        if facts.trashed {
            tally.trash_bytes = tally.trash_bytes.wrapping_add(facts.mapped());
        }

        let tables = &mut self.tables;
        tables.inodes.push(&facts);
        if facts.is_dir() {
            tables.directory_inodes.push(&(ino, facts.parent, facts.nlink > 0));
        }
        if facts.has_snapshots {
            tables.snapshot_owners.push(&ino);
        }
        if let Some(commit) = inode.prepared {
            let (chunk, _) = prepared::place_of(&commit);
            tables.commits.push(&(chunk.get(), ino, facts.is_file(), Proto(commit)));
        }
        Ok(())
    }

    fn add_dentry(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let name = keys::tail(key, 2).ok_or_else(|| corrupt(key, "a dentry without a name"))?;
        let row: v1::DentryRow = decode(key, value)?;
        let hash = number(key, 1)?;
        let is_right = self.hash_key().is_some_and(|hash_key| dir_cookie::of_name(&hash_key, name) == hash);

        self.tables.dentries.append(&Link {
            ino: row.ino,
            dir: number(key, 0)?,
            name: name.to_vec(),
            wrong_hash: (!is_right).then_some(hash),
            kind: row.kind,
            is_name: true,
        });
        Ok(())
    }

    fn add_trash_row(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let usable = self.cluster.tree.as_ref().and_then(index::usable).zip(self.hash_key());
        if key[0] == tag::TRASH_INDEX {
            if usable.is_some() {
                self.trash_bits.add(key.to_vec(), index::read_bitmap(key, value)?);
            }
            return Ok(());
        }

        self.tables.items.push(&key.to_vec());
        let (entry, row) = read_row(key, value)?;
        self.tables.trash.push(&row.ino);

        if let Some((progress, hash_key)) = usable {
            let mut bits = index::Bits::default();
            bits.add(&progress, &hash_key, entry, &row);
            bits.into_rows().for_each(|(key, bit)| self.trash_bits.add(key, bit));
        }
        Ok(())
    }

    fn add_history_row(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let tables = &mut self.tables;
        match key[0] {
            tag::SNAPSHOT => {
                tables.items.push(&key.to_vec());
                let id = number(key, 0)?;
                tables.snapshots.push(&(id, Proto(decode(key, value)?)));
                self.tally.last_snapshot = Some(id);
            }
            tag::HISTORY => {
                let (row, id) = split_history(key)?;
                tables.history.push(&history_by_id(id, row));
                if let Some(Old::Holder(holder)) = decode::<v1::HistoryRow>(key, value)?.old {
                    tables.held.push(&(holder, number(row, 1)?));
                }
            }
            tag::HANDOVER => {
                let row: v1::HandoverRow = decode(key, value)?;
                let ino = number(key, 0)?;
                let name = keys::tail(key, 1).unwrap_or_default();
                tables.handovers.push(&handover_by_age(row.since_s, InodeNo(ino), name));
                if row.file == ino {
                    tables.outlived.push(&ino);
                }
            }
            tag::HANDOVER_BY_AGE => tables.handover_index.push(&key.to_vec()),
            tag::HISTORY_BY_ID => tables.history_index.push(&key.to_vec()),
            tag::RELEASE => tables.deleted_snapshots.push(&number(key, 0)?),
            _ => tables.snapshot_index.push(&(key.to_vec(), value.to_vec())),
        }
        Ok(())
    }

    fn add_allowance_row(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let tables = &mut self.tables;
        match key[0] {
            tag::ALLOWANCE => {
                let owner = account_in(key)?;
                let id = (owner.dir, owner.subject);
                if key == account(owner) {
                    tables.allowances.push(&(id, Proto(decode(key, value)?)));
                } else {
                    tables.exceeded.push(&id);
                }
                tables.accounts.push(&id);
            }
            tag::HISTORY_CHARGE => {
                let charge: v1::ChargeRow = decode(key, value)?;
                let owner = charge.account.unwrap_or_default();
                let id = (owner.dir, owner.subject);
                tables.accounts.push(&id);
                tables.amounts.push(&(id, Proto(charge)));

                let item = match Item::of(key, charge.retention_s)? {
                    Item::Entry(entry) => trash(entry),
                    Item::Snapshot(id) => snapshot(id),
                };
                tables.charges.push(&(key.to_vec(), allowance::charges::queue_key(&charge), item));
            }
            _ => tables.queue.push(&(value.to_vec(), key.to_vec())),
        }
        Ok(())
    }

    fn add_plain_row(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let tables = &mut self.tables;
        let at = |index| number(key, index);
        match key.first().copied() {
            Some(tag::PARENT) => match keys::tail(key, 2) {
                Some(name) => tables.parents.push(&(at(0)?, at(1)?, name.to_vec())),
                None => tables.malformed_parents.push(&key.to_vec()),
            },
            Some(tag::XATTR) => {
                let (name, part) =
                    keys::xattr_name(key).ok_or_else(|| corrupt(key, "an attribute without a part"))?;
                let length = value.len() as u64;
                tables.xattrs.push(&XattrPart { ino: at(0)?, name: name.to_vec(), part, length });
            }
            Some(tag::ORPHAN) => {
                Orphan::from_value(key, value)?;
                tables.orphans.push(&at(0)?);
            }

            Some(tag::DIRECTORY) => tables.directories.push(&(at(0)?, Proto(decode(key, value)?))),
            Some(tag::POLICY) => tables.policies.push(&at(0)?),
            Some(tag::COUNTER) => {
                let (account, totals) = ledger::read_counter(&decode(key, value)?)?;
                tables.spilled_counters.push(&(at(0)?, at(1)?, account.number(), totals));
            }
            Some(tag::GUESTS) => {
                let (account, counter) = guests::read_row(key, value)?;
                tables.guests.push(&(at(0)?, at(1)?, account.number(), counter));
            }
            Some(tag::ORPHAN_CHARGE) => {
                tables.orphan_charges.push(&(at(0)?, decode::<v1::OrphanChargeRow>(key, value)?.dir));
            }
            Some(tag::OWNER_QUOTA) => {
                owner_quotas::read_row(key, value)?;
                tables.owner_quotas.push(&at(0)?);
            }

            Some(tag::SLICE) => {
                let slice = Slice::of(at(0)?, at(1)?, &decode(key, value)?);
                tables.slices.push(&slice);
                if slice.ino >= LIVE_END {
                    tables.holder_slices.push(&(slice.ino, slice.at));
                }
            }
            Some(tag::EXTENT) => tables.extents.push(&(at(0)?, at(1)?, decode(key, value)?)),
            Some(tag::USER) => tables.users.push(&(at(0)?, at(1)?, at(2)?, at(3)?)),
            Some(tag::CHUNK) => {
                tables.chunks.push(&(at(0)?, Proto(decode(key, value)?)));
                self.tally.last_chunk = Some(at(0)?);
            }
            Some(tag::UNSEALED) => tables.unsealed.push(&(at(1)?, at(0)?)),
            Some(tag::REPLICA) => tables.replicas.push(&(at(1)?, at(0)?)),
            Some(tag::IDLE) => {
                decode::<v1::Timestamp>(key, value)?;
                tables.idle.push(&at(0)?);
            }
            Some(tag::RESERVED) => tables.reserved.push(&at(0)?),
            Some(tag::REPLICATION_CHANGE) => {
                pending_change_version(key, value)?;
                tables.pending_changes.push(&at(0)?);
            }
            Some(tag::PREPARED) => tables.prepared.push(&(at(0)?, at(1)?)),
            Some(tag::OBJECT) => {
                tables.objects.push(&(at(2).unwrap_or(0), key.to_vec(), Proto(decode(key, value)?)));
            }

            Some(tag::SESSION) => {
                tables.sessions.push(&(at(0)?, decode::<v1::SessionRow>(key, value)?.lowest_unanswered));
            }
            Some(tag::ENDED) => {
                let row: v1::EndedRow = decode(key, value)?;
                tables.ended.push(&(at(0)?, second_of(&row), row.lowest_unanswered));
            }
            Some(tag::ENDED_AT) => tables.ended_at.push(&(at(1)?, at(0)?)),
            Some(tag::ANSWER) => {
                decode::<v1::Answer>(key, value)?;
                tables.answers.push(&(at(0)?, at(1)?));
            }
            Some(tag::LEASED) => tables.leased.push(&(at(0)?, at(1)?, at(2)?)),
            Some(tag::DORMANT) => {
                decode::<v1::DormantRow>(key, value)?;
                tables.dormant.push(&at(0)?);
            }

            _ => self.add_cluster_wide_row(key, value)?,
        }
        Ok(())
    }

    /// Takes a row that needs no table.
    fn add_cluster_wide_row(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        match key.first().copied() {
            Some(tag::CLUSTER) => {
                self.cluster = decode(key, value)?;
                self.has_cluster = true;
            }
            Some(tag::KEYRING) => self.keyring = decode(key, value)?,
            Some(tag::TIERS) => self.tiers = decode(key, value)?,
            Some(tag::NODE) => {
                decode::<v1::NodeRow>(key, value)?;
                self.nodes.insert(number(key, 0)?);
            }
            Some(tag::AUDIT) => self.audit.add(value).map(drop).map_err(io::Error::other)?,
            Some(tag::ACCESS) => decode::<v1::AccessRow>(key, value).map(drop)?,
            Some(tag::CONTESTED) => decode::<v1::ContestedRow>(key, value).map(drop)?,
            Some(tag::DORMANCY_CLOCK) => decode::<v1::DormancyClockRow>(key, value).map(drop)?,
            Some(tag::ALERTS) => decode::<v1::AlertsRow>(key, value).map(drop)?,
            Some(tag::AUTOMATIC_BACKUPS) => decode::<v1::AutomaticBackupsRow>(key, value).map(drop)?,
            Some(tag::IDENTITY) => {
                if decode::<v1::IdentityRow>(key, value)?.id != number(key, 0)? {
                    return Err(corrupt(key, "an identity under another key"));
                }
            }
            Some(tag::MIRROR) if mirrors::settings::is_list(key) => mirrors::settings::check_row(key, value)?,
            Some(tag::MIRROR) => {
                let dir = number(key, 1)?;
                let state = decode::<v1::MirrorRow>(key, value)?.state();
                if mirrors::key(InodeNo(dir), state) != key {
                    return Err(corrupt(key, "a mirror under the key of another state"));
                }
                self.tables.mirrors.push(&(dir, state != v1::mirror_row::State::Promoted));
            }
            Some(tag::ADOPTION) => number(key, 1).map(drop)?,
            Some(tag::MIRROR_HOLD) => decode::<v1::MirrorHold>(key, value).map(drop)?,
            Some(tag::IDENTITY_KEYS | tag::SHARE_LINK) => sharing::check_row(key, value)?,
            Some(tag::LOCK_GRANT) => decode::<v1::LockGrant>(key, value).map(drop)?,
            Some(tag::LOCK_CHARGE) => {
                let bytes = decode::<v1::LockCharge>(key, value)?.bytes;
                self.tally.lock_charges.entry((number(key, 0)?, number(key, 1)?)).or_default().0 = bytes;
            }
            Some(tag::HOLD) => {
                if retention::key_of(&decode(key, value)?) != key {
                    return Err(corrupt(key, "the hold of a backup under another key"));
                }
            }
            _ => return Err(corrupt(key, "a row of an unknown table")),
        }
        Ok(())
    }
}
