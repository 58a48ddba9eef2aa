//! The leader's checks of mutations that the permissions allow, but that would harm others: a policy out of
//! bounds, a hard link to another user's file, and the deletion of history that an alert protects or that
//! nobody has asked for.
//!
//! They depend on settings and roles, which the state machine does not know, and so hold at every level.

use super::Confinement;
use super::bounds::{self, Bounds};
use crate::leader::store_failed;
use crate::state::access::hard_links;
use crate::state::audit::paths;
use crate::state::audit::protection::Protected;
use crate::state::forms::tiers;
use crate::state::kv::Tx;
use crate::state::room::{self, Surplus};
use crate::state::{self, snapshots, storage_policy};
use dfs_proto::tree::PURGE_MAX;
use dfs_proto::units::format_bytes;
use dfs_proto::v1::mutation::Op;
use dfs_proto::v1::{self, Attr, Cred, ErrorCode, TrashKeys, tree_change};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::io;

/// How many of a session's open files, and of its write leases, may justify an allocation.
const WRITTEN_MAX: usize = 512;

fn read<T>(result: io::Result<T>) -> FsResult<T> {
    result.map_err(|error| store_failed("checking a mutation", &error))
}

impl Confinement<'_> {
    /// Refuses a mutation, or removes parts of it. Call it once conflicting leases are recalled.
    pub fn safeguard(&self, op: &mut Op, cred: &Cred, is_async: bool) -> FsResult<()> {
        self.check_unlogged_skip(op)?;
        if let Op::Tree(change) = op {
            self.check_quota(change, cred)?;
            self.check_root_trash(change)?;
        }

        let is_confined = self.rule.restricts_reads;
        match op {
            Op::Link(link) => self.check_link(link, cred, is_async),
            Op::AllocChunks(alloc) if is_confined => self.restrict_allocation(alloc),
            Op::SetAttr(set) if is_confined && set.sets_policy() => {
                // A restore or an upload copies a file's policy together with its mode, and must not fail.
                let current = self.attr(InodeNo(set.ino))?;
                let result = self.bounds()?.restrict(set, &current);
                if set.mode.is_some() { Ok(()) } else { result }
            }
            Op::SetXattr(v1::SetXattr { lock: Some(change), .. }) => {
                change.identity = self.rule.identity;
                Ok(())
            }
            Op::SetXattr(set) if is_confined => match storage_policy::set_by(set) {
                Some(mut policy) => self.bounds()?.restrict(&mut policy, &self.attr(InodeNo(set.ino))?),
                None => Ok(()),
            },
            Op::Tree(v1::TreeChange { op: Some(tree_change::Op::KeepVersion(_)), .. }) => Ok(()),
            Op::Tree(v1::TreeChange { ino, op: Some(change), .. }) => {
                if is_confined {
                    self.restrict_retention(InodeNo(*ino), change)?;
                }

                let may_clear_alerts = self.rule.is_admin || (self.rule.identity == 0 && cred.is_root());
                match change {
                    _ if may_clear_alerts => Ok(()),
                    tree_change::Op::PurgeTrash(purge) => self.spare_protected_entries(purge),
                    tree_change::Op::SetVersions(count) => self.check_versions(InodeNo(*ino), *count),
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    /// A lower quota lowers its history allowance, and what exceeds that is deleted at once.
    fn check_quota(&self, change: &v1::TreeChange, cred: &Cred) -> FsResult<()> {
        let Some(tree_change::Op::SetQuota(quota)) = change.op else { return Ok(()) };
        if change.force || change.restores_settings() {
            return Ok(());
        }

        let surplus = room::surplus_after(&*self.namespace.kv(), (cred, self.rule.root()), change, quota);
        let (held, limit) = match read(surplus)? {
            Some(Surplus::Bytes { held, limit }) => (format_bytes(held), format_bytes(limit)),
            Some(Surplus::Rows { held, limit }) => (format!("{held} rows"), limit.to_string()),
            None => return Ok(()),
        };
        let text = format!(
            "the history allowance would have room for {limit} of {held}, so trash and versions would be \
             deleted for good"
        );
        Err(FsError::new(ErrorCode::ErrorConflict, text))
    }

    /// The root has no parent to inherit a retention from, so its default is the setting `trash_s`.
    fn check_root_trash(&self, change: &mut v1::TreeChange) -> FsResult<()> {
        let Some(tree_change::Op::SetTrash(trash)) = &mut change.op else { return Ok(()) };
        if InodeNo(change.ino) != InodeNo::ROOT {
            return Ok(());
        }

        // The leader is about to set that default, which would overwrite this retention.
        let master = &self.namespace.leader.master;
        let tree = master.tree();
        if !tree.ready || read(state::usage::awaits_trash(&*self.namespace.kv(), &tree))? {
            return Err(state::usage::still_counting());
        }

        trash.seconds = trash.seconds.or(Some(master.settings.trash.as_secs()));
        Ok(())
    }

    /// A full disk can keep a skip of the time out of the log, and the state machine would end locks early (I20).
    fn check_unlogged_skip(&self, op: &Op) -> FsResult<()> {
        let may_end_lock = match op {
            Op::Unlink(_) => true,
            Op::SetAttr(set) => set.flags.is_some(),
            Op::SetXattr(set) => set.lock.is_some(),
            _ => false,
        };
        if !may_end_lock {
            return Ok(());
        }

        let master = &self.namespace.leader.master;
        let time = master.clock.reading();
        if time.steps.skips.is_empty() || master.cluster()?.time.unwrap_or_default().skips == time.steps.skips
        {
            return Ok(());
        }

        let kv = self.namespace.kv();
        for ino in read(state::touched(&*kv, op))? {
            if read(state::object_lock::is_locked(&*kv, ino, &time))? {
                return Err(FsError::new(ErrorCode::ErrorNotPermitted, "Object Lock protects the file"));
            }
        }
        Ok(())
    }

    fn attr(&self, ino: InodeNo) -> FsResult<Attr> {
        read(state::attr(&*self.namespace.kv(), ino)).map(Option::unwrap_or_default)
    }

    fn check_link(&self, link: &v1::Link, cred: &Cred, is_async: bool) -> FsResult<()> {
        // The client has acknowledged such a link, and the state may lack the changes before it. Those of a
        // single user cannot make a stranger's file its own.
        let may_write = || self.namespace.tables().leases.writer(InodeNo(link.ino)) == Some(self.session);
        let is_decided = is_async && self.rule.user().is_none() && (!self.rule.maps_users() || may_write());
        let is_checked = self.namespace.leader.master.settings.protected_hardlinks && !is_decided;

        if is_checked && !cred.is_root() && read(hard_links::is_protected(&*self.namespace.kv(), cred, link))?
        {
            let text = "a hard link needs a file that the user owns, or may both read and write";
            return Err(FsError::new(ErrorCode::ErrorNotPermitted, text));
        }
        Ok(())
    }

    fn bounds(&self) -> FsResult<Bounds<'_>> {
        let master = &self.namespace.leader.master;
        Ok(Bounds {
            settings: &master.settings.confined,
            cluster: master.cluster()?,
            tiers: read(tiers::read(&*self.namespace.kv()))?,
            daemons: self.namespace.chunks.nodes.registered(),
        })
    }

    /// An allocation names no file, and an admin may have given a policy beyond the bounds to any that the
    /// session writes. Other values become the defaults. A refusal would fail buffered writes whose file's
    /// policy has just changed.
    fn restrict_allocation(&self, alloc: &mut v1::AllocChunks) -> FsResult<()> {
        let bounds = self.bounds()?;
        let wanted = v1::SetAttr {
            replicas: Some(alloc.replicas),
            min_replicas: Some(alloc.min_replicas),
            chunk_size: Some(alloc.chunk_size),
            classes: Some(v1::ClassPolicy { class: alloc.class, ..v1::ClassPolicy::default() }),
            ..v1::SetAttr::default()
        };
        let mut allowed = wanted;
        if bounds.restrict(&mut allowed, &self.attr(self.rule.root())?).is_ok() {
            return Ok(());
        }

        for ino in self.written_inodes() {
            let mut policy = wanted;
            if bounds.restrict(&mut policy, &self.attr(ino)?).is_ok() {
                return Ok(());
            }
        }

        alloc.replicas = allowed.replicas.unwrap_or(0);
        alloc.min_replicas = allowed.min_replicas.unwrap_or(0);
        alloc.chunk_size = allowed.chunk_size.unwrap_or(0);
        alloc.class = allowed.classes.unwrap_or_default().class;
        Ok(())
    }

    /// The leases include the directories of files whose creation is still on its way.
    fn written_inodes(&self) -> Vec<InodeNo> {
        let tables = self.namespace.tables();
        let is_written =
            |ino: &InodeNo| tables.opens.access(self.session, *ino).is_some_and(|open| open.write);
        let mut inos: Vec<_> = tables.opens.of(self.session).filter(is_written).take(WRITTEN_MAX).collect();
        inos.extend(tables.leases.write_leased_by(self.session).into_iter().rev().take(WRITTEN_MAX));
        inos
    }

    fn restrict_retention(&self, ino: InodeNo, change: &mut tree_change::Op) -> FsResult<()> {
        let settings = &self.namespace.leader.master.settings.confined;
        let current = self.attr(ino)?;
        // An unnamed file gets the versions policy of the one that it is to replace.
        if let tree_change::Op::SetVersions(count) = change
            && current.nlink == 0
        {
            *count = settings.versions_max.max(current.versions).min(*count);
        }

        let trash_at = |dir| read(paths::with(&*self.namespace.kv(), |paths| paths.trash_seconds(dir)));
        let mut effective = change.clone();
        if let tree_change::Op::SetTrash(v1::SetTrash { seconds: inherited @ None }) = &mut effective {
            *inherited = Some(trash_at(InodeNo(current.parent))?);
        }
        bounds::check_retention(settings, &effective, &current, trash_at(ino)?)
    }

    fn protected(&self, tx: &Tx<'_>) -> FsResult<Protected> {
        let master = &self.namespace.leader.master;
        Ok(read(Protected::load(tx, &master.cluster()?))?.at(master.clock.reading()))
    }

    /// A restore ends with a purge, so this is no error.
    fn spare_protected_entries(&self, purge: &mut TrashKeys) -> FsResult<()> {
        let kv = self.namespace.kv();
        let tx = Tx::new(&*kv);
        let protected = self.protected(&tx)?;
        // The state machine refuses too many keys.
        if protected.is_empty() || purge.keys.len() > PURGE_MAX {
            return Ok(());
        }

        for key in std::mem::take(&mut purge.keys) {
            if !read(protected.keeps_entry_at(&tx, key))? {
                purge.keys.push(key);
            }
        }
        Ok(())
    }

    fn check_versions(&self, ino: InodeNo, count: u32) -> FsResult<()> {
        let kv = self.namespace.kv();
        let tx = Tx::new(&*kv);
        let protected = self.protected(&tx)?;
        if protected.is_empty() || self.attr(ino)?.kind() != v1::Kind::File {
            return Ok(());
        }

        for version in read(snapshots::of_directory(&*kv, ino))?.iter().rev().skip(count as usize) {
            if read(protected.keeps_version(&tx, version))? {
                let text = "an intrusion alert protects its versions, until an admin runs `dfs alerts clear`";
                return Err(FsError::new(ErrorCode::ErrorNotPermitted, text));
            }
        }
        Ok(())
    }
}
