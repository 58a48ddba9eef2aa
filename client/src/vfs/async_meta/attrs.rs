//! Asynchronous changes of attributes and xattrs.

use super::Operand;
use crate::data::AttrSet;
use crate::vfs::ClientState;
use dfs_proto::InodeNo;
use dfs_proto::v1::{self, Attr, Cred, Kind, mutation};

impl ClientState {
    /// Sets the mode, owner or times of an inode without uncommitted data, asynchronously. None: only the
    /// master can decide the outcome.
    pub(in crate::vfs) fn set_async(&self, cred: &Cred, change: &v1::SetAttr) -> Option<Attr> {
        if !self.allows_async(cred) {
            return None;
        }

        let order = self.async_meta.order();
        let mut attr = self.clean_leased_attr(InodeNo(change.ino))?;
        let now = self.time_after(&[&attr]);
        let set = AttrSet::of(change, now)?;
        let no_mode = attr.kind() == Kind::Symlink && set.mode.is_some();
        if no_mode || !set.is_certain(cred, &attr) || !self.may_give_away(&attr, change) {
            return None;
        }

        let made = v1::Behind { made: Some(now), ino: 0, replaced: 0, needs: 0 };
        let change = v1::SetAttr { ino: attr.ino, ..set.change() };
        self.submit_async(&order, cred, mutation::Op::SetAttr(change), made, &attr, false)?;
        if set.atime.is_some() {
            self.atimes.forget(InodeNo(attr.ino));
        }
        set.show(&mut attr);
        attr.changed(now);
        self.cache.apply_local(&attr);
        Some(attr)
    }

    /// Sets or removes an xattr asynchronously, ordered after the inode's written data. None: only the master
    /// can decide the outcome.
    pub(in crate::vfs) fn xattr_async(&self, cred: &Cred, ino: InodeNo, change: &mutation::Op) -> Option<()> {
        let (mutation::Op::SetXattr(v1::SetXattr { name, .. })
        | mutation::Op::RemoveXattr(v1::RemoveXattr { name, .. })) = change
        else {
            return None;
        };
        if !self.allows_async(cred) {
            return None;
        }

        let order = self.async_meta.order();
        let Operand { attr, has_data } = self.operand(ino)?;
        if let mutation::Op::SetXattr(set) = change {
            let has_credit = self.files.state(ino).is_some_and(|file| file.is_near_quota());
            if has_credit || !self.may_charge(&attr, (name.len() + set.value.len()) as u64) {
                return None;
            }
        }

        // A later chmod may reach the master first, together with the data.
        let is_permitted = self.overlaid(attr).surely_lets_label(cred, name) && (!has_data || cred.is_root());
        let term = self.session.leases().term(ino).filter(|_| is_permitted)?;
        let now = self.time_after(&[&attr]);
        let made = v1::Behind { made: Some(now), ino: 0, replaced: 0, needs: 0 };
        let submit = || self.submit_async(&order, cred, change.clone(), made, &attr, has_data);
        let place = self.xattrs.change(&attr, term, change, submit)?;

        self.cache.apply_local_after_data(&attr, has_data, |attr| {
            attr.bare = false;
            attr.changed(now);
        });
        self.follow(&attr, has_data, place);
        Some(())
    }
}
