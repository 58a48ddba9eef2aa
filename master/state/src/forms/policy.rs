//! Policy evaluation: the form and the class that an extent is due for.

use super::ceiling::Ceiling;
use crate::keys;
use crate::kv::{Kv, Tx};
use crate::rows::{Inode, number};
use dfs_proto::storage::StorageClass;
use dfs_proto::v1::{Attr, ChunkState, ExtentRow, Form, TiersRow, Timestamp};
use dfs_proto::{ByteOffset, ChunkId, InodeNo};
use std::cmp::max_by_key;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// An extent with more users keeps its form.
const USERS_MAX: u64 = 4096;

/// How data is stored, or should be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Storage {
    pub form: Form,
    pub class: StorageClass,
}

impl Storage {
    #[must_use]
    pub fn of(chunk: &ChunkState) -> Self {
        Self { form: chunk.form(), class: chunk.storage_class() }
    }

    /// Data that is only in a tier has no class.
    fn new(form: Form, class: StorageClass) -> Self {
        Self { form, class: if form.tier_only { StorageClass::NONE } else { class } }
    }
}

/// What one user of an extent asks for.
#[derive(Clone, Copy)]
struct Request {
    storage: Storage,
    is_live: bool,
}

/// The policies of files at one time.
pub struct Policies {
    tiers: TiersRow,
    now_s: i64,
    /// The earliest time at which a result so far changes by itself, in seconds since 1970.
    pub changes_at_s: i64,
    /// The classes that lack space. The data of removed files leaves them.
    pub full_classes: BTreeSet<StorageClass>,
    /// By inode and current storage. None: the inode is gone.
    known: BTreeMap<(u64, Storage), Option<Request>>,
    /// Read when it is first needed.
    ceiling: Option<Ceiling>,
}

impl Policies {
    #[must_use]
    pub fn new(tiers: TiersRow, now_s: i64) -> Self {
        Self {
            tiers,
            now_s,
            changes_at_s: i64::MAX,
            full_classes: BTreeSet::new(),
            known: BTreeMap::new(),
            ceiling: None,
        }
    }

    fn has_passed(&mut self, time_s: i64) -> bool {
        if time_s > self.now_s {
            self.changes_at_s = self.changes_at_s.min(time_s);
        }
        time_s <= self.now_s
    }

    /// What one live file asks for. Converted data stays so when it is read, or another part of the file is
    /// modified.
    pub fn of_file(&mut self, attr: &Attr, current: Storage) -> Storage {
        Storage::new(self.form_of(attr, current.form), self.class_of(attr, current.class))
    }

    fn class_of(&mut self, attr: &Attr, current: StorageClass) -> StorageClass {
        let policy = attr.classes.unwrap_or_default();
        let cold_at_s = used_s(attr).saturating_add(policy.cold_after_s.into());
        let is_cold =
            policy.cold() != StorageClass::NONE && (current == policy.cold() || self.has_passed(cold_at_s));
        if is_cold { policy.cold() } else { policy.hot() }
    }

    /// The data of a removed file never moves to the class for new data, and leaves that when it is full.
    fn class_of_removed(&mut self, attr: &Attr, current: StorageClass) -> StorageClass {
        let may_stay = self.class_of(attr, current) == current && !self.full_classes.contains(&current);
        if may_stay { current } else { attr.classes.unwrap_or_default().cold() }
    }

    fn form_of(&mut self, attr: &Attr, current: Form) -> Form {
        let counts_reads = attr.classes.is_some_and(|policy| policy.counts_reads);
        let since_s = if counts_reads { used_s(attr) } else { modified_s(attr) };
        let tier = attr.tier.filter(|policy| self.tiers.get(policy.tier).is_some());
        let mut is_due =
            |after_s: u32| after_s == 0 || self.has_passed(since_s.saturating_add(after_s.into()));
        let local = attr
            .erasure
            .filter(|policy| current.is_coded() || is_due(policy.after_s))
            .unwrap_or_default()
            .form();

        match tier.filter(|policy| current.tier == policy.tier || is_due(policy.after_s)) {
            Some(policy) if policy.keep_local || !self.has_passed(policy.warm_until_s.into()) => {
                Form { tier: policy.tier, ..local }
            }
            Some(policy) => Form { tier: policy.tier, tier_only: true, ..Form::default() },
            None => local,
        }
    }

    fn of_user(&mut self, tx: &Tx<'_>, ino: u64, current: Storage) -> io::Result<Option<Request>> {
        if let Some(known) = self.known.get(&(ino, current)) {
            return Ok(*known);
        }

        let user = tx.find_inode(InodeNo(ino))?;
        let mut is_removed = user.as_ref().is_some_and(Inode::is_retained);
        let mut attr = user.map(|inode| inode.attr);
        // The old slices in snapshots and versions follow their file's policy while that file exists.
        if let Some(holder) = attr.as_mut().filter(|_| !InodeNo(ino).is_live())
            && let Some(file) = tx.find_inode(InodeNo(holder.parent))?
        {
            holder.erasure = file.attr.erasure;
            holder.tier = file.attr.tier;
            holder.classes = file.attr.classes;
            is_removed = file.trashed;
        }

        if let Some(attr) = attr.as_mut().filter(|attr| is_removed && attr.erasure.is_some()) {
            let ceiling = self.ceiling.map_or_else(|| Ceiling::read(tx), Ok)?;
            self.ceiling = Some(ceiling);
            attr.erasure.take_if(|code| code.form().width() > ceiling.fragments);
        }

        let is_live = InodeNo(ino).is_live() && !is_removed;
        let request = attr.map(|attr| {
            let class = if is_live {
                self.class_of(&attr, current.class)
            } else {
                self.class_of_removed(&attr, current.class)
            };
            Request { storage: Storage { form: self.form_of(&attr, current.form), class }, is_live }
        });
        self.known.insert((ino, current), request);
        Ok(request)
    }

    /// The storage that serves all users of an extent.
    pub fn of_extent(
        &mut self,
        kv: &dyn Kv,
        chunk: &ChunkState,
        at: ByteOffset,
        extent: &ExtentRow,
    ) -> io::Result<Storage> {
        self.of_extent_in(&Tx::new(kv), chunk, at, extent)
    }

    pub(crate) fn of_extent_in(
        &mut self,
        tx: &Tx<'_>,
        chunk: &ChunkState,
        at: ByteOffset,
        extent: &ExtentRow,
    ) -> io::Result<Storage> {
        if extent.others >= USERS_MAX {
            return Ok(Storage::of(chunk));
        }

        let others =
            tx.collect(&keys::users(ChunkId(chunk.chunk), at), extent.others as usize, |key, _| {
                number(key, 2)
            })?;

        let current =
            Storage { form: chunk.attained_form().unwrap_or_default(), class: chunk.storage_class() };
        let mut common = None;
        for ino in others.into_iter().chain(extent.has_first.then_some(extent.first_ino)) {
            if let Some(request) = self.of_user(tx, ino, current)? {
                common = Some(common.map_or(request, |so_far| common_request(so_far, request)));
            }
        }
        Ok(common.map_or(Storage::of(chunk), |all| Storage::new(all.storage.form, all.storage.class)))
    }
}

/// Programs set the mtime freely, so the times of creation and change bound it.
fn modified_s(attr: &Attr) -> i64 {
    let seconds = |time: Option<Timestamp>| time.map_or(0, |time| time.seconds);
    seconds(attr.mtime).max(seconds(attr.btime)).min(seconds(attr.ctime))
}

/// When a file was last modified or read.
fn used_s(attr: &Attr) -> i64 {
    modified_s(attr).max(attr.read_until_s())
}

/// Shared data takes the fastest class that a live file asks for.
fn common_request(one: Request, other: Request) -> Request {
    let first = max_by_key(one, other, |request| {
        (request.is_live, request.storage.class.speed(), request.storage.class)
    });
    let form = common_form(one.storage.form, other.storage.form);
    Request { storage: Storage { form, ..first.storage }, ..first }
}

/// Shared data keeps replicas if one file asks for them, else the code with the most parity. It is in a tier
/// if one asks for that.
fn common_form(one: Form, other: Form) -> Form {
    let local =
        max_by_key(one, other, |form| (form.has_replicas(), form.parity, std::cmp::Reverse(form.data)));
    Form { tier: one.tier.max(other.tier), ..local }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::{ClassPolicy, ErasurePolicy, TierPolicy, TierRow};

    const REPLICAS: Form = Form { data: 0, parity: 0, tier: 0, tier_only: false };
    const CODED: Form = Form { data: 4, parity: 2, ..REPLICAS };
    const TIERED: Form = Form { tier: 1, tier_only: true, ..REPLICAS };

    #[test]
    fn data_ages_from_replicas_to_fragments_to_the_tier() {
        let time = Some(Timestamp { seconds: 1000, nanos: 0 });
        let tier = TierPolicy { tier: 1, after_s: 30, ..TierPolicy::default() };
        let due = |tier, now_s, current| {
            let erasure = Some(ErasurePolicy { data: 4, parity: 2, after_s: 7 });
            let tiers = vec![TierRow { id: 1, ..TierRow::default() }];
            let mut policies = Policies::new(TiersRow { tiers, ..TiersRow::default() }, now_s);
            (
                policies.form_of(
                    &Attr { erasure, tier: Some(tier), btime: time, ctime: time, ..Attr::default() },
                    current,
                ),
                policies.changes_at_s,
            )
        };
        assert_eq!(due(tier, 1006, REPLICAS), (REPLICAS, 1007));
        assert_eq!(due(tier, 1007, REPLICAS), (CODED, 1030));
        assert_eq!(due(tier, 1030, CODED), (TIERED, i64::MAX));
        assert_eq!(
            (due(tier, 1000, CODED).0, due(tier, 1000, TIERED).0),
            (CODED, TIERED),
            "a write converts nothing back"
        );
        assert_eq!(
            due(TierPolicy { warm_until_s: 2000, ..tier }, 1999, TIERED),
            (Form { tier: 1, ..CODED }, 2000)
        );
        assert_eq!(due(TierPolicy { tier: 2, ..tier }, 2000, CODED).0, CODED, "a removed tier");
    }

    fn class(name: &str) -> StorageClass {
        name.parse().unwrap()
    }

    /// Written at 1000 to `ssd`, and cold after 80 s.
    fn file(read_s: u32, counts_reads: bool) -> Attr {
        let time = Some(Timestamp { seconds: 1000, nanos: 0 });
        let policy = ClassPolicy {
            class: class("ssd").0,
            cold_class: class("hdd").0,
            cold_after_s: 80,
            counts_reads,
            is_strict: false,
        };
        let erasure = Some(ErasurePolicy { data: 4, parity: 2, after_s: 80 });
        Attr { classes: Some(policy), erasure, read_s, btime: time, ctime: time, ..Attr::default() }
    }

    #[test]
    fn a_read_delays_the_cold_class_and_on_request_the_code() {
        let due = |attr, now_s, current| {
            let current = Storage { form: REPLICAS, class: class(current) };
            let due = Policies::new(TiersRow::default(), now_s).of_file(&attr, current);
            (due.class.to_string(), due.form)
        };
        assert_eq!(due(file(0, false), 1079, "none"), ("ssd".into(), REPLICAS));
        assert_eq!(due(file(0, false), 1080, "ssd"), ("hdd".into(), CODED));
        assert_eq!(due(file(1050, false), 1139, "ssd"), ("ssd".into(), CODED));
        assert_eq!(due(file(1050, true), 1139, "ssd"), ("ssd".into(), REPLICAS));
        assert_eq!(due(file(1050, true), 1140, "ssd"), ("hdd".into(), CODED));
        assert_eq!(due(file(1050, true), 1051, "hdd").0, "hdd", "a read moves nothing back");
    }

    #[test]
    fn removed_data_leaves_a_full_class_and_does_not_return() {
        let mut policies = Policies::new(TiersRow::default(), 1001);
        assert_eq!(policies.class_of_removed(&file(0, false), class("ssd")), class("ssd"));
        assert_eq!(policies.class_of_removed(&file(0, false), class("none")), class("hdd"));

        policies.full_classes.insert(class("ssd"));
        assert_eq!(policies.class_of_removed(&file(0, false), class("ssd")), class("hdd"));
    }

    #[test]
    fn shared_data_takes_the_fastest_class_of_a_live_file() {
        let request = |(name, is_live)| Request { storage: Storage::new(REPLICAS, class(name)), is_live };
        for (one, other, both) in [
            (("hdd", true), ("ssd", true), "ssd"),
            (("nvme2", true), ("ssd", true), "nvme2"),
            (("none", true), ("hdd", true), "hdd"),
            (("hdd", true), ("ssd", false), "hdd"),
        ] {
            for (one, other) in [(one, other), (other, one)] {
                assert_eq!(common_request(request(one), request(other)).storage.class, class(both));
            }
        }
    }

    #[test]
    fn shared_data_serves_both_files() {
        let weak = Form { data: 2, parity: 1, ..REPLICAS };
        for (one, other, both) in
            [(REPLICAS, CODED, REPLICAS), (weak, CODED, CODED), (TIERED, CODED, Form { tier: 1, ..CODED })]
        {
            assert_eq!((common_form(one, other), common_form(other, one)), (both, both));
        }
    }
}
