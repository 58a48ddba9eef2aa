//! Draws users and their calls. Most calls concern what exists, and many what the call before has touched, so
//! that they meet its operations in flight.

use super::call::{Call, Id, Place, SET_TIMES_END, TOP, View};
use dfs_client::v1::Kind;
use dfs_client::{Cred, OpenFlags};
use dfs_proto::posix::acl::{Acl, AclEntry, Tag};
use dfs_proto::posix::capabilities::{Capabilities, Capability};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::time::Duration;

const UIDS: [u32; 3] = [1001, 1002, 1003];
const GIDS: [u32; 3] = [2001, 2002, 2003];
const NAMES: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
const DIR_MODES: [u32; 10] = [0o777, 0o777, 0o1777, 0o1777, 0o1777, 0o2777, 0o3777, 0o2775, 0o770, 0o755];
const FILE_MODES: [u32; 11] =
    [0o2666, 0o666, 0o666, 0o664, 0o660, 0o644, 0o600, 0o444, 0o777, 0o4777, 0o2777];
const UMASKS: [u32; 6] = [0, 0, 0, 0o002, 0o022, 0o077];
const ACL_PERMISSIONS: [u32; 8] = [7, 7, 7, 7, 6, 5, 3, 0];
const OPEN_FILES_MAX: usize = 4;

#[derive(Clone, Debug)]
pub struct Step {
    pub id: Id,
    pub cred: Cred,
    pub call: Call,
    /// The call is root's on another machine, which finds the inode by this path.
    pub elsewhere: Option<Vec<&'static str>>,
    /// The caller looks this name up first, as a kernel may.
    pub lookup: Option<Place>,
    pub pause: Duration,
    /// The files that are open for writing, and whose name the call takes.
    pub unclosed: Vec<Id>,
    /// The client is asked for the result even if it must ask the leader.
    pub is_inspected: bool,
}

struct Handle {
    inode: Id,
    opener: Cred,
    writes: bool,
}

/// The tree as the successful calls have left it.
pub struct Drawer {
    random: SmallRng,
    users: Vec<Cred>,
    names: BTreeMap<Place, Id>,
    views: BTreeMap<Id, View>,
    files: BTreeMap<Id, Handle>,
    last_user: Cred,
    last_inode: Id,
}

/// The user of a user identity.
pub fn identity_user() -> Cred {
    Cred { uid: UIDS[0], gid: GIDS[0], groups: vec![GIDS[1]] }
}

fn user(random: &mut SmallRng, uid: u32) -> Cred {
    let groups = GIDS.into_iter().filter(|_| random.random_bool(0.4)).collect();
    Cred { uid, gid: *GIDS.choose(random).expect("there are groups"), groups }
}

/// Its capabilities apply to all ids, or to those of a user namespace.
fn capable_user(random: &mut SmallRng, uid: u32) -> Cred {
    let set = random.random::<u32>() & Capability::ALL;
    let uids = UIDS[0]..=UIDS[1];
    let gids = GIDS[0]..=GIDS[1];
    let mapped = Capabilities { set, uids: vec![uids], gids: vec![gids] };
    let capabilities = if random.random() { mapped } else { Capabilities::for_all_ids(set) };
    user(random, uid).with_capabilities(&capabilities)
}

impl Drawer {
    pub fn new(seed: u64, top: View) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut users = vec![Cred::default()];
        users.extend(UIDS.map(|uid| user(&mut random, uid)));
        users.extend([UIDS[0], UIDS[1]].map(|uid| capable_user(&mut random, uid)));

        Self {
            random,
            last_user: users[1].clone(),
            users,
            names: BTreeMap::new(),
            views: BTreeMap::from([(TOP, top)]),
            files: BTreeMap::new(),
            last_inode: TOP,
        }
    }

    pub fn step(&mut self, id: Id) -> Step {
        let inode = self.inode();
        let mut elsewhere = None;
        let (cred, call) = if self.random.random_bool(0.02) {
            elsewhere = Some(self.path(inode));
            (Cred::default(), self.change_from_elsewhere(inode))
        } else if let Some(used) = self.use_of_open_file() {
            used
        } else {
            let call = self.call(inode);
            (self.caller(inode, &call), call)
        };

        let lookup = self.place_of(inode).filter(|_| self.random.random_bool(0.3));
        let pause_ms = if self.random.random_bool(0.06) { self.random.random_range(1..30) } else { 0 };
        let is_inspected = self.random.random_bool(0.2);
        let pause = Duration::from_millis(pause_ms);
        let unclosed = self.unclosed(&call);
        Step { id, cred, call, elsewhere, lookup, pause, unclosed, is_inspected }
    }

    fn unclosed(&self, call: &Call) -> Vec<Id> {
        let places = match *call {
            Call::Rename { from, to } => vec![from, to],
            Call::Remove { at, .. } => vec![at],
            _ => Vec::new(),
        };
        let is_written = |inode: &Id| self.files.values().any(|file| file.writes && file.inode == *inode);
        places.iter().filter_map(|place| self.names.get(place).copied()).filter(is_written).collect()
    }

    /// Follows a call that has succeeded. Returns the inodes that it has touched and that still have a name.
    pub fn apply(&mut self, step: &Step) -> Vec<Id> {
        let handle = |inode, writes| Handle { inode, opener: step.cred.clone(), writes };
        let mut touched = match step.call {
            Call::Create { at, kind, .. } => {
                self.names.insert(at, step.id);
                if kind == Kind::File {
                    self.files.insert(step.id, handle(step.id, true));
                }
                vec![step.id, at.0]
            }
            Call::Open { inode, flags } => {
                self.files.insert(step.id, handle(inode, flags.write));
                vec![inode]
            }
            Call::Write { file, .. } | Call::Truncate { file, .. } => vec![self.files[&file].inode],
            Call::Close { file } => self.files.remove(&file).map(|file| file.inode).into_iter().collect(),
            Call::Chmod { inode, .. }
            | Call::Chown { inode, .. }
            | Call::Utimes { inode, .. }
            | Call::SetAcl { inode, .. }
            | Call::SetLabel { inode, .. } => vec![inode],
            Call::Link { inode, to } => {
                self.names.insert(to, inode);
                vec![inode, to.0]
            }
            Call::Rename { from, to } => {
                let moved = self.names[&from];
                let replaced = self.names.insert(to, moved);
                if replaced != Some(moved) {
                    self.names.remove(&from);
                }
                [moved, from.0, to.0].into_iter().chain(replaced).collect()
            }
            Call::Remove { at, .. } => self.names.remove(&at).into_iter().chain([at.0]).collect(),
        };

        let has_name = |inode: &Id| *inode == TOP || self.names.values().any(|named| named == inode);
        self.views.retain(|inode, _| has_name(inode));
        touched.retain(has_name);
        self.last_inode = touched.first().copied().unwrap_or(TOP);
        touched
    }

    pub fn learn(&mut self, inode: Id, view: View) {
        self.views.insert(inode, view);
    }

    fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all.choose(&mut self.random).expect("there is a choice").clone()
    }

    fn inode(&mut self) -> Id {
        if self.random.random_bool(0.6) {
            return self.last_inode;
        }
        self.pick(&self.views.keys().copied().collect::<Vec<_>>())
    }

    fn caller(&mut self, inode: Id, call: &Call) -> Cred {
        let needs_owner = matches!(
            call,
            Call::Chmod { .. } | Call::Chown { .. } | Call::Utimes { .. } | Call::SetAcl { .. }
        );
        let owner = self.users.iter().find(|user| user.uid == self.views[&inode].uid);
        self.last_user = match (self.random.random_range(0..10), owner) {
            (0..2, _) => self.last_user.clone(),
            (2..4, Some(owner)) => owner.clone(),
            (4..7, Some(owner)) if needs_owner => owner.clone(),
            _ => self.pick(&self.users.clone()),
        };
        self.last_user.clone()
    }

    fn place_of(&self, inode: Id) -> Option<Place> {
        self.names.iter().find(|(_, named)| **named == inode).map(|(place, _)| *place)
    }

    fn path(&self, inode: Id) -> Vec<&'static str> {
        self.place_of(inode).map_or_else(Vec::new, |(dir, name)| [self.path(dir), vec![name]].concat())
    }

    /// A name in or beside an inode, or now and then anywhere.
    fn place_near(&mut self, inode: Id) -> Place {
        let near = if self.random.random_bool(0.2) { self.inode() } else { inode };
        let dir = match self.place_of(near) {
            Some((parent, _)) if self.views[&near].kind != Kind::Dir || self.random.random_bool(0.3) => {
                parent
            }
            _ => near,
        };
        let name = self.pick(&NAMES);
        let free = NAMES.into_iter().find(|name| !self.names.contains_key(&(dir, *name)));
        (dir, if self.random.random_bool(0.7) { free.unwrap_or(name) } else { name })
    }

    fn mode(&mut self, kind: Kind) -> u32 {
        if self.random.random_bool(0.1) {
            return self.random.random_range(0..=0o7777);
        }
        self.pick(if kind == Kind::Dir { &DIR_MODES } else { &FILE_MODES })
    }

    fn use_of_open_file(&mut self) -> Option<(Cred, Call)> {
        let is_full = self.files.len() >= OPEN_FILES_MAX;
        if self.files.is_empty() || !(is_full || self.random.random_bool(0.45)) {
            return None;
        }

        let file = self.pick(&self.files.keys().copied().collect::<Vec<_>>());
        let offset = self.random.random_range(0..100);
        let call = match self.random.random_range(0..12) {
            _ if !self.files[&file].writes => Call::Close { file },
            0..5 => Call::Close { file },
            5 => Call::Truncate { file, size: offset },
            6 => Call::Write { file, offset, length: 100 },
            _ => Call::Write { file, offset: 0, length: self.random.random_range(1..200) },
        };
        Some((self.files[&file].opener.clone(), call))
    }

    fn call(&mut self, inode: Id) -> Call {
        let kind = self.views[&inode].kind;
        let to = self.place_near(inode);
        match (self.random.random_range(0..32), self.place_of(inode)) {
            (0..8, _) => self.change_of_rights(inode),
            (8, _) => Call::Utimes { inode, seconds: None },
            (9, _) => Call::Utimes { inode, seconds: Some(self.random.random_range(0..SET_TIMES_END)) },
            (10 | 11, _) => Call::SetLabel { inode, value: Some(self.random.random()) },
            (12, _) => Call::SetLabel { inode, value: None },
            (13..18, _) if kind == Kind::File => Call::Open { inode, flags: self.flags() },
            (18 | 19, _) if kind != Kind::Dir => Call::Link { inode, to },
            (20..23, Some(from)) => Call::Rename { from, to },
            (23..26, Some(at)) => Call::Remove { at, is_dir: kind == Kind::Dir },
            _ => {
                let kind = self.pick(&[
                    Kind::File,
                    Kind::File,
                    Kind::File,
                    Kind::File,
                    Kind::Dir,
                    Kind::Dir,
                    Kind::Symlink,
                ]);
                Call::Create { at: to, kind, mode: self.mode(kind), umask: self.pick(&UMASKS) }
            }
        }
    }

    fn flags(&mut self) -> OpenFlags {
        let write = self.random.random_bool(0.7);
        let read = !write || self.random.random();
        let truncate = write && self.random.random_bool(0.4);
        OpenFlags { read, write, truncate, ..OpenFlags::default() }
    }

    /// A writer may show set-id bits from another machine until the commit that clears them.
    fn change_from_elsewhere(&mut self, inode: Id) -> Call {
        match self.change_of_rights(inode) {
            Call::Chmod { inode, mode } if self.views[&inode].kind == Kind::File => {
                Call::Chmod { inode, mode: mode & 0o1777 }
            }
            call => call,
        }
    }

    fn change_of_rights(&mut self, inode: Id) -> Call {
        let kind = self.views[&inode].kind;
        match self.random.random_range(0..10) {
            0..3 => Call::Chmod { inode, mode: self.mode(kind) },
            3 => Call::Chown { inode, uid: Some(self.pick(&UIDS)), gid: None },
            4 => Call::Chown { inode, uid: None, gid: Some(self.pick(&GIDS)) },
            5 => Call::Chown { inode, uid: Some(self.pick(&UIDS)), gid: Some(self.pick(&GIDS)) },
            _ => {
                let is_default = kind == Kind::Dir && self.random.random();
                let current = self.views[&inode].acl(is_default);
                Call::SetAcl { inode, is_default, acl: self.acl_after(current) }
            }
        }
    }

    /// None, the current one with another mask, or a new one.
    fn acl_after(&mut self, current: Option<Acl>) -> Option<Acl> {
        match (self.random.random_range(0..6), current) {
            (0, _) => None,
            (1 | 2, Some(mut acl)) => {
                acl.chmod(self.mode(Kind::Dir));
                Some(acl)
            }
            _ => Some(self.acl()),
        }
    }

    fn acl(&mut self) -> Acl {
        const UNNAMED: u32 = u32::MAX;
        let users = UIDS.into_iter().filter(|_| self.random.random_bool(0.3)).collect::<Vec<_>>();
        let groups = GIDS.into_iter().filter(|_| self.random.random_bool(0.3)).collect::<Vec<_>>();
        let has_mask = !users.is_empty() || !groups.is_empty() || self.random.random();

        let mut tags = vec![(Tag::UserObj, UNNAMED)];
        tags.extend(users.into_iter().map(|uid| (Tag::User, uid)));
        tags.push((Tag::GroupObj, UNNAMED));
        tags.extend(groups.into_iter().map(|gid| (Tag::Group, gid)));
        tags.extend(has_mask.then_some((Tag::Mask, UNNAMED)));
        tags.push((Tag::Other, UNNAMED));

        let entries =
            tags.into_iter().map(|(tag, id)| AclEntry { tag, id, perm: self.pick(&ACL_PERMISSIONS) });
        Acl::from_entries(entries.collect()).expect("it is in order")
    }
}
