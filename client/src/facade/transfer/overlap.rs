//! Whether the two sides of a transfer share files. Through a mount, it could copy its own output without end,
//! or delete its source.
//!
//! Symlinks, bind mounts and mounts of subdirectories give one inode many paths, so only identities are
//! compared. The sides overlap if they have the same inode, or if a directory of one is above an inode of the
//! other. What is above an inode follows from `..` in the cluster. Where that ends early, because the mount and
//! this session have different roots, the trees are searched instead.

use crate::mount_ioctl::InodeIdentity;
use crate::tree::Walk;
use crate::{FileSystem, Inode, InodeNo};
use dfs_env::mountinfo;
use dfs_proto::FsResult;
use dfs_proto::v1::{Attr, Kind};
use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

/// Whether a transfer leaves out a directory, by its path below an operand.
pub type Exclusion<'e> = Box<dyn Fn(&Path) -> bool + Send + Sync + 'e>;

/// What a transfer does to a symlink that an operand names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Symlink {
    /// It takes what the symlink leads to.
    Followed,
    /// It copies the symlink, which must not replace what it leads to.
    Copied,
    /// It replaces the symlink.
    Replaced,
}

/// A source or a destination on this machine. Its last names need not exist.
pub struct LocalOperand<'e> {
    /// Its path.
    pub path: PathBuf,
    /// If it is a symlink.
    pub symlink: Symlink,
    /// None: the transfer includes all below it.
    pub excludes: Option<Exclusion<'e>>,
}

/// A source or a destination in the cluster.
#[derive(Clone, Copy, Default)]
pub struct ClusterOperand {
    /// The nearest directory above it.
    pub parent: Option<InodeNo>,
    /// None: it does not exist yet.
    pub attr: Option<Attr>,
    /// What it leads to, if it is a symlink that is copied.
    pub referent: Option<Attr>,
}

/// The inodes of one side, each with the index of its operand.
#[derive(Default)]
struct Side {
    own: Vec<(InodeIdentity, usize)>,
    trees: Vec<(InodeIdentity, usize)>,
    above: Vec<(InodeIdentity, usize)>,
    /// The directories from which `..` has been followed.
    climbed: HashSet<InodeNo>,
}

struct Survey<'f> {
    fs: &'f FileSystem,
    root: InodeIdentity,
    mount_points: Vec<PathBuf>,
    local: Side,
    cluster: Side,
    /// The local directories that are, or hold, an operand.
    nearest_dirs: Vec<(InodeIdentity, usize)>,
    local_trees: Vec<(PathBuf, usize)>,
    seen_above: HashSet<PathBuf>,
}

/// The indices of a local operand and one of the cluster that overlap.
///
/// # Errors
/// The session's.
pub async fn find(
    fs: &FileSystem,
    local: &[LocalOperand<'_>],
    cluster: &[ClusterOperand],
) -> FsResult<Option<(usize, usize)>> {
    let table = std::fs::read(mountinfo::OWN).unwrap_or_default();
    let mounts = mountinfo::entries(&table).filter(mountinfo::Entry::is_dfs);
    let mount_points: Vec<_> = mounts.map(|mount| mount.mount_point()).collect();
    if mount_points.is_empty() {
        return Ok(None);
    }

    let mut survey = Survey {
        fs,
        root: InodeIdentity::new(&fs.client.cluster_id(), &fs.client.getattr(InodeNo::ROOT).await?),
        mount_points,
        local: Side::default(),
        cluster: Side::default(),
        nearest_dirs: Vec::new(),
        local_trees: Vec::new(),
        seen_above: HashSet::new(),
    };
    for (index, operand) in local.iter().enumerate() {
        survey.add_local(operand, index);
    }
    if survey.local.own.is_empty() && survey.local.above.is_empty() {
        return Ok(None);
    }

    for (index, operand) in cluster.iter().enumerate() {
        survey.add_cluster(operand, index).await?;
    }

    let mut knows_all_above = true;
    for (dir, index) in &survey.nearest_dirs {
        let is_root = dir.is_same_inode(&survey.root);
        knows_all_above &= is_root
            || (dir.ino() != InodeNo::ROOT && survey.local.climb(fs, dir.ino(), *index).await.is_ok());
    }

    let found = compare(&survey.local, &survey.cluster);
    if found.is_some() || knows_all_above {
        return Ok(found);
    }
    Ok(survey.search_cluster(cluster).await.or_else(|| survey.search_mounts()))
}

impl Side {
    /// Adds the directories above one.
    async fn climb(&mut self, fs: &FileSystem, mut dir: InodeNo, index: usize) -> FsResult<()> {
        while dir != InodeNo::ROOT && self.climbed.insert(dir) {
            let parent = fs.client.lookup(&fs.cred, dir, b"..").await?;
            self.above.push((InodeIdentity::new(&fs.client.cluster_id(), &parent), index));
            dir = InodeNo(parent.ino);
        }
        Ok(())
    }
}

impl Survey<'_> {
    fn identity(&self, attr: &Attr) -> InodeIdentity {
        InodeIdentity::new(&self.fs.client.cluster_id(), attr)
    }

    /// None: a path without symlinks leads to no file or directory of this cluster.
    fn identify(&self, path: &Path) -> Option<InodeIdentity> {
        let is_mounted = self.mount_points.iter().any(|point| path.starts_with(point));
        if !is_mounted || !(path.is_dir() || path.is_file()) {
            return None;
        }
        InodeIdentity::of(path).ok().filter(|found| found.is_of_same_cluster(&self.root))
    }

    fn add_local(&mut self, operand: &LocalOperand<'_>, index: usize) {
        let Ok(path) = std::path::absolute(&operand.path) else { return };
        let is_link = operand.symlink != Symlink::Followed && path.is_symlink();
        if is_link && operand.symlink == Symlink::Copied {
            let referent = path.canonicalize().ok().and_then(|real| self.identify(&real));
            self.local.own.extend(referent.map(|referent| (referent, index)));
        }

        let mut candidates = path.ancestors().skip(usize::from(is_link));
        let Some((nearest, real)) = candidates.find_map(|part| Some((part, part.canonicalize().ok()?)))
        else {
            return;
        };
        if !real.is_dir() {
            self.local.own.extend(self.identify(&real).map(|file| (file, index)));
            return self.add_above(real.parent().unwrap_or(&real), index);
        }
        if nearest != path {
            return self.add_above(&real, index);
        }

        let is_included = |point: &&PathBuf| {
            let Ok(below) = point.strip_prefix(&real) else { return false };
            let mut parts = below.ancestors().filter(|part| !part.as_os_str().is_empty());
            !operand.excludes.as_ref().is_some_and(|excludes| parts.any(excludes))
        };
        let inner_mounts: Vec<_> = self.mount_points.iter().filter(is_included).cloned().collect();
        for tree in inner_mounts.into_iter().chain([real]) {
            self.add_local_tree(tree, index);
        }
    }

    fn add_local_tree(&mut self, path: PathBuf, index: usize) {
        // Nothing changes a snapshot.
        let Some(dir) = self.identify(&path).filter(|dir| dir.ino().is_live()) else { return };
        self.local.own.push((dir.clone(), index));
        self.local.trees.push((dir.clone(), index));
        self.nearest_dirs.push((dir, index));
        self.local_trees.push((path, index));
    }

    fn add_above(&mut self, path: &Path, index: usize) {
        if !self.seen_above.insert(path.to_owned()) {
            return;
        }
        if let Some(dir) = self.identify(path).filter(|dir| dir.ino().is_live()) {
            self.local.above.push((dir.clone(), index));
            self.nearest_dirs.push((dir, index));
        }
    }

    async fn add_cluster(&mut self, operand: &ClusterOperand, index: usize) -> FsResult<()> {
        for attr in operand.attr.iter().chain(&operand.referent) {
            self.cluster.own.push((self.identity(attr), index));
        }

        let dir = match (operand.attr.filter(|attr| attr.kind() == Kind::Dir), operand.parent) {
            (Some(dir), _) => {
                self.cluster.trees.push((self.identity(&dir), index));
                InodeNo(dir.ino)
            }
            (None, Some(parent)) => {
                self.cluster.above.push((self.identity(&self.fs.client.getattr(parent).await?), index));
                parent
            }
            (None, None) => return Ok(()),
        };
        if dir.is_live() { self.cluster.climb(self.fs, dir, index).await } else { Ok(()) }
    }

    /// Looks for the local operands in the cluster's trees. What cannot be listed cannot be transferred.
    async fn search_cluster(&self, operands: &[ClusterOperand]) -> Option<(usize, usize)> {
        let mut walk = Walk::default();
        for (index, operand) in operands.iter().enumerate() {
            if let Some(attr) = operand.attr.filter(|attr| attr.kind() == Kind::Dir) {
                walk.descend(Inode { fs: self.fs.clone(), attr }, index);
            }
        }

        while let Some(page) = walk.next_page().await {
            for entry in page.entries.iter().flatten().filter(|entry| entry.kind() == Kind::Dir) {
                let Some(dir) = page.dir.listed(entry) else { continue };
                if let Some(local) = position(&self.nearest_dirs, &self.identity(&dir.attr)) {
                    return Some((local, page.note));
                }
                walk.descend(dir, page.note);
            }
        }
        None
    }

    /// Looks for the cluster's operands in the local trees.
    fn search_mounts(&self) -> Option<(usize, usize)> {
        let wanted = [&self.cluster.trees[..], &self.cluster.above].concat();
        let mut pending = self.local_trees.clone();

        while let Some((path, local)) = pending.pop() {
            let Some(dir) = self.identify(&path) else { continue };
            if let Some(cluster) = position(&wanted, &dir) {
                return Some((local, cluster));
            }

            let entries = std::fs::read_dir(&path).into_iter().flatten().flatten();
            let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
            pending.extend(dirs.map(|entry| (entry.path(), local)));
        }
        None
    }
}

fn position(among: &[(InodeIdentity, usize)], inode: &InodeIdentity) -> Option<usize> {
    among.iter().find(|(other, _)| other.is_same_inode(inode)).map(|(_, index)| *index)
}

fn compare(local: &Side, cluster: &Side) -> Option<(usize, usize)> {
    common(&local.own, &cluster.own)
        .or_else(|| common(&local.trees, &cluster.above))
        .or_else(|| common(&local.above, &cluster.trees))
}

/// The operands of an inode that both lists have.
fn common(ones: &[(InodeIdentity, usize)], others: &[(InodeIdentity, usize)]) -> Option<(usize, usize)> {
    let by_number: HashMap<_, _> = others.iter().map(|other| (other.0.ino(), other)).collect();
    let root = by_number.get(&InodeNo::ROOT);

    ones.iter().find_map(|(one, index)| {
        if one.ino() == InodeNo::ROOT {
            return Some((*index, position(others, one)?));
        }
        let mut candidates = by_number.get(&one.ino()).into_iter().chain(root);
        candidates.find(|(other, _)| other.is_same_inode(one)).map(|(_, other)| (*index, *other))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::Timestamp;

    fn inode(ino: u64, born_ms: u64) -> InodeIdentity {
        InodeIdentity::new(
            "c",
            &Attr { ino, btime: Some(Timestamp::from_millis(born_ms)), ..Attr::default() },
        )
    }

    #[test]
    fn a_confined_root_is_known_by_its_birth_time() {
        let full = [(inode(1, 10), 0), (inode(7, 20), 1), (inode(8, 30), 2)];
        assert_eq!(common(&[(inode(1, 20), 5)], &full), Some((5, 1)));
        assert_eq!(common(&full, &[(inode(1, 20), 5)]), Some((1, 5)));
        assert_eq!(common(&[(inode(9, 30), 5), (inode(1, 40), 6)], &full), None);
    }
}
