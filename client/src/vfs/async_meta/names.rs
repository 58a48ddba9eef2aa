//! Asynchronous changes of names: create, remove, rename and link.

use super::{Operand, OrWait, require};
use crate::vfs::ClientState;
use crate::vfs::ops::namespace::is_dir;
use crate::vfs::quota_credit::most_counted;
use dfs_env::defect::{self, Defect};
use dfs_proto::InodeNo;
use dfs_proto::limits::LINK_MAX;
use dfs_proto::posix::acl::Acls;
use dfs_proto::posix::attr::STICKY;
use dfs_proto::v1::{self, Attr, Cred, Kind, WaitCause, mutation};

impl ClientState {
    /// Creates an inode in a directory asynchronously.
    pub(in crate::vfs) fn create_async(&self, cred: &Cred, create: &v1::Create) -> OrWait<Attr> {
        let (mut order, cred) = self.begin_async(cred)?;
        let cred = &*cred;
        require(
            !create.anonymous && may_create(cred, create) && is_plain(&create.name),
            WaitCause::Operation,
        )?;

        let parent = InodeNo(create.parent);
        let permissions = self.changeable_dir(&mut order, cred, parent)?;
        let default_acl = permissions.default_acl();
        let mut dir = permissions.attr;
        require(default_acl.is_some() == dir.has_default_acl, WaitCause::NotCached)?;
        require(self.target_of(parent, &create.name)?.is_none(), WaitCause::Operation)?;

        let nesting = match create.kind() {
            Kind::Dir => self.session.leases().nesting_in(parent).ok_or(WaitCause::Operation)?,
            _ => 0,
        };
        let session = crate::Master::session(&*self.session);
        let (ino, more) = order.0.numbers.next(session);
        if let Some(buckets) = more {
            self.async_meta.reserve(&self.session, buckets);
        }

        let now = self.time_after(&[&dir]);
        let mut attr = dir.newborn(cred, create, ino.ok_or(WaitCause::Order)?, now);
        let acls = match default_acl {
            Some(default) => dir.bequeath_acl(default, cred, create, &mut attr),
            None => Acls::default(),
        };
        require(self.may_charge(&attr, (create.target.len() + acls.bytes()) as u64), WaitCause::Quota)?;

        let made = v1::Behind { made: Some(now), ino: attr.ino, replaced: 0, needs: 0 };
        self.submit_async(&mut order, cred, mutation::Op::Create(create.clone()), made, &dir, false)?;
        order.0.numbers.used();

        let ino = InodeNo(attr.ino);
        dir.gains_entry(is_dir(&attr), now);
        self.cache.apply_local(&dir);
        self.cache.apply_local(&attr);
        if attr.has_acl || attr.has_default_acl {
            self.cache.inherit_acls(ino, acls);
        }
        self.cache.apply_local_names(parent, dir.version, None, Some((&create.name, &attr)));
        if is_dir(&attr) {
            self.cache.apply_local_mkdir(&attr);
            self.session.leases().set_nesting(ino, nesting);
        }

        if !create.open {
            order.0.idle_leases.add(parent, ino, |ino| self.session.leases().may_write(ino));
        }
        Ok(attr)
    }

    /// Removes a name asynchronously.
    pub(in crate::vfs) fn remove_async(
        &self,
        cred: &Cred,
        parent: InodeNo,
        name: &[u8],
        directory: bool,
        removal: Option<v1::Removal>,
    ) -> OrWait<()> {
        let (mut order, cred) = self.begin_async(cred)?;
        let cred = &*cred;
        require(is_plain(name), WaitCause::Operation)?;

        let mut dir = self.changeable_dir(&mut order, cred, parent)?.attr;
        let named = self.target_of(parent, name)?.ok_or(WaitCause::Operation)?;
        let Operand { attr: victim, has_data } = self.loses_name(named)?;
        self.check_sticky(cred, &dir, victim)?;
        let may_be_refused =
            is_dir(&victim) != directory || (directory && victim.size > 0) || victim.has_snapshots;
        require(!may_be_refused, WaitCause::Operation)?;

        let now = self.time_after(&[&dir, &victim]);
        let change = v1::Unlink {
            parent: parent.get(),
            name: bytes::Bytes::copy_from_slice(name),
            directory,
            removal,
            expected: None,
        };
        let made = v1::Behind { made: Some(now), ino: victim.ino, replaced: 0, needs: 0 };
        let place =
            self.submit_async(&mut order, cred, mutation::Op::Unlink(change), made, &victim, has_data)?;
        dir.loses_entry(directory, now);
        self.cache.apply_local(&dir);
        self.cache.apply_local_names(parent, dir.version, Some(name), None);

        if directory {
            order.0.idle_leases.take(InodeNo(victim.ino));
        }
        self.note_handover(parent, &victim);
        self.apply_local_unlink(&victim, has_data.then_some(place), now);
        self.follow(&victim, has_data, place);
        Ok(())
    }

    /// Renames an inode asynchronously, ordered after its written data.
    pub(in crate::vfs) fn rename_async(
        &self,
        cred: &Cred,
        (parent, name): (InodeNo, &[u8]),
        (new_parent, new_name): (InodeNo, &[u8]),
        no_replace: bool,
    ) -> OrWait<()> {
        let (mut order, cred) = self.begin_async(cred)?;
        let cred = &*cred;
        require(is_plain(name) && is_plain(new_name), WaitCause::Operation)?;

        let mut from = self.changeable_dir(&mut order, cred, parent)?.attr;
        let mut to =
            if parent == new_parent { from } else { self.changeable_dir(&mut order, cred, new_parent)?.attr };
        let named = self.target_of(parent, name)?.ok_or(WaitCause::Operation)?;
        let Operand { attr: moved, has_data } = self.operand(named)?;
        self.check_sticky(cred, &from, moved)?;

        let mut replaced = None;
        if let Some(target) = self.target_of(new_parent, new_name)? {
            require(!no_replace, WaitCause::Operation)?;
            let victim = self.loses_name(target)?;
            self.check_sticky(cred, &to, victim.attr)?;

            // The target's buffered data would be dropped before the data that replaces it is certain to be
            // committed.
            let drops_data = has_data && self.data.dirty(target).is_some();
            require(!victim.has_data && !drops_data, WaitCause::Data)?;
            replaced = Some(victim.attr);
        }

        // Checking that a directory does not move below itself needs all its new ancestors.
        let moves_dir = is_dir(&moved) && parent != new_parent;
        let has_special_target =
            replaced.as_ref().is_some_and(|replaced| replaced.ino == moved.ino || is_dir(replaced));

        // The master decides which versions and replicas a file has after it replaces another, or moves in.
        let adopts = moved.versions < replaced.map_or(0, |old| old.versions) || !moved.has_protection_of(&to);
        // Workers claim jobs by rename. If the network failed now, another client could win the same name. So
        // only the rename that publishes a new file may return early.
        let publishes =
            self.session.leases().is_unpublished(InodeNo(moved.ino)) && (parent == new_parent || has_data);
        let dir_replaces_file = replaced.is_some() && is_dir(&moved);
        require(publishes && !moves_dir && !has_special_target && !dir_replaces_file, WaitCause::Operation)?;
        require(!adopts, WaitCause::Policy)?;
        require(parent == new_parent || self.may_move(moved), WaitCause::Quota)?;

        let now = self.time_after(&[&from, &to, &moved, replaced.as_ref().unwrap_or(&moved)]);
        let change = v1::Rename {
            parent: parent.get(),
            name: bytes::Bytes::copy_from_slice(name),
            new_parent: new_parent.get(),
            new_name: bytes::Bytes::copy_from_slice(new_name),
            no_replace,
            exchange: false,
            whiteout: false,
            expected: None,
            original: None,
        };

        let new_name = change.new_name.clone();
        let made = v1::Behind {
            made: Some(now),
            ino: moved.ino,
            replaced: replaced.as_ref().map_or(0, |replaced| replaced.ino),
            needs: 0,
        };

        let place =
            self.submit_async(&mut order, cred, mutation::Op::Rename(change), made, &moved, has_data)?;
        self.session.leases().renamed(InodeNo(moved.ino));
        self.note_handover(parent, &moved);
        if parent == new_parent {
            from.size -= u64::from(replaced.is_some());
            from.modified(now);
            self.cache.apply_local(&from);
            self.cache.apply_local_names(parent, from.version, Some(name), Some((&new_name, &moved)));
        } else {
            from.loses_entry(false, now);
            to.size += u64::from(replaced.is_none());
            to.modified(now);
            self.cache.apply_local(&from);
            self.cache.apply_local(&to);
            self.cache.apply_local_names(parent, from.version, Some(name), None);
            self.cache.apply_local_names(new_parent, to.version, None, Some((&new_name, &moved)));

            // Index the lease under the new directory, so that a client that reads the directory needs no
            // callback for this inode.
            order
                .0
                .idle_leases
                .add(new_parent, InodeNo(moved.ino), |ino| self.session.leases().may_write(ino));
        }

        let level = self.session.level();
        self.cache.apply_local_after_data(&moved, has_data.then_some(place), |attr| attr.renamed(now, level));
        if let Some(replaced) = replaced {
            self.apply_local_unlink(&replaced, None, now);
        }
        self.follow(&moved, has_data, place);
        Ok(())
    }

    /// Adds a hard link asynchronously, ordered after the file's written data.
    pub(in crate::vfs) fn link_async(
        &self,
        cred: &Cred,
        ino: InodeNo,
        parent: InodeNo,
        name: &[u8],
    ) -> OrWait<Attr> {
        let (mut order, cred) = self.begin_async(cred)?;
        let cred = &*cred;
        require(is_plain(name), WaitCause::Operation)?;

        let mut dir = self.changeable_dir(&mut order, cred, parent)?.attr;
        let Operand { attr, has_data } = self.operand(ino)?;
        require(self.target_of(parent, name)?.is_none() && attr.nlink < LINK_MAX, WaitCause::Operation)?;
        require(self.always(attr, |file| file.lets_link(cred)), WaitCause::Permission)?;
        // A later chmod may reach the master first, together with the data.
        require(!has_data || cred.owns_or_capable(&attr), WaitCause::Data)?;
        self.check_reachable(&mut order, &attr)?;
        require(attr.has_protection_of(&dir), WaitCause::Policy)?;
        require(self.may_move(attr), WaitCause::Quota)?;

        let now = self.time_after(&[&dir, &attr]);
        let new_name = bytes::Bytes::copy_from_slice(name);
        let change = v1::Link { ino: ino.get(), new_parent: parent.get(), new_name: new_name.clone() };
        let made = v1::Behind { made: Some(now), ino: 0, replaced: 0, needs: 0 };
        let place = self.submit_async(&mut order, cred, mutation::Op::Link(change), made, &attr, has_data)?;
        dir.gains_entry(false, now);

        let gains_name = |attr: &mut Attr| {
            attr.nlink += 1;
            attr.changed(now);
        };
        self.cache.apply_local(&dir);
        self.cache.apply_local_names(parent, dir.version, None, Some((&new_name, &attr)));

        let linked = self.cache.apply_local_after_data(&attr, has_data.then_some(place), gains_name);
        self.follow(&attr, has_data, place);
        Ok(linked)
    }

    /// Checks that a directory's sticky bit lets `cred` take an inode's name.
    fn check_sticky(&self, cred: &Cred, dir: &Attr, victim: Attr) -> OrWait<()> {
        let may_remove =
            dir.mode & STICKY == 0 || self.always(victim, |file| !dir.is_sticky_for(cred, &file.attr));
        require(may_remove || defect::has(Defect::StickyBitIgnored), WaitCause::Permission)
    }

    /// Counts a file that is about to get a name in another directory. False: the master must check its
    /// quotas first.
    fn may_move(&self, file: Attr) -> bool {
        let file = self.overlaid(file);
        self.may_charge(&file, most_counted(&file))
    }

    /// An inode that may lose a name. If that is its last name and the file is not open here, the operation
    /// need not follow its data. The data is stored only for other clients that have the file open, if any.
    fn loses_name(&self, ino: InodeNo) -> OrWait<Operand> {
        let attr = self.write_leased_attr(ino)?;
        let is_last_use = attr.flags == 0 && attr.nlink == 1 && !self.files.is_open(ino);
        if is_last_use { Ok(Operand { attr, has_data: false }) } else { self.operand(ino) }
    }
}

/// Whether a name is ordinary. Special and invalid names are left to the master.
fn is_plain(name: &[u8]) -> bool {
    !matches!(name, b"." | b"..") && !name.iter().any(|byte| matches!(byte, 0 | b'/'))
}

/// Whether `cred` may certainly create an inode of this kind.
fn may_create(cred: &Cred, create: &v1::Create) -> bool {
    match create.kind() {
        Kind::File | Kind::Dir | Kind::Fifo | Kind::Socket => true,
        Kind::Symlink => {
            !create.target.is_empty()
                && create.target.len() < dfs_proto::limits::PATH_MAX
                && !create.target.contains(&0)
        }
        Kind::Char | Kind::Block => cred.is_root(),
        Kind::Unspecified => false,
    }
}
