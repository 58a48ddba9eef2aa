//! Asynchronous changes of names: create, remove, rename and link.

use super::Operand;
use crate::vfs::ClientState;
use crate::vfs::ops::namespace::is_dir;
use dfs_proto::InodeNo;
use dfs_proto::limits::LINK_MAX;
use dfs_proto::v1::{self, Attr, Cred, Kind, mutation};

impl ClientState {
    /// Creates an inode in a directory asynchronously. None: only the master can decide the outcome.
    pub(in crate::vfs) fn create_async(&self, cred: &Cred, create: &v1::Create) -> Option<Attr> {
        if create.anonymous
            || !self.allows_async(cred)
            || !may_create(cred, create)
            || !is_plain(&create.name)
        {
            return None;
        }

        let mut order = self.async_meta.order();
        let parent = InodeNo(create.parent);
        let mut dir = self.changeable_dir(cred, parent)?;
        if self.cache.name(parent, &create.name)?.0.is_some() {
            return None;
        }

        let nesting = if create.kind() == Kind::Dir { self.session.leases().nesting_in(parent)? } else { 0 };
        let session = crate::Master::session(&*self.session);
        let (ino, more) = order.0.numbers.next(session);
        if let Some(buckets) = more {
            self.async_meta.reserve(&self.session, buckets);
        }

        let now = self.time_after(&[&dir]);
        let attr = dir.newborn(cred, create, ino?, now);
        if !self.may_charge(&attr, create.target.len() as u64) {
            return None;
        }

        let made = v1::Behind { made: Some(now), ino: attr.ino, replaced: 0, needs: 0 };
        self.submit_async(&order, cred, mutation::Op::Create(create.clone()), made, &dir, false)?;
        order.0.numbers.used();

        let ino = InodeNo(attr.ino);
        dir.gains_entry(is_dir(&attr), now);
        self.cache.apply_local(&dir);
        self.cache.apply_local(&attr);
        self.cache.apply_local_names(parent, dir.version, None, Some((&create.name, &attr)));
        if is_dir(&attr) {
            self.cache.apply_local_mkdir(&attr);
            self.session.leases().set_nesting(ino, nesting);
        }

        if !create.open {
            order.0.idle_leases.add(parent, ino, |ino| self.session.leases().may_write(ino));
        }
        Some(attr)
    }

    /// Removes a name asynchronously. None: only the master can decide the outcome.
    pub(in crate::vfs) fn remove_async(
        &self,
        cred: &Cred,
        parent: InodeNo,
        name: &[u8],
        directory: bool,
        removal: Option<v1::Removal>,
    ) -> Option<()> {
        if !self.allows_async(cred) || !is_plain(name) {
            return None;
        }

        let mut order = self.async_meta.order();
        let mut dir = self.changeable_dir(cred, parent)?;
        let Operand { attr: victim, has_data } = self.loses_name(self.cache.name(parent, name)?.0?)?;
        let may_be_refused =
            is_dir(&victim) != directory || (directory && victim.size > 0) || victim.has_snapshots;
        if may_be_refused {
            return None;
        }

        let now = self.time_after(&[&dir, &victim]);
        let change = v1::Unlink {
            parent: parent.get(),
            name: bytes::Bytes::copy_from_slice(name),
            directory,
            removal,
            expected: None,
        };
        let made = v1::Behind { made: Some(now), ino: victim.ino, replaced: 0, needs: 0 };
        let place = self.submit_async(&order, cred, mutation::Op::Unlink(change), made, &victim, has_data)?;
        dir.loses_entry(directory, now);
        self.cache.apply_local(&dir);
        self.cache.apply_local_names(parent, dir.version, Some(name), None);

        if directory {
            order.0.idle_leases.take(InodeNo(victim.ino));
        }
        self.note_handover(parent, &victim);
        self.apply_local_unlink(&victim, has_data, now);
        self.follow(&victim, has_data, place);
        Some(())
    }

    /// Renames an inode asynchronously, ordered after its written data. None: only the master can decide the
    /// outcome.
    pub(in crate::vfs) fn rename_async(
        &self,
        cred: &Cred,
        (parent, name): (InodeNo, &[u8]),
        (new_parent, new_name): (InodeNo, &[u8]),
        no_replace: bool,
    ) -> Option<()> {
        if !self.allows_async(cred) || !is_plain(name) || !is_plain(new_name) {
            return None;
        }

        let mut order = self.async_meta.order();
        let mut from = self.changeable_dir(cred, parent)?;
        let mut to = self.changeable_dir(cred, new_parent)?;
        let Operand { attr: moved, has_data } = self.operand(self.cache.name(parent, name)?.0?)?;
        let target = self.cache.name(new_parent, new_name)?.0;
        let replaced = match target {
            Some(_) if no_replace => return None,
            Some(ino) => Some(self.loses_name(ino).filter(|replaced| !replaced.has_data)?.attr),
            None => None,
        };

        if has_data && target.is_some_and(|ino| self.data.dirty(ino).is_some()) {
            // The target's buffered data would be dropped before the data that replaces it is certain to be
            // committed.
            return None;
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
        let needs_master = !publishes || moves_dir || has_special_target || adopts;
        let needs_quota_check = || parent != new_parent && !self.may_move(moved);
        let dir_replaces_file = replaced.is_some() && is_dir(&moved);
        if needs_master || needs_quota_check() || dir_replaces_file {
            return None;
        }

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

        let place = self.submit_async(&order, cred, mutation::Op::Rename(change), made, &moved, has_data)?;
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
        self.cache.apply_local_after_data(&moved, has_data, |attr| attr.renamed(now, level));
        if let Some(replaced) = replaced {
            self.apply_local_unlink(&replaced, false, now);
        }
        self.follow(&moved, has_data, place);
        Some(())
    }

    /// Adds a hard link asynchronously, ordered after the file's written data. None: only the master can
    /// decide the outcome.
    pub(in crate::vfs) fn link_async(
        &self,
        cred: &Cred,
        ino: InodeNo,
        parent: InodeNo,
        name: &[u8],
    ) -> Option<Attr> {
        if !self.allows_async(cred) || !is_plain(name) {
            return None;
        }

        let order = self.async_meta.order();
        let mut dir = self.changeable_dir(cred, parent)?;
        let Operand { attr, has_data } = self.operand(ino)?;
        let name_exists = self.cache.name(parent, name)?.0.is_some();
        let is_linkable = !is_dir(&attr) && attr.nlink < LINK_MAX && cred.owns_or_capable(&attr);
        if name_exists || !is_linkable || !attr.has_protection_of(&dir) || !self.may_move(attr) {
            return None;
        }

        let now = self.time_after(&[&dir, &attr]);
        let new_name = bytes::Bytes::copy_from_slice(name);
        let change = v1::Link { ino: ino.get(), new_parent: parent.get(), new_name: new_name.clone() };
        let made = v1::Behind { made: Some(now), ino: 0, replaced: 0, needs: 0 };
        let place = self.submit_async(&order, cred, mutation::Op::Link(change), made, &attr, has_data)?;
        dir.gains_entry(false, now);

        let gains_name = |attr: &mut Attr| {
            attr.nlink += 1;
            attr.changed(now);
        };
        self.cache.apply_local(&dir);
        self.cache.apply_local_names(parent, dir.version, None, Some((&new_name, &attr)));

        let linked = self.cache.apply_local_after_data(&attr, has_data, gains_name);
        self.follow(&attr, has_data, place);
        Some(linked)
    }

    /// Counts a file that is about to get a name in another directory. False: the master must check its
    /// quotas first.
    fn may_move(&self, file: Attr) -> bool {
        let file = self.overlaid(file);
        self.may_charge(&file, file.size)
    }

    /// An inode that may lose a name. If that is its last name and the file is not open here, the operation
    /// need not follow its data. The data is stored only for other clients that have the file open, if any.
    fn loses_name(&self, ino: InodeNo) -> Option<Operand> {
        let attr = self.write_leased_attr(ino)?;
        let is_last_use = attr.flags == 0 && attr.nlink == 1 && !self.files.is_open(ino);
        if is_last_use { Some(Operand { attr, has_data: false }) } else { self.operand(ino) }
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
