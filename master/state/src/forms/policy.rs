//! Policy evaluation: the form that an extent is due for.

use super::ceiling::Ceiling;
use crate::keys;
use crate::kv::{Kv, Tx};
use crate::rows::{Inode, number};
use dfs_proto::v1::{Attr, ChunkState, ExtentRow, Form, TiersRow, Timestamp};
use dfs_proto::{ByteOffset, ChunkId, InodeNo};
use std::collections::BTreeMap;
use std::io;

/// An extent with more users keeps its form.
const USERS_MAX: u64 = 4096;

/// The policies of files at one time.
pub struct Policies {
    tiers: TiersRow,
    now_s: i64,
    /// The earliest time at which a result so far changes by itself, in seconds since 1970.
    pub changes_at_s: i64,
    /// By inode and current form. None: the inode is gone.
    known: BTreeMap<(u64, Form), Option<Form>>,
    /// Read when it is first needed.
    ceiling: Option<Ceiling>,
}

impl Policies {
    #[must_use]
    pub fn new(tiers: TiersRow, now_s: i64) -> Self {
        Self { tiers, now_s, changes_at_s: i64::MAX, known: BTreeMap::new(), ceiling: None }
    }

    fn has_passed(&mut self, time_s: i64) -> bool {
        if time_s > self.now_s {
            self.changes_at_s = self.changes_at_s.min(time_s);
        }
        time_s <= self.now_s
    }

    /// The form that one file asks for. Converted data stays so when another part of the file is modified.
    pub fn of_file(&mut self, attr: &Attr, current: Form) -> Form {
        // Programs set the mtime freely, so the times of creation and change bound it.
        let seconds = |time: Option<Timestamp>| time.map_or(0, |time| time.seconds);
        let modified_s = seconds(attr.mtime).max(seconds(attr.btime)).min(seconds(attr.ctime));
        let tier = attr.tier.filter(|policy| self.tiers.get(policy.tier).is_some());
        let mut is_due =
            |after_s: u32| after_s == 0 || self.has_passed(modified_s.saturating_add(after_s.into()));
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

    fn of_user(&mut self, tx: &Tx<'_>, ino: u64, current: Form) -> io::Result<Option<Form>> {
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
            is_removed = file.trashed;
        }

        if let Some(attr) = attr.as_mut().filter(|attr| is_removed && attr.erasure.is_some()) {
            let ceiling = self.ceiling.map_or_else(|| Ceiling::read(tx), Ok)?;
            self.ceiling = Some(ceiling);
            attr.erasure.take_if(|code| code.form().width() > ceiling.fragments);
        }

        let form = attr.map(|attr| self.of_file(&attr, current));
        self.known.insert((ino, current), form);
        Ok(form)
    }

    /// The form that serves all users of an extent.
    pub fn of_extent(
        &mut self,
        kv: &dyn Kv,
        chunk: &ChunkState,
        at: ByteOffset,
        extent: &ExtentRow,
    ) -> io::Result<Form> {
        self.of_extent_in(&Tx::new(kv), chunk, at, extent)
    }

    pub(crate) fn of_extent_in(
        &mut self,
        tx: &Tx<'_>,
        chunk: &ChunkState,
        at: ByteOffset,
        extent: &ExtentRow,
    ) -> io::Result<Form> {
        if extent.others >= USERS_MAX {
            return Ok(chunk.form());
        }

        let others =
            tx.collect(&keys::users(ChunkId(chunk.chunk), at), extent.others as usize, |key, _| {
                number(key, 2)
            })?;

        let current = chunk.attained_form().unwrap_or_default();
        let mut common = None;
        for ino in others.into_iter().chain(extent.has_first.then_some(extent.first_ino)) {
            if let Some(form) = self.of_user(tx, ino, current)? {
                common = Some(common.map_or(form, |so_far| common_form(so_far, form)));
            }
        }
        Ok(common.unwrap_or(chunk.form()))
    }
}

/// Shared data keeps replicas if one file asks for them, else the code with the most parity. It is in a tier
/// if one asks for that.
fn common_form(one: Form, other: Form) -> Form {
    let local = std::cmp::max_by_key(one, other, |form| {
        (form.has_replicas(), form.parity, std::cmp::Reverse(form.data))
    });
    Form { tier: one.tier.max(other.tier), ..local }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::{ErasurePolicy, TierPolicy, TierRow};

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
                policies.of_file(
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
