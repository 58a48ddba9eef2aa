//! Lingering opens: the master counts a closed file's open until its data is stored. A program that opens the
//! file again meanwhile takes that open over, and needs no request. No I/O.

use crate::vfs::OpenFlags;
use dfs_proto::InodeNo;
use parking_lot::Mutex;
use std::collections::HashMap;

/// Identifies one lingering open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::vfs) struct OpenId(u64);

struct Lingering {
    id: OpenId,
    uid: u32,
    reads: bool,
}

#[derive(Default)]
struct Opens {
    last_id: u64,
    by_inode: HashMap<InodeNo, Vec<Lingering>>,
}

/// Opens for writing. Each has a task that closes it, unless it was taken over. A leaf lock.
#[derive(Default)]
pub(in crate::vfs) struct LingeringOpens(Mutex<Opens>);

impl LingeringOpens {
    pub fn add(&self, ino: InodeNo, uid: u32, flags: OpenFlags) -> OpenId {
        let mut opens = self.0.lock();
        opens.last_id += 1;
        let id = OpenId(opens.last_id);
        opens.by_inode.entry(ino).or_default().push(Lingering { id, uid, reads: flags.read });
        id
    }

    /// Takes over an open of the same user that allows as much as `flags` need.
    pub fn take_over(&self, ino: InodeNo, uid: u32, flags: OpenFlags) -> bool {
        self.remove(ino, |open| open.uid == uid && (open.reads || !flags.read))
    }

    /// Ends an open in order to close it. False: it was taken over.
    pub fn end(&self, ino: InodeNo, id: OpenId) -> bool {
        self.remove(ino, |open| open.id == id)
    }

    pub fn contains(&self, ino: InodeNo, id: OpenId) -> bool {
        self.0.lock().by_inode.get(&ino).is_some_and(|opens| opens.iter().any(|open| open.id == id))
    }

    fn remove(&self, ino: InodeNo, wanted: impl Fn(&Lingering) -> bool) -> bool {
        let by_inode = &mut self.0.lock().by_inode;
        let Some(opens) = by_inode.get_mut(&ino) else { return false };
        let Some(at) = opens.iter().position(wanted) else { return false };

        opens.swap_remove(at);
        if opens.is_empty() {
            by_inode.remove(&ino);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_is_either_closed_or_taken_over_by_its_user() {
        let ino = InodeNo(7);
        let writes = OpenFlags { write: true, ..OpenFlags::default() };
        let opens = LingeringOpens::default();
        let first = opens.add(ino, 5, writes);
        assert!(
            !opens.take_over(ino, 6, writes) && !opens.take_over(ino, 5, OpenFlags { read: true, ..writes })
        );
        assert!(opens.take_over(ino, 5, writes) && !opens.take_over(ino, 5, writes));

        let second = opens.add(ino, 5, writes);
        assert!(!opens.end(ino, first) && opens.contains(ino, second));
        assert!(opens.end(ino, second) && !opens.take_over(ino, 5, writes));
    }
}
