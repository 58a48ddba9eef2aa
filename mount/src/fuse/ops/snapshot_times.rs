//! `-o snapshot_times`: `.snapshots` shows each snapshot under the time at which it was taken. Samba's
//! `shadow_copy2` finds previous versions only by such names.
//!
//! The time replaces the name, because the kernel allows a directory only one.

use crate::fuse::state::MountState;
use bytes::Bytes;
use dfs_proto::tree::InodeClass;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{Attr, Cred, DirEntry, ErrorCode, Snapshot, Timestamp};
use dfs_proto::{FsResult, InodeNo};
use std::collections::BTreeMap;
use std::mem::MaybeUninit;

impl MountState {
    /// The directory that `listing` is the `.snapshots` of, if this mount shows times there.
    pub fn owner_of_timed_listing(&self, listing: InodeNo) -> Option<InodeNo> {
        let InodeClass::Listing(owner) = listing.class() else { return None };
        self.kernel.get()?.options.snapshot_times.then_some(owner)
    }

    pub async fn lookup_snapshot_by_time(&self, cred: &Cred, owner: InodeNo, name: &[u8]) -> FsResult<Attr> {
        let shown = self.shown_snapshots(cred, owner).await?;
        let root = shown.get(name).and_then(|snapshot| snapshot.attr).ok_or(ErrorCode::ErrorNotFound)?;
        self.client.getattr(InodeNo(root.ino)).await
    }

    /// Renames the entries of a `.snapshots`, and leaves those of other directories alone.
    pub async fn show_snapshot_times(
        &self,
        cred: &Cred,
        dir: InodeNo,
        entries: &mut [DirEntry],
    ) -> FsResult<()> {
        let Some(owner) = self.owner_of_timed_listing(dir) else { return Ok(()) };
        let shown = self.shown_snapshots(cred, owner).await?;
        let mut names: BTreeMap<_, _> =
            shown.into_iter().map(|(name, snapshot)| (snapshot.name, name)).collect();
        for entry in entries {
            if let Some(name) = names.remove(&entry.name) {
                entry.name = name;
            }
        }
        Ok(())
    }

    async fn shown_snapshots(&self, cred: &Cred, owner: InodeNo) -> FsResult<BTreeMap<Bytes, Snapshot>> {
        Ok(by_shown_name(self.client.query_tree(cred, owner, Topic::Snapshots, &[]).await?.snapshots))
    }
}

/// The first snapshot of each second gets its time. Later ones keep their names, but never displace a time.
fn by_shown_name(oldest_first: Vec<Snapshot>) -> BTreeMap<Bytes, Snapshot> {
    let mut timed = BTreeMap::new();
    let mut shown = BTreeMap::new();
    for snapshot in oldest_first {
        match snapshot.created.and_then(time_name).filter(|name| !timed.contains_key(name)) {
            Some(name) => timed.insert(name, snapshot),
            None => shown.insert(snapshot.name.clone(), snapshot),
        };
    }
    shown.append(&mut timed);
    shown
}

fn time_name(time: Timestamp) -> Option<Bytes> {
    let seconds = (time.millis() / 1000).try_into().ok()?;
    let mut buffer = MaybeUninit::zeroed();
    // SAFETY: both pointers are valid, and the call returns null or the buffer that it has filled.
    let utc = unsafe { libc::gmtime_r(&raw const seconds, buffer.as_mut_ptr()).as_ref() }?;

    let date = format!("{}.{:02}.{:02}", utc.tm_year + 1900, utc.tm_mon + 1, utc.tm_mday);
    Some(format!("@GMT-{date}-{:02}.{:02}.{:02}", utc.tm_hour, utc.tm_min, utc.tm_sec).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_snapshot_of_a_second_gets_its_time() {
        let taken =
            [("hourly", 1_000), ("daily", 1_500), ("@GMT-1970.01.02-00.00.00", 1_999), ("next", 86_400_000)];
        let snapshots = taken.map(|(name, millis)| Snapshot {
            name: name.into(),
            created: Some(Timestamp::from_millis(millis)),
            ..Snapshot::default()
        });

        let shown = by_shown_name(snapshots.into());
        assert!(shown.keys().eq(["@GMT-1970.01.01-00.00.01", "@GMT-1970.01.02-00.00.00", "daily"]));
        assert!(shown.values().map(|snapshot| &snapshot.name).eq(["hourly", "next", "daily"]));
    }
}
