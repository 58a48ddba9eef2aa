//! The place of a changed name: the directories above it, and who could list them at that time. A watcher may
//! read the record after they were moved or removed.

use crate::kv::Tx;
use crate::permissions::acl::ACCESS;
use dfs_proto::InodeNo;
use dfs_proto::v1::{DirectoryRights, Place};
use prost::Message;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;

/// The most bytes of rights in one place, so that deep trees with long ACLs cannot flood the log.
const RIGHTS_BYTES_MAX: usize = 2048;
/// In `Place.rights`: everybody may list and search the directory.
pub(super) const OPEN: u32 = 0;
/// In `Place.rights`: there was no room for them.
const OMITTED: u32 = u32::MAX;
const LIST_AND_SEARCH_BY_ALL: u32 = 0o555;

/// The rights of the directories that were read so far. It is valid while none of them changes.
#[derive(Default)]
pub struct KnownRights(BTreeMap<InodeNo, Option<DirectoryRights>>);

impl KnownRights {
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// None: the directory is gone.
    pub(super) fn get(&mut self, tx: &Tx<'_>, dir: InodeNo) -> io::Result<Option<&DirectoryRights>> {
        let rights = match self.0.entry(dir) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(read(tx, dir)?),
        };
        Ok(rights.as_ref())
    }

    /// The place of a name below `dirs`, which begin with the cluster's root.
    pub(super) fn place(&mut self, tx: &Tx<'_>, dirs: Vec<u64>) -> io::Result<Place> {
        let mut place = Place::default();
        let mut bytes = 0;

        for dir in &dirs {
            let number = match self.get(tx, InodeNo(*dir))? {
                Some(rights) if is_open(rights) => OPEN,
                Some(rights) => intern(&mut place.distinct_rights, &mut bytes, rights),
                None => OMITTED,
            };
            place.rights.push(number);
        }

        Ok(Place { dirs, ..place })
    }
}

fn read(tx: &Tx<'_>, dir: InodeNo) -> io::Result<Option<DirectoryRights>> {
    let Some(inode) = tx.find_inode(dir)?.filter(|inode| inode.attr.nlink > 0) else { return Ok(None) };
    let attr = inode.attr;
    let acl = if attr.has_acl { tx.xattr(dir, ACCESS)?.unwrap_or_default() } else { Vec::new() };

    Ok(Some(DirectoryRights { uid: attr.uid, gid: attr.gid, mode: attr.mode, acl: acl.into() }))
}

fn is_open(rights: &DirectoryRights) -> bool {
    rights.acl.is_empty() && rights.mode & LIST_AND_SEARCH_BY_ALL == LIST_AND_SEARCH_BY_ALL
}

/// The number of `rights` in `distinct`, from 1. `bytes`: the size of all that are there.
fn intern(distinct: &mut Vec<DirectoryRights>, bytes: &mut usize, rights: &DirectoryRights) -> u32 {
    if let Some((number, _)) = (1..).zip(distinct.iter()).find(|(_, known)| *known == rights) {
        return number;
    }
    if *bytes + rights.encoded_len() > RIGHTS_BYTES_MAX {
        return OMITTED;
    }

    *bytes += rights.encoded_len();
    distinct.push(rights.clone());
    u32::try_from(distinct.len()).unwrap_or(OMITTED)
}
