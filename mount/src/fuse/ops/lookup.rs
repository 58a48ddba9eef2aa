//! LOOKUP: resolves a name, from the client's cache if possible.

use crate::fuse::caller::Caller;
use crate::fuse::file_cache::attrs::Use;
use crate::fuse::interrupt::InterruptPolicy;
use crate::fuse::metrics::METADATA_CACHE;
use crate::fuse::name_cache::LeasedName;
use crate::fuse::overlay::Access;
use crate::fuse::reply::{Responder, at_once};
use crate::fuse::state::{Dfs, MountState};
use dfs_proto::InodeNo;
use dfs_proto::v1::Attr;
use fuser::{Errno, ReplyEntry, Request};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

impl MountState {
    /// Tells the client by which name a program has probably reached an inode. It sees no lookup of a name
    /// that the kernel has cached.
    pub(in crate::fuse) fn hint_name(&self, ino: InodeNo) {
        if !self.client.has_write_lease(ino)
            && let Some(alias) = self.inodes.aliases.latest(ino, |_| true)
        {
            self.client.hint_name(alias.dir, &alias.name);
        }
    }
}

impl Dfs {
    pub fn serve_lookup(&self, request: &Request, parent: fuser::INodeNo, child: &OsStr, reply: ReplyEntry) {
        let parent = self.inode(parent);
        let child = child.as_bytes();
        let fs = &self.0;
        let is_dots = matches!(child, b"." | b"..");
        let lookup = fs.names.walks.begin_lookup(request.pid(), parent, child);
        fs.names.reach(request.pid(), parent);

        let snapshot_owner = fs.owner_of_timed_listing(parent).filter(|_| !is_dots);
        let is_stored_name = !is_dots && snapshot_owner.is_none();
        let known = || {
            let (found, left) = if is_stored_name { fs.client.looked_up(parent, child) } else { None }?;
            let waits = found.is_some_and(|attr| {
                fs.names.is_moved(&lookup, &attr)
                    || fs.cache.is_unsettled(lookup.thread, &attr, Use::Attributes)
            });
            (!waits).then_some((found, left))
        };
        let respond = |reply: ReplyEntry, (known, left): (Option<Attr>, _)| {
            let Some(attr) = known else { return reply.error(Errno::ENOENT) };
            let name = LeasedName { dir: parent, name: child, left };
            Responder::at_once(request, reply).entry(fs, Ok(attr), Some(name));
        };
        let unanswered = at_once(reply, known, respond);
        METADATA_CACHE.count(unanswered.is_none());
        let Some(reply) = unanswered else { return };
        let child = bytes::Bytes::copy_from_slice(child);
        let caller = Caller::of(request).within(fs, parent, Access::Search);
        fs.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            let client = &fs.client;
            // With file handles (NFS, open_by_handle_at) the kernel asks for these two as well.
            let names_parent_itself =
                &child[..] == b"." || (&child[..] == b".." && parent == fs.inodes.root());
            if names_parent_itself {
                return answer.entry(&fs, client.getattr_by_handle(parent).await, None);
            }
            if let Some(owner) = snapshot_owner {
                let _locked = fs.inodes.names.request_in(parent);
                let found = fs.lookup_snapshot_by_time(&caller.reader(&fs), owner, &child).await;
                return answer.entry(&fs, found, Some(LeasedName::uncached(parent, &child)));
            }
            // The kernel asks for attributes if it wants them, but it decides who may remove and change a
            // file by what it has: that has to be true for all but root.
            if caller.uid == 0
                && let Some(attr) = client.known_name(parent, &child)
                && !client.is_open(InodeNo(attr.ino))
                && !client.has_updated_listing(parent)
                && !fs.names.is_moved(&lookup, &attr)
            {
                return answer.uncached_entry(&fs, Ok(attr), parent, &child);
            }
            if let Some(attr) = fs.names.shared_entry(parent, &child, caller, || caller.cred(&fs))
                && !fs.names.is_moved(&lookup, &attr)
            {
                return answer.uncached_entry(&fs, Ok(attr), parent, &child);
            }
            let _locked = fs.inodes.names.request_in(parent);
            let mut found = client.lookup(&caller.reader(&fs), parent, &child).await;
            let settled = match &found {
                Ok(attr) => fs.cache.settle(caller.thread, InodeNo(attr.ino), Use::Attributes).await,
                Err(_) => None,
            };
            if let Some((attr, _)) = &settled {
                found = attr.clone();
            }

            if let Ok(attr) = &found
                && !is_dots
            {
                if let Err(errno) = fs.names.check_rename_race(&lookup, attr, || caller.reader(&fs)).await {
                    return answer.refuse(errno);
                }
                fs.names.prepare_relocation(&lookup, attr);
            }

            let is_checked = |attr: &Attr| found.as_ref().is_ok_and(|found| found.ino == attr.ino);
            let may_be_reported = |attr: &Attr| {
                !fs.cache.is_unsettled(caller.thread, attr, Use::Attributes)
                    && (is_checked(attr) || !fs.names.is_moved(&lookup, attr))
            };
            match client
                .looked_up(parent, &child)
                .filter(|(attr, _)| attr.as_ref().is_none_or(may_be_reported))
            {
                Some((None, _)) => answer.refuse(Errno::ENOENT),
                Some((Some(attr), left)) => {
                    answer.entry(&fs, Ok(attr), Some(LeasedName { dir: parent, name: &child, left }));
                }
                // A local change overtook the lookup: the result is valid for this request but must not be
                // cached.
                None => answer.entry(&fs, found, (!is_dots).then(|| LeasedName::uncached(parent, &child))),
            }
        });
    }
}
