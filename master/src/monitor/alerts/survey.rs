//! Reads what the plan must know about a mass change: where its files are, whether the trash has them, and
//! how far its author reaches. All errors are the store's.

use super::areas::{self, STRAY_RATIO};
use super::plan::{Area, Place};
use crate::monitor::detector::{LostFile, directory_of};
use crate::state::audit::paths;
use crate::state::audit::protection::{Protected, lineage};
use crate::state::kv::{Kv, Tx, at_one_moment};
use crate::state::{self, trim, usage};
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::posix::attr::STICKY;
use dfs_proto::tree::is_within;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, Actor, Attr, Cred, HistoryAccount, Kind, query};
use std::collections::BTreeMap;
use std::io;

/// The files that are looked at, whatever the rule's limit.
const SAMPLE: usize = 512;
const WRITABLE_BY_OTHERS: u32 = 0o022;

static OVERDRAWN: dfs_env::LogRateLimit = dfs_env::LogRateLimit::new();

pub struct Survey<'k> {
    kv: &'k dyn Kv,
    uid: Option<u32>,
    /// The directory that the author is confined to. The root's path is empty.
    home: Bytes,
}

impl<'k> Survey<'k> {
    pub fn new(kv: &'k dyn Kv, author: &Actor) -> io::Result<Self> {
        let namesakes = state::access::identities(kv)?.into_iter().filter(|row| row.name == author.identity);
        let root = namesakes.max_by_key(|row| row.created_ms).map(|row| InodeNo(row.root));
        let home = match root.filter(|root| *root > InodeNo::ROOT) {
            Some(root) => directory_of(&paths::with(kv, |paths| paths.of_name(root, b""))?),
            None => Bytes::new(),
        };
        Ok(Self { kv, uid: author.uid, home })
    }

    pub fn is_confined(&self) -> bool {
        !self.home.is_empty()
    }

    /// Whether the author is root of the whole cluster, whom no quota is meant to contain.
    fn is_operator(&self) -> bool {
        self.uid == Some(0) && !self.is_confined()
    }

    /// The affected directories; first those that need a snapshot. `earlier`: what the alert protects so far.
    pub fn areas(&self, files: &[LostFile], earlier: &[v1::Protection]) -> io::Result<Vec<Area>> {
        let mut located = BTreeMap::new();
        let mut all = Vec::new();
        let mut unkept = Vec::new();
        for file in files.iter().step_by(files.len().div_ceil(SAMPLE).max(1)) {
            if !located.contains_key(&file.dir) {
                located.insert(&file.dir, self.locate(file)?);
            }
            let (dir, has_trash) = &located[&file.dir];

            let is_kept = file.is_removed && (*has_trash || self.is_in_trash(file)?);
            all.push(dir.clone());
            unkept.extend((!is_kept).then(|| dir.clone()));
        }
        if unkept.len() * STRAY_RATIO < all.len() {
            unkept.clear();
        }

        let reached: Vec<_> = earlier.iter().map(|one| one.path.clone()).collect();
        let mut found = Vec::new();
        for (losses, needs_snapshot) in [(unkept, true), (all, false)] {
            for path in areas::choose(&losses, &reached, |dir| self.is_at_risk(dir)) {
                let place = self.place(path)?;
                let needs_snapshot = needs_snapshot && place.dir.is_some();
                let tenancy = self.tenancy(&place.path)?;
                let account = self.account(&place.path, files, earlier)?;
                // Without an allowance as its bound, one user's cleanup would keep the cluster full.
                let holds_space = account.is_some();
                found.push(Area { place, needs_snapshot, tenancy, account, holds_space });
            }
        }
        self.within_allowances(found)
    }

    /// The log lacks the author's groups, so that of a lost file stands for them. A used-up allowance may have
    /// purged those files already. The group is then the one that the alert has charged before.
    fn account(
        &self,
        path: &Bytes,
        files: &[LostFile],
        earlier: &[v1::Protection],
    ) -> io::Result<Option<HistoryAccount>> {
        if self.is_operator() {
            return Ok(None);
        }

        let dir = self.nearest(path)?;
        let lost = files.iter().rfind(|file| is_within(&file.dir, path)).map_or(dir, |file| file.ino);
        let sample = match state::attr(self.kv, lost)? {
            Some(file) => file,
            None => {
                let dir = state::attr(self.kv, dir)?.unwrap_or_default();
                Attr { gid: charged_group(earlier).unwrap_or(dir.gid), ..dir }
            }
        };

        let owner = Attr { uid: self.uid.unwrap_or(sample.uid), ..sample };
        at_one_moment(self.kv, |kv| trim::account_of(&Tx::new(kv), dir, &owner))
    }

    /// Leaves out the areas whose allowance is overdrawn. Each protection could hold another quota.
    fn within_allowances(&self, mut areas: Vec<Area>) -> io::Result<Vec<Area>> {
        let mut accounts: Vec<_> = areas.iter().filter_map(|area| area.account).collect();
        accounts.sort_by_key(|account| (account.dir, account.subject));
        accounts.dedup();

        for account in accounts {
            if !at_one_moment(self.kv, |kv| is_overdrawn(kv, account))? {
                continue;
            }

            areas.retain(|area| area.account != Some(account));
            if let Some(suppressed) = OVERDRAWN.now() {
                let dir = usage::allowance::shown_path(self.kv, InodeNo(account.dir))?;
                tracing::warn!(%dir, suppressed, "the history allowance is used up; alerts protect no more");
            }
        }
        Ok(areas)
    }

    /// A file's directory, and whether the trash is on there.
    fn locate(&self, file: &LostFile) -> io::Result<(Bytes, bool)> {
        let mut dir = file.dir.clone();
        let has_name = state::attr(self.kv, file.ino)?.is_some_and(|attr| attr.nlink > 0);
        if has_name && self.directory(&dir)?.is_none() {
            // The directory has been renamed since.
            dir = directory_of(&paths::with(self.kv, |paths| paths.of_inode(file.ino))?);
        }
        if !is_within(&dir, &self.home) {
            // The log has another of the file's names.
            dir = self.home.clone();
        }

        let nearest = self.nearest(&dir)?;
        Ok((dir, paths::with(self.kv, |paths| paths.trash_seconds(nearest))? > 0))
    }

    fn is_in_trash(&self, file: &LostFile) -> io::Result<bool> {
        Ok(Tx::new(self.kv).find_inode(file.ino)?.is_some_and(|inode| inode.trash_entries > 0))
    }

    fn directory(&self, path: &[u8]) -> io::Result<Option<Attr>> {
        let path = Bytes::copy_from_slice(if path.is_empty() { b"/" } else { path });
        let resolve =
            v1::Query { op: Some(query::Op::ResolvePath(v1::ResolvePath { path, ..Default::default() })) };
        Ok(match state::query(self.kv, &Cred::default(), &resolve)?.body {
            Some(Body::Entry(entry)) => entry.attr.filter(|attr| attr.kind() == Kind::Dir),
            _ => None,
        })
    }

    /// The last directory of a path that still exists.
    fn nearest(&self, path: &Bytes) -> io::Result<InodeNo> {
        let mut path = path.clone();
        while !path.is_empty() {
            if let Some(dir) = self.directory(&path)? {
                return Ok(InodeNo(dir.ino));
            }
            path = directory_of(&path);
        }
        Ok(InodeNo::ROOT)
    }

    fn place(&self, path: Bytes) -> io::Result<Place> {
        let dir = self.directory(&path)?.map(|attr| InodeNo(attr.ino));
        let lineage = dir.map(|dir| lineage(&Tx::new(self.kv), dir)).transpose()?;
        Ok(Place { dir, path, lineage: lineage.unwrap_or_default() })
    }

    fn owns(&self, dir: &Attr) -> bool {
        self.uid.is_some_and(|uid| uid == 0 || uid == dir.uid)
    }

    /// The log lacks the author's groups, so it counts as a member of all.
    fn is_at_risk(&self, path: &[u8]) -> bool {
        let is_shared = |dir: &Attr| dir.mode & WRITABLE_BY_OTHERS != 0 && dir.mode & STICKY == 0;
        let may_change = |dir: Attr| self.owns(&dir) || (is_shared(&dir) && !path.is_empty());
        is_within(path, &self.home) && self.directory(path).is_ok_and(|dir| dir.is_none_or(may_change))
    }

    /// The author's highest own directory at or above a path, if a quota is meant to contain it there.
    fn tenancy(&self, path: &Bytes) -> io::Result<Option<Place>> {
        if self.is_operator() || usage::limits(self.kv, self.nearest(path)?)?.is_empty() {
            return Ok(None);
        }

        let mut top = path.clone();
        loop {
            let parent = directory_of(&top);
            let is_reachable = !parent.is_empty() && is_within(&parent, &self.home);
            if !is_reachable || self.directory(&parent)?.is_some_and(|dir| !self.owns(&dir)) {
                return self.place(top).map(Some);
            }
            top = parent;
        }
    }
}

fn charged_group(protections: &[v1::Protection]) -> Option<u32> {
    let mut subjects = protections.iter().rev().filter_map(|one| one.account).map(|account| account.subject);
    subjects.find_map(|subject| u32::try_from(subject.checked_sub(usage::allowance::group(0))?).ok())
}

/// Never before the first protection: an attack itself makes the tenant's own snapshots grow.
fn is_overdrawn(kv: &dyn Kv, account: HistoryAccount) -> io::Result<bool> {
    if state::audit::read::alerts(kv)?.protections.iter().all(|one| one.account != Some(account)) {
        return Ok(false);
    }

    let tx = Tx::new(kv);
    let protected = Protected::load(&tx, &state::cluster_row(kv)?.unwrap_or_default())?;
    trim::is_overdrawn(&tx, &protected, account)
}

#[cfg(test)]
mod tests {
    use super::*;
    use usage::allowance::{group, user};

    #[test]
    fn only_the_account_of_a_group_names_one() {
        let protections = [group(7), user(8), 0].map(|subject| v1::Protection {
            account: Some(HistoryAccount { dir: 1, subject }),
            ..v1::Protection::default()
        });
        assert_eq!([charged_group(&protections), charged_group(&protections[1..])], [Some(7), None]);
    }
}
