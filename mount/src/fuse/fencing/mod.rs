//! Lock fencing for processes. The client fences the descriptors that were open when a lock was lost. This
//! module also stops what the former holder does by name: changing, replacing or removing the file or its
//! SQLite journal. `programs.rs` tells the client who makes each call, so that it can stop the holders of a
//! lost lock from changing other files.

mod programs;

use super::caller::Caller;
use super::ops::files::File;
use super::state::MountState;
use crate::kernel_cache::aliases::NameKey;
use crate::procfs;
use dfs_client::{Entry, Fence, Journal, OpenFile, OpenFlags, Removal};
use dfs_proto::v1::{self, Cred};
use dfs_proto::{FsResult, InodeNo};
use nix::errno::Errno;
use std::cell::Cell;
use std::pin::pin;
use std::sync::Arc;

/// The number that the kernel sends for every process outside this mount's pid namespace.
const FOREIGN: u32 = 0;

/// Whether a thread belongs to a process. It needs neither `/proc` nor the right to signal the process.
pub(super) fn is_thread_of(thread: u32, process: u32) -> bool {
    // SAFETY: tgkill takes no pointers, and signal 0 is never delivered.
    let result = unsafe { libc::syscall(libc::SYS_tgkill, process, thread, 0) };
    matches!(Errno::result(result), Ok(_) | Err(Errno::EPERM | Errno::EACCES))
}

/// The same, but processes outside the pid namespace cannot be told apart.
pub(super) fn may_be_thread_of(thread: u32, process: u32) -> bool {
    if process == FOREIGN { thread == FOREIGN } else { is_thread_of(thread, process) }
}

fn share_process(thread: u32, other: u32) -> bool {
    procfs::process_of(thread).is_some_and(|(process, _)| is_thread_of(other, process))
}

impl MountState {
    /// An flock belongs to all processes that share its descriptor. In a shell script, the one that took it
    /// has already exited.
    fn is_former_holder(&self, caller: Caller, ino: InodeNo) -> bool {
        let holders = self.client.former_holders(ino);
        if holders.is_empty() {
            return false;
        }

        let took_lock = holders.values().any(|process| may_be_thread_of(caller.thread, *process));
        let opened_its_descriptor = self.files.any(|file| {
            let has_lost_lock = || file.lockers.save().iter().any(|owner| holders.contains_key(owner));
            file.open.ino == ino && is_thread_of(caller.thread, file.opener) && has_lost_lock()
        });
        took_lock || opened_its_descriptor || self.has_inherited_descriptor(caller.thread, ino)
    }

    /// Whether `/proc` shows that a thread has a file open which nobody has opened for writing since its
    /// loss.
    pub(super) fn has_inherited_descriptor(&self, thread: u32, ino: InodeNo) -> bool {
        let is_reopened = self
            .files
            .any(|file| file.open.ino == ino && file.open.flags.write && !file.open.fence().is_raised());

        // The thread may also have descriptors from after the loss: its own, or one with a new lock.
        let unfenced = Cell::new(0);
        self.files.each(|file| {
            let may_be_its = || is_thread_of(thread, file.opener) || !file.lockers.save().is_empty();
            if file.open.ino == ino && !file.open.fence().is_raised() && may_be_its() {
                unfenced.set(unfenced.get() + 1);
            }
        });

        let is_open = |node: fuser::INodeNo| {
            procfs::opened_through(thread, node.0, &self.mounts.seen_by(thread)).count() > unfenced.get()
        };
        !is_reopened && self.inodes.node(ino).is_ok_and(is_open)
    }

    /// The fence for a call that changes a file by name.
    pub fn fence_for(&self, caller: Caller, ino: InodeNo) -> Fence {
        let fence = self.client.fence(ino);
        if self.is_former_holder(caller, ino) {
            fence.backdate();
        }
        fence
    }

    /// The fence for a call that takes a name from a file. None: no lock is involved.
    pub fn fence_for_name(&self, caller: Caller, dir: InodeNo, name: &[u8]) -> Option<Fence> {
        if !self.client.relies_on_locks(None) {
            return None;
        }
        let key = NameKey::of(dir, name);
        let aliases = &self.inodes.aliases;

        // The lock's next holder may have put another file in its place.
        let has_lost = |ino: &InodeNo| aliases.had_name(*ino, key) && self.is_former_holder(caller, *ino);
        if let Some(lost) = self.client.files_with_former_holders().into_iter().find(has_lost) {
            let fence = self.client.fence(lost);
            fence.backdate();
            return Some(fence);
        }

        let locked = aliases.inode_of(key).filter(|ino| self.client.relies_on_locks(Some(*ino)))?;
        Some(self.fence_for(caller, locked))
    }

    /// Runs a rename or a removal under the fence of one of its names: a raised one, or else the last.
    pub async fn guard_names<T>(
        &self,
        caller: Caller,
        names: &[(InodeNo, &[u8])],
        change: impl Future<Output = FsResult<T>> + Unpin,
    ) -> FsResult<T> {
        let fences = names.iter().filter_map(|(dir, name)| self.fence_for_name(caller, *dir, name));
        match fences.max_by_key(Fence::is_raised) {
            Some(fence) => fence.guard(change).await,
            None => change.await,
        }
    }

    /// A process closes a fenced descriptor through which `lockers` took locks. The kernel releases an flock
    /// only later, and does not wait for that.
    pub async fn close_fenced(&self, thread: u32, ino: InodeNo, lockers: &[u64]) -> FsResult<()> {
        for (owner, process) in self.client.former_holders(ino) {
            if lockers.contains(&owner) && may_be_thread_of(thread, process) {
                self.client.leave_lost_locks(ino, owner, process).await?;
            }
        }
        Ok(())
    }

    /// An unknown handle is one that a crash has cost its data or its locks.
    pub fn is_fenced(&self, handle: fuser::FileHandle) -> bool {
        self.files.get(handle).is_none_or(|file| file.open.fence().is_raised())
    }

    /// Whether a file has fenced descriptors, which must find nothing in the page cache.
    pub fn has_fenced_descriptors(&self, ino: InodeNo) -> bool {
        let is_fenced = |file: &File| file.open.ino == ino && file.open.fence().is_raised();
        (self.client.has_lost_locks_on(ino) && self.files.any(is_fenced))
            || self.crash.has_lost_descriptors(ino)
    }

    /// The journal that a name stands for. Its fence is raised for a former holder of the database's lock.
    async fn journal(
        &self,
        caller: Caller,
        cred: &Cred,
        dir: InodeNo,
        name: &[u8],
    ) -> FsResult<Option<Journal>> {
        if !Journal::is_name(name) {
            return Ok(None);
        }
        self.check_crashed_locks(caller.thread, None)?;
        let Some(journal) = Box::pin(self.client.journal(cred, dir, name)).await? else { return Ok(None) };

        if self.is_former_holder(caller, journal.fence.ino()) {
            journal.fence.backdate();
        }
        Ok(Some(journal))
    }

    pub async fn open_unless_fenced(
        &self,
        caller: Caller,
        cred: &Cred,
        ino: InodeNo,
        flags: OpenFlags,
    ) -> FsResult<Arc<OpenFile>> {
        let open = || self.client.open(cred, ino, flags);
        if !flags.write && !flags.truncate {
            return open().await;
        }

        self.check_crashed_locks(caller.thread, Some(ino))?;
        if let Some(alias) = self.inodes.aliases.latest(ino, Journal::is_name)
            && let Some(journal) = self.journal(caller, cred, alias.dir, &alias.name).await?
        {
            let opened = self.client.open_journal(&journal, async { Ok(((), open().await?)) });
            return Box::pin(opened).await.map(|((), file)| file);
        }
        if flags.truncate {
            return self.fence_for(caller, ino).guard(Box::pin(open())).await;
        }

        let file = open().await?;
        // Only now, because the lock may have been lost while the open waited.
        if self.is_former_holder(caller, ino) {
            file.fence().backdate();
        }
        Ok(file)
    }

    pub async fn create_unless_fenced(
        &self,
        caller: Caller,
        create: v1::Create,
        flags: OpenFlags,
    ) -> FsResult<(Entry, Arc<OpenFile>)> {
        let cred = caller.cred(self);
        match self.journal(caller, &cred, InodeNo(create.parent), &create.name).await? {
            Some(journal) => {
                Box::pin(self.client.open_journal(&journal, self.client.create_open(&cred, create, flags)))
                    .await
            }
            None => self.client.create_open(&cred, create, flags).await,
        }
    }

    pub async fn unlink_unless_fenced(
        &self,
        caller: Caller,
        dir: InodeNo,
        name: &[u8],
        removal: Removal,
    ) -> FsResult<()> {
        let cred = caller.cred(self);
        let Some(journal) = self.journal(caller, &cred, dir, name).await? else {
            let unlink = pin!(self.client.remove_in(removal, &cred, dir, name, false));
            return self.guard_names(caller, &[(dir, name)], unlink).await;
        };

        // If `rm` removes it during a transaction, the restored database needs it.
        let database = journal.fence.ino();
        let commits = journal.is_rollback_journal()
            && self.files.any(|file| file.open.ino == database && share_process(caller.thread, file.opener));
        let removal = if commits { Removal::of_committed_journal() } else { removal };
        Box::pin(self.client.remove_journal(&journal, &cred, dir, name, removal)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_belongs_to_its_own_process_only() {
        let check = || {
            let thread = nix::unistd::gettid().as_raw().cast_unsigned();
            let processes = [std::process::id(), std::os::unix::process::parent_id(), FOREIGN];
            processes.map(|process| is_thread_of(thread, process))
        };
        assert_eq!(std::thread::spawn(check).join().expect("no panic"), [true, false, false]);
    }
}
