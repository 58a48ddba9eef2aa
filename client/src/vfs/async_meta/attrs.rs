//! Asynchronous changes of attributes and xattrs.

use super::{Operand, OrWait, Order, Reliance, require};
use crate::data::AttrSet;
use crate::vfs::ClientState;
use dfs_proto::InodeNo;
use dfs_proto::posix::credentials::{GROUP_EXEC, SET_GID};
use dfs_proto::posix::permissions::WRITE;
use dfs_proto::v1::{self, Attr, Cred, Kind, WaitCause, mutation};

const OWNER_WRITES: u32 = 0o200;

impl ClientState {
    /// Buffers an attribute change of a file with uncommitted data, to be committed with that data, if the
    /// master will certainly accept it. Returns the resulting attributes.
    pub(in crate::vfs) fn set_with_data(&self, cred: &Cred, change: &v1::SetAttr) -> Option<Attr> {
        let ino = InodeNo(change.ino);
        let cred = &*self.effective(cred);
        let set = AttrSet::of(change, self.master.now())?;

        // A delegated open or a follower either precedes this or sees the new rights.
        let mut order = self.async_meta.order();
        let (known, _) = self.cache.attr(ino)?;
        let shown = self.overlaid(known);
        let set = set.if_certain(cred, &shown)?;

        // The master checks no path for a commit.
        self.check_reachable(&mut order, &known).ok()?;

        let is_unsafe = set.changes_rights() && self.endangers_requests(&order, set, &known, &shown);
        // Whether a later write clears this bit depends on the writer's groups.
        let depends_on_writer = set.mode.is_some_and(|mode| mode & (SET_GID | GROUP_EXEC) == SET_GID);
        if is_unsafe || depends_on_writer || !self.may_give_away(&shown, change) {
            return None;
        }

        self.session
            .leases()
            .writing(ino, None, || self.data.set_attrs(ino, cred, set))
            .filter(|retained| *retained)?;
        drop(order);
        self.journal_attrs(ino).ok()?;

        if set.atime.is_some() {
            self.atimes.forget(ino);
        }
        Some(self.overlaid(known))
    }

    /// Whether new rights that go with a file's data could overtake an acknowledged request, and make the
    /// master refuse it.
    fn endangers_requests(&self, order: &Order<'_>, set: AttrSet, known: &Attr, shown: &Attr) -> bool {
        let ino = InodeNo(known.ino);
        let keeps_owner = known.uid == shown.uid && set.uid.is_none_or(|uid| uid == known.uid);
        let suits_followers = match order.0.followers.get(&ino) {
            None => true,
            Some(Reliance::Owner) => keeps_owner,
            Some(Reliance::OwnerWrites) => {
                keeps_owner && set.mode.is_none_or(|mode| mode & OWNER_WRITES != 0)
            }
        };

        (!suits_followers && self.cache.has_followers(ino))
            || self.session.endangers_open(ino, keeps_owner.then_some(known.uid))
    }

    /// Sets the mode, owner or times of an inode without uncommitted data, asynchronously.
    pub(in crate::vfs) fn set_async(&self, cred: &Cred, change: &v1::SetAttr) -> OrWait<Attr> {
        let (mut order, cred) = self.begin_async(cred)?;
        self.set_in_order(&mut order, &cred, change)
    }

    pub(super) fn set_in_order(
        &self,
        order: &mut Order<'_>,
        cred: &Cred,
        change: &v1::SetAttr,
    ) -> OrWait<Attr> {
        let attr = self.clean_leased_attr(InodeNo(change.ino))?;
        let now = self.time_after(&[&attr]);
        let set = AttrSet::of(change, now).ok_or(WaitCause::Operation)?;
        let touch = v1::SetAttr { ino: attr.ino, atime_now: true, mtime_now: true, ..v1::SetAttr::default() };
        let (set, sent) = match set.if_certain(cred, &attr) {
            Some(set) => (set, v1::SetAttr { ino: attr.ino, ..set.change() }),
            // Whoever may write an inode may set both its times to the present.
            None if *change == touch && self.cache.with_acls(attr).allows(cred, WRITE) => (set, touch),
            None => return Err(WaitCause::Permission),
        };
        self.check_reachable(order, &attr)?;
        require(self.may_give_away(&attr, change), WaitCause::Quota)?;

        // The master checks the path of a user identity's open, so all opens must be registered first.
        let mut result = attr;
        set.show(&mut result);
        let closes_path = self.session.user().is_some()
            && attr.kind() == Kind::Dir
            && !self.cache.with_acls(result).lets_search(cred);
        require(!closes_path, WaitCause::Order)?;

        let made = v1::Behind { made: Some(now), ino: 0, replaced: 0, needs: 0 };
        self.submit_async(order, cred, mutation::Op::SetAttr(sent), made, &attr, false)?;
        if set.atime.is_some() {
            self.atimes.forget(InodeNo(attr.ino));
        }
        result.changed(now);
        self.cache.apply_local_setattr(&result);
        Ok(result)
    }

    /// Sets or removes an xattr other than an ACL asynchronously, ordered after the inode's written data.
    pub(in crate::vfs) fn xattr_async(
        &self,
        cred: &Cred,
        ino: InodeNo,
        name: &[u8],
        change: &mutation::Op,
    ) -> OrWait<()> {
        let (mut order, cred) = self.begin_async(cred)?;
        let cred = &*cred;
        let Operand { attr, has_data } = self.operand(ino)?;
        if let mutation::Op::SetXattr(set) = change {
            let has_credit = self.files.state(ino).is_some_and(|file| file.is_near_quota());
            require(
                !has_credit && self.may_charge(&attr, (name.len() + set.value.len()) as u64),
                WaitCause::Quota,
            )?;
        }

        let shown = self.cache.with_acls(self.overlaid(attr));
        require(shown.lets_label(cred, name), WaitCause::Permission)?;
        self.check_reachable(&mut order, &attr)?;

        // A later chmod may reach the master first, together with the data. Only the owner's right is guarded.
        let owner_writes = cred.uid == shown.attr.uid && shown.attr.mode & OWNER_WRITES != 0;
        require(!has_data || cred.is_root() || owner_writes, WaitCause::Data)?;

        let term = self.session.leases().term(ino).ok_or(WaitCause::Lease)?;
        let now = self.time_after(&[&attr]);
        let made = v1::Behind { made: Some(now), ino: 0, replaced: 0, needs: 0 };
        let submit = || self.submit_async(&mut order, cred, change.clone(), made, &attr, has_data);
        let place = self.xattrs.change(&attr, term, change, submit)?;

        self.cache.apply_local_after_data(&attr, has_data.then_some(place), |attr| {
            attr.bare = false;
            attr.changed(now);
        });
        self.follow(&attr, has_data, place);
        Ok(())
    }
}
