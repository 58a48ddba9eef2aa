//! Random histories of a source. It has few names, so that they are reused and collide.

use super::{Directories, count};
use crate::checkers::i24::{ROOT, Tree};
use crate::mishaps::Outcome;
use dfs_client::{Client, OpenFile, OpenFlags, Privileges};
use dfs_proto::posix::attr::{CAPABILITY, FLAG_APPEND, FLAG_IMMUTABLE, FLAG_NOATIME};
use dfs_proto::v1::tree_change::Op;
use dfs_proto::v1::{Create, CreateSnapshot, ErrorCode, KeepVersion, Kind, SetAttr, Timestamp};
use dfs_proto::{FsResult, InodeNo};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

const NAMES: [&str; 6] = ["a", "ab", "b", "c", "d", "e"];
const ACL: &[u8] = b"system.posix_acl_access";
const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
/// More than the first page of a pass names.
const LARGE: u64 = 1100 << 10;
/// What a random edit may run into.
const REFUSALS: [ErrorCode; 8] = [
    ErrorCode::ErrorExists,
    ErrorCode::ErrorNotFound,
    ErrorCode::ErrorNotEmpty,
    ErrorCode::ErrorNotDir,
    ErrorCode::ErrorIsDir,
    ErrorCode::ErrorInvalid,
    ErrorCode::ErrorNotPermitted,
    ErrorCode::ErrorNoData,
];

#[derive(Clone, Copy, Debug)]
enum Edit {
    Create,
    Remove,
    Rename,
    Exchange,
    Cycle,
    Invert,
    Link,
    LinkOut,
    MoveOut,
    MoveIn,
    RoundTrip,
    ChangeKind,
    Write,
    Punch,
    Regrow,
    Clone,
    Attributes,
    Xattr,
    Acl,
    DefaultAcl,
    Flags,
    Version,
    Snapshot,
    DeleteSnapshot,
}

/// Each with its weight, and its name in the report.
const EDITS: [(Edit, u32, &str); 24] = [
    (Edit::Create, 10, "created"),
    (Edit::Remove, 3, "removed"),
    (Edit::Rename, 4, "renamed"),
    (Edit::Exchange, 2, "exchanged"),
    (Edit::Cycle, 2, "three names were rotated"),
    (Edit::Invert, 3, "a directory moved below its child"),
    (Edit::Link, 3, "linked"),
    (Edit::LinkOut, 2, "written through a link outside the tree"),
    (Edit::MoveOut, 1, "moved out"),
    (Edit::MoveIn, 3, "moved in"),
    (Edit::RoundTrip, 2, "a subtree left, changed and came back"),
    (Edit::ChangeKind, 2, "a name changed its kind"),
    (Edit::Write, 5, "written"),
    (Edit::Punch, 2, "a hole was punched"),
    (Edit::Regrow, 2, "truncated and regrown"),
    (Edit::Clone, 2, "cloned"),
    (Edit::Attributes, 3, "owner, mode or times set"),
    (Edit::Xattr, 3, "an xattr changed"),
    (Edit::Acl, 1, "an ACL changed"),
    (Edit::DefaultAcl, 1, "a default ACL changed"),
    (Edit::Flags, 2, "flags set"),
    (Edit::Version, 1, "a version was kept"),
    (Edit::Snapshot, 2, "another snapshot was taken"),
    (Edit::DeleteSnapshot, 2, "another snapshot was deleted"),
];

pub fn must() -> impl Iterator<Item = &'static str> {
    EDITS.into_iter().map(|(.., name)| name)
}

/// A directory and a name in it.
type Place = (InodeNo, String);

#[derive(Clone)]
struct Name {
    place: Place,
    ino: InodeNo,
    kind: Kind,
}

pub struct Editor {
    client: Client,
    dirs: Directories,
    random: SmallRng,
    names: BTreeMap<Place, (InodeNo, Kind)>,
    snapshots: Vec<Place>,
    /// At most one inode is immutable or append-only, so that most edits succeed.
    flagged: Option<InodeNo>,
}

impl Editor {
    pub async fn new(client: Client, dirs: Directories, seed: u64) -> FsResult<Self> {
        let mut names = BTreeMap::new();
        let mut flagged = None;
        for top in [dirs.outside, dirs.tree] {
            let Tree(tree) = Tree::read(&client, top).await?;
            for (path, entry) in &tree {
                let Some((dir, name)) = path.rsplit_once('/') else { continue };
                let ino = InodeNo(entry.attr.ino);
                names.insert((InodeNo(tree[dir].attr.ino), name.to_owned()), (ino, entry.attr.kind()));
                if entry.attr.flags & (FLAG_IMMUTABLE | FLAG_APPEND) != 0 {
                    flagged = Some(ino);
                }
            }
        }
        Ok(Self {
            client,
            dirs,
            random: SmallRng::seed_from_u64(seed),
            names,
            snapshots: Vec::new(),
            flagged,
        })
    }

    pub async fn edit(&mut self, times: u32) -> Outcome<()> {
        for _ in 0..times {
            let is_small = self.below(self.dirs.tree).len() < 10;
            let choice = if is_small { &EDITS[..1] } else { &EDITS[..] };
            let (edit, _, name) = *choice.choose_weighted(&mut self.random, |(_, weight, _)| *weight)?;
            match self.apply(edit).await {
                Ok(()) => count(name, 1),
                Err(error) if REFUSALS.contains(&error.code) => {}
                Err(error) => return Err(format!("{edit:?}: {error}").into()),
            }
        }
        count("operations", times.into());
        Ok(())
    }

    pub async fn add_large_file(&mut self) -> FsResult<()> {
        let place = self.unused_place(self.dirs.tree);
        let ino = self.create(place, Kind::File).await?;
        self.write_at(ino, 0, LARGE).await
    }

    /// A mirror back cannot remove a directory that has snapshots.
    pub async fn delete_snapshots(&mut self) -> FsResult<()> {
        while !self.snapshots.is_empty() {
            self.delete_snapshot().await?;
        }
        Ok(())
    }

    async fn apply(&mut self, edit: Edit) -> FsResult<()> {
        let Directories { tree, outside } = self.dirs;
        let any = self.pick(tree, |_| true);
        let file = self.pick(tree, |name| name.kind == Kind::File).map(|name| name.ino);
        let place = self.place(tree);
        let dir = place.0;
        let file_or_dir = file.clone().ok().filter(|_| self.random.random()).unwrap_or(dir);
        let away = self.unused_place(outside);

        match edit {
            Edit::Create => self.create_any(place, Kind::Unspecified).await,
            Edit::Remove => self.remove(any?).await,
            Edit::Rename => self.rename(&any?.place, &place, false).await,
            Edit::Exchange => {
                let one = any?;
                let other = self.pick(tree, |name| name.ino != one.ino)?;
                self.rename(&one.place, &other.place, true).await
            }
            Edit::Cycle => self.rotate(any?).await,
            Edit::Invert => self.invert().await,
            Edit::Link => {
                let name = self.pick(tree, |name| name.kind != Kind::Dir)?;
                self.link(name.ino, place).await
            }
            Edit::LinkOut => {
                self.link(file.clone()?, away).await?;
                self.write(file?).await
            }
            Edit::MoveOut => self.rename(&any?.place, &away, false).await,
            Edit::MoveIn => {
                let name = self.pick(outside, |_| true)?;
                self.rename(&name.place, &place, false).await
            }
            Edit::RoundTrip => self.change_outside(away).await,
            Edit::ChangeKind => {
                let old = any?;
                self.remove(old.clone()).await?;
                self.create_any(old.place, old.kind).await
            }
            Edit::Write => self.write(file?).await,
            Edit::Punch => self.punch(file?).await,
            Edit::Regrow => self.regrow(file?).await,
            Edit::Clone => self.clone_into(file?).await,
            Edit::Attributes => self.set_attributes(any?.ino, file_or_dir).await,
            Edit::Xattr => self.change_xattr(file_or_dir).await,
            Edit::Acl => self.change_acl(file_or_dir, ACL).await,
            Edit::DefaultAcl => self.change_acl(dir, DEFAULT_ACL).await,
            Edit::Flags => self.move_flags().await,
            Edit::Version => {
                self.client.change_tree(&ROOT, file.clone()?, Op::SetVersions(1)).await?;
                self.write(file.clone()?).await?;
                self.client.change_tree(&ROOT, file?, Op::KeepVersion(KeepVersion::default())).await.map(drop)
            }
            Edit::Snapshot => {
                let dir = self.one_of(&[InodeNo::ROOT, tree, outside, dir]);
                self.take_snapshot(dir).await
            }
            Edit::DeleteSnapshot => self.delete_snapshot().await,
        }
    }

    fn one_of<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.random.random_range(..values.len())]
    }

    /// A directory comes after the names in it.
    fn below(&self, dir: InodeNo) -> Vec<Name> {
        let entries = self.names.range((dir, String::new())..).take_while(|(place, _)| place.0 == dir);
        let names = entries.map(|(place, &(ino, kind))| Name { place: place.clone(), ino, kind });
        names.flat_map(|name| self.below(name.ino).into_iter().chain([name])).collect()
    }

    fn pick(&mut self, top: InodeNo, suits: impl Fn(&Name) -> bool) -> FsResult<Name> {
        let mut names = self.below(top);
        names.retain(suits);
        Ok(names.choose(&mut self.random).ok_or(ErrorCode::ErrorNotFound)?.clone())
    }

    fn place(&mut self, top: InodeNo) -> Place {
        let below = self.pick(top, |name| name.kind == Kind::Dir).map_or(top, |name| name.ino);
        (self.one_of(&[top, below, below]), self.one_of(&NAMES).to_owned())
    }

    fn unused_place(&mut self, dir: InodeNo) -> Place {
        (dir, format!("{:08x}", self.random.random::<u32>()))
    }

    async fn create(&mut self, place: Place, kind: Kind) -> FsResult<InodeNo> {
        let create = Create {
            parent: place.0.get(),
            name: place.1.clone().into(),
            kind: kind.into(),
            mode: if kind == Kind::Symlink { 0o777 } else { 0o755 },
            target: if kind == Kind::Symlink { self.one_of(&NAMES) } else { "" }.into(),
            rdev: if kind == Kind::Char { self.random.random_range(1..99) } else { 0 },
            exclusive: true,
            ..Create::default()
        };
        let ino = InodeNo(self.client.create(&ROOT, create).await?.attr.ino);
        self.names.insert(place, (ino, kind));
        Ok(ino)
    }

    async fn create_any(&mut self, place: Place, except: Kind) -> FsResult<()> {
        let special = self.one_of(&[Kind::Symlink, Kind::Fifo, Kind::Char, Kind::Socket]);
        let mut kinds = vec![Kind::File, Kind::File, Kind::Dir, Kind::Dir, special];
        kinds.retain(|kind| *kind != except);

        let kind = self.one_of(&kinds);
        let ino = self.create(place, kind).await?;
        if kind == Kind::File && self.random.random_ratio(4, 5) { self.write(ino).await } else { Ok(()) }
    }

    async fn remove(&mut self, top: Name) -> FsResult<()> {
        for Name { place, kind, .. } in self.below(top.ino).into_iter().chain([top]) {
            if kind == Kind::Dir {
                self.client.rmdir(&ROOT, place.0, place.1.as_bytes()).await?;
            } else {
                self.client.unlink(&ROOT, place.0, place.1.as_bytes()).await?;
            }
            self.names.remove(&place);
        }
        Ok(())
    }

    async fn link(&mut self, ino: InodeNo, place: Place) -> FsResult<()> {
        let attr = self.client.link(&ROOT, ino, place.0, place.1.as_bytes()).await?;
        self.names.insert(place, (ino, attr.kind()));
        Ok(())
    }

    async fn rename(&mut self, from: &Place, to: &Place, exchanges: bool) -> FsResult<()> {
        if self.names.get(from) == self.names.get(to) {
            return Err(ErrorCode::ErrorExists.into());
        }
        self.client.rename(&ROOT, from.0, from.1.as_bytes(), to.0, to.1.as_bytes(), false, exchanges).await?;

        let moved = self.names.remove(from).expect("it was renamed");
        if let Some(replaced) = self.names.insert(to.clone(), moved).filter(|_| exchanges) {
            self.names.insert(from.clone(), replaced);
        }
        Ok(())
    }

    async fn rotate(&mut self, first: Name) -> FsResult<()> {
        let second = self.pick(self.dirs.tree, |name| name.ino != first.ino)?;
        let third = self.pick(self.dirs.tree, |name| ![first.ino, second.ino].contains(&name.ino))?;
        let spare = self.unused_place(self.dirs.tree);
        for pair in [&spare, &first.place, &second.place, &third.place, &spare].windows(2) {
            self.rename(pair[1], pair[0], false).await?;
        }
        Ok(())
    }

    /// `a/b` stays a path, but its directories change places.
    async fn invert(&mut self) -> FsResult<()> {
        let tree = self.dirs.tree;
        let child = self.pick(tree, |name| name.kind == Kind::Dir && name.place.0 != tree)?;
        let parent = self.pick(tree, |name| name.ino == child.place.0)?;
        let spare = self.unused_place(tree);

        self.rename(&child.place, &spare, false).await?;
        self.rename(&parent.place, &(child.ino, child.place.1), false).await?;
        self.rename(&spare, &parent.place, false).await
    }

    async fn change_outside(&mut self, away: Place) -> FsResult<()> {
        let dir = self.pick(self.dirs.tree, |name| name.kind == Kind::Dir)?;
        self.rename(&dir.place, &away, false).await?;

        if let Ok(file) = self.pick(dir.ino, |name| name.kind == Kind::File) {
            self.write(file.ino).await?;
        }
        let place = self.place(dir.ino);
        self.create_any(place, Kind::Unspecified).await?;

        self.rename(&away, &dir.place, false).await
    }

    async fn with_file(
        &self,
        ino: InodeNo,
        work: impl AsyncFnOnce(&OpenFile) -> FsResult<()>,
    ) -> FsResult<()> {
        let flags = OpenFlags { read: true, write: true, ..OpenFlags::default() };
        let file = self.client.open(&ROOT, ino, flags).await?;
        let result = work(&file).await;
        self.client.release(file).await.and(result)
    }

    /// Some are long enough for the mirror to compare them by digest.
    fn length(&mut self) -> u64 {
        let most = self.one_of(&[100, 5_000, 5_000, 70_000]);
        self.random.random_range(1..most)
    }

    async fn offset(&mut self, ino: InodeNo) -> FsResult<u64> {
        Ok(self.random.random_range(0..=self.client.getattr(ino).await?.size))
    }

    async fn write(&mut self, ino: InodeNo) -> FsResult<()> {
        let offset = self.offset(ino).await? + self.one_of(&[0, 0, 0, 9_000]);
        let length = self.length();
        self.write_at(ino, offset, length).await
    }

    async fn write_at(&mut self, ino: InodeNo, offset: u64, length: u64) -> FsResult<()> {
        let pattern: [u8; 251] = self.random.random();
        let bytes = &pattern.repeat(length as usize / pattern.len() + 1)[..length as usize];
        let privileges = Privileges::of_writer(&ROOT);
        self.with_file(ino, async |file| self.client.write(file, offset, bytes, &privileges).await).await
    }

    async fn punch(&mut self, ino: InodeNo) -> FsResult<()> {
        let offset = self.offset(ino).await?;
        let length = self.length();
        let client = &self.client;
        self.with_file(ino, async |file| {
            client.fallocate(&ROOT, file, offset, length, true, true, false).await
        })
        .await
    }

    async fn regrow(&mut self, ino: InodeNo) -> FsResult<()> {
        let old = self.client.getattr(ino).await?;
        let cut = self.offset(ino).await?;
        self.set(ino, SetAttr { size: Some(cut), ..SetAttr::default() }).await?;

        // With its old size and time, only the data tells that it has changed.
        let size = self.one_of(&[old.size, cut + 50]);
        self.set(ino, SetAttr { size: Some(size), mtime: old.mtime, ..SetAttr::default() }).await
    }

    async fn clone_into(&mut self, ino: InodeNo) -> FsResult<()> {
        let original = self.pick(self.dirs.tree, |name| name.kind == Kind::File)?.ino;
        let start = self.offset(original).await?;
        let offset = self.offset(ino).await?;
        let length = self.length();

        let clone = async |from: &OpenFile, to: &OpenFile| -> FsResult<()> {
            self.client.clone_range(&ROOT, from, start, to, offset, length).await?;
            Ok(())
        };
        self.with_file(original, async |from| self.with_file(ino, async |to| clone(from, to).await).await)
            .await
    }

    async fn set(&self, ino: InodeNo, change: SetAttr) -> FsResult<()> {
        self.client.setattr(&ROOT, SetAttr { ino: ino.get(), ..change }).await.map(drop)
    }

    async fn set_attributes(&mut self, any: InodeNo, file_or_dir: InodeNo) -> FsResult<()> {
        let number = self.random.random_range(0..0o10000_u32);
        let time = Some(Timestamp { seconds: number.into(), nanos: number });
        let change = self.one_of(&[
            SetAttr { uid: Some(number % 3), gid: Some(number % 4), ..SetAttr::default() },
            SetAttr { atime: time, ..SetAttr::default() },
            SetAttr { mtime: time, ..SetAttr::default() },
        ]);
        self.set(any, change).await?;
        self.set(file_or_dir, SetAttr { mode: Some(number), ..SetAttr::default() }).await
    }

    async fn change_xattr(&mut self, ino: InodeNo) -> FsResult<()> {
        let present = self.client.listxattr(&ROOT, ino).await?;
        if let Some(name) = present.choose(&mut self.random).filter(|_| self.random.random()) {
            return self.client.removexattr(&ROOT, ino, name).await;
        }

        // These take one row, several, and more than a change carries.
        let length = self.one_of(&[0, 9, 9, 17_000, 40_000]);
        let name = self.one_of(&[CAPABILITY, b"user.a", b"trusted.b"]);
        let value = match name {
            CAPABILITY => [0x0200_0000, self.random.random(), 0, 0, 0].map(u32::to_le_bytes).concat(),
            _ => vec![self.random.random(); length],
        };
        self.client.setxattr(&ROOT, ino, name, &value, false, false).await
    }

    async fn change_acl(&mut self, ino: InodeNo, name: &[u8]) -> FsResult<()> {
        // The version, and the entries of the owner, user 7, the group, the mask and the others.
        let mut value = 2_u32.to_le_bytes().to_vec();
        for (tag, id) in [(1, u32::MAX), (2, 7), (4, u32::MAX), (0x10, u32::MAX), (0x20, u32::MAX)] {
            value.extend([tag, 0, self.random.random_range(0..8_u8), 0]);
            value.extend(id.to_le_bytes());
        }
        self.client.setxattr(&ROOT, ino, name, &value, false, false).await
    }

    async fn move_flags(&mut self) -> FsResult<()> {
        if let Some(ino) = self.flagged.take() {
            self.set(ino, SetAttr { flags: Some(0), ..SetAttr::default() }).await?;
        }

        let ino = self.pick(self.dirs.tree, |name| matches!(name.kind, Kind::File | Kind::Dir))?.ino;
        let flags = self.one_of(&[FLAG_IMMUTABLE, FLAG_APPEND, FLAG_NOATIME]);
        self.flagged = (flags != FLAG_NOATIME).then_some(ino);
        self.set(ino, SetAttr { flags: Some(flags), ..SetAttr::default() }).await
    }

    async fn take_snapshot(&mut self, dir: InodeNo) -> FsResult<()> {
        let place = self.unused_place(dir);
        let create = CreateSnapshot { name: place.1.clone().into(), ..CreateSnapshot::default() };
        self.client.change_tree(&ROOT, dir, Op::CreateSnapshot(create)).await?;
        self.snapshots.insert(self.random.random_range(..=self.snapshots.len()), place);
        Ok(())
    }

    async fn delete_snapshot(&mut self) -> FsResult<()> {
        let (dir, name) = self.snapshots.pop().ok_or(ErrorCode::ErrorNotFound)?;
        self.client.change_tree(&ROOT, dir, Op::DeleteSnapshot(name.into())).await.map(drop)
    }
}
