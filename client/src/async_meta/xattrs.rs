//! Xattr names of inodes whose extended attributes this client set entirely by itself, under its write lease.
//! With the full set known, the client can predict the outcome of the next change and make it asynchronously.
//! No I/O.

use crate::leases::LeaseTerm;
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::v1::{Attr, WaitCause, mutation};
use lru::LruCache;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::num::NonZeroUsize;

/// The least recently changed are evicted.
const INODES: NonZeroUsize = NonZeroUsize::new(16_384).expect("not zero");
/// The maximum total length of an inode's xattr names, in bytes. Any inode can hold this much.
const NAMES_MAX: usize = 1024;
/// Longer values are set synchronously, because many operations may be queued in memory.
const VALUE_MAX: usize = 4096;

/// An inode's xattr names, and the lease term in which they are valid.
type Names = (LeaseTerm, BTreeSet<Bytes>);

/// The complete xattr names of recently changed inodes.
pub(crate) struct KnownXattrs(Mutex<LruCache<InodeNo, Names>>);

impl Default for KnownXattrs {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(INODES)))
    }
}

impl KnownXattrs {
    /// Sets or removes an xattr if the outcome is certain and `submit` accepts the operation. `term`: that of
    /// the inode's write lease.
    pub fn change<T>(
        &self,
        attr: &Attr,
        term: LeaseTerm,
        change: &mutation::Op,
        submit: impl FnOnce() -> Result<T, WaitCause>,
    ) -> Result<T, WaitCause> {
        let ino = InodeNo(attr.ino);
        let mut inodes = self.0.lock();
        if attr.bare {
            inodes.put(ino, (term, BTreeSet::new()));
        }

        let (_, names) =
            inodes.get_mut(&ino).filter(|(since, _)| *since == term).ok_or(WaitCause::NotCached)?;
        match change {
            mutation::Op::SetXattr(set) if set.value.len() <= VALUE_MAX => {
                let is_there = names.contains(&set.name);
                let refused = if is_there { set.create } else { set.replace };
                let fits =
                    is_there || names.iter().map(Bytes::len).sum::<usize>() + set.name.len() <= NAMES_MAX;
                if refused || !fits {
                    return Err(WaitCause::Operation);
                }

                let accepted = submit()?;
                names.insert(set.name.clone());
                Ok(accepted)
            }
            mutation::Op::RemoveXattr(gone) if names.contains(&gone.name) => {
                let accepted = submit()?;
                names.remove(&gone.name);
                Ok(accepted)
            }
            _ => Err(WaitCause::Operation),
        }
    }

    /// Invalidates an inode's names, because its xattrs were changed another way.
    pub fn forget(&self, ino: InodeNo) {
        self.0.lock().pop(&ino);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leases::Kind;
    use crate::leases::testing::{SEEN, leases};
    use dfs_proto::v1::{RemoveXattr, SetXattr};

    #[test]
    fn only_an_operation_with_a_certain_outcome_is_asynchronous() {
        let leases = leases().0;
        let ino = InodeNo(7);
        let term = || leases.term(ino).expect("leased");
        leases.granted(ino, Kind::Write, 1, SEEN);

        let xattrs = KnownXattrs::default();
        let bare = Attr { ino: ino.get(), bare: true, ..Attr::default() };
        let changed = Attr { bare: false, ..bare };
        let named = |name: &str| SetXattr { name: name.to_owned().into(), ..SetXattr::default() };
        let apply_async =
            |attr: &Attr, change: mutation::Op| xattrs.change(attr, term(), &change, || Ok(())).is_ok();
        let set = |attr: &Attr, change: SetXattr| apply_async(attr, mutation::Op::SetXattr(change));

        let remove = |attr: &Attr, name: &str| {
            apply_async(
                attr,
                mutation::Op::RemoveXattr(RemoveXattr {
                    name: name.to_owned().into(),
                    ..RemoveXattr::default()
                }),
            )
        };

        assert!(!set(&changed, named("a")), "it may have any");
        assert!(!set(&bare, SetXattr { replace: true, ..named("a") }) && !remove(&bare, "a"));
        assert!(!set(&bare, SetXattr { value: vec![0; VALUE_MAX + 1].into(), ..named("a") }));
        assert!(set(&bare, SetXattr { create: true, ..named("a") }));
        assert!(!set(&changed, SetXattr { create: true, ..named("a") }));
        assert!(set(&changed, SetXattr { replace: true, ..named("a") }));
        assert!(remove(&changed, "a") && !remove(&changed, "a"));

        for name in 0..4 {
            assert!(set(&changed, named(&name.to_string().repeat(NAMES_MAX / 4))));
        }
        assert!(!set(&changed, named("0")) && set(&changed, named(&"0".repeat(NAMES_MAX / 4))));

        let name = "0".repeat(NAMES_MAX / 4);
        let refused =
            mutation::Op::RemoveXattr(RemoveXattr { name: name.clone().into(), ..RemoveXattr::default() });
        assert_eq!(
            xattrs.change(&changed, term(), &refused, || Err::<(), _>(WaitCause::Health)),
            Err(WaitCause::Health)
        );
        assert!(remove(&changed, &name), "nothing was told, nothing was removed");

        xattrs.forget(ino);
        assert!(!set(&changed, named("1")));
        assert!(set(&bare, named("1")));
        leases.forget(ino);
        leases.granted(ino, Kind::Write, 2, SEEN);
        assert!(!set(&changed, named("1")), "somebody else had it meanwhile");
    }
}
