//! Draws users, ACLs and tasks. A task is a few calls on objects that exist, so that most of them succeed.

use crate::op::{ACCESS_ACL, DEFAULT_ACL, Op, Path, time};
use crate::rights::User;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use std::os::unix::fs::MetadataExt;

pub const USERS: [u32; 3] = [1001, 1002, 1003];
const GROUPS: [u32; 3] = [2001, 2002, 2003];
const UNCHANGED: u32 = u32::MAX;
const TOP_DIRECTORIES: usize = 4;
const NAMES: u32 = 30;

const FILE_MODES: [u32; 14] =
    [0o666, 0o666, 0o666, 0o644, 0o664, 0o660, 0o600, 0o755, 0o777, 0o444, 0o060, 0o2775, 0o2664, 0o4755];
const DIRECTORY_MODES: [u32; 14] =
    [0o777, 0o777, 0o777, 0o775, 0o770, 0o755, 0o700, 0o1777, 0o1777, 0o2777, 0o2775, 0o3770, 0o733, 0o666];

fn one_of<T: Copy>(rng: &mut StdRng, choices: &[T]) -> T {
    *choices.choose(rng).expect("not empty")
}

pub fn user(rng: &mut StdRng, uid: u32) -> User {
    let gid = one_of(rng, &[uid, uid, GROUPS[0]]);
    User { uid, gid, groups: GROUPS.into_iter().filter(|_| rng.random()).collect() }
}

/// A valid ACL. Some only express a mode.
fn acl(rng: &mut StdRng) -> Vec<(u16, u16, u32)> {
    let rights = |rng: &mut StdRng, all_in_ten| {
        if rng.random_ratio(all_in_ten, 10) { 7 } else { rng.random_range(0_u16..8) }
    };
    let named = |rng: &mut StdRng, tag, ids: &[u32]| {
        let ids: Vec<u32> = ids.iter().copied().filter(|_| rng.random_ratio(1, 3)).collect();
        ids.into_iter().map(|id| (tag, rights(rng, 6), id)).collect::<Vec<_>>()
    };

    let mut entries = vec![(0x01, rights(rng, 9), UNCHANGED)];
    entries.extend(named(rng, 0x02, &[USERS[0], USERS[1], USERS[2], super::NOBODY]));
    entries.push((0x04, rights(rng, 6), UNCHANGED));
    entries.extend(named(rng, 0x08, &GROUPS));
    if entries.len() > 2 || rng.random() {
        entries.push((0x10, rights(rng, 7), UNCHANGED));
    }
    entries.push((0x20, rights(rng, 4), UNCHANGED));
    entries
}

/// The steps by which root makes homes and shared directories, most of them with ACLs.
pub fn top_directories(rng: &mut StdRng, owners: &[User]) -> Vec<Op> {
    let mut steps = Vec::new();
    for number in 0..TOP_DIRECTORIES {
        let path = format!("top{number}");
        let uid = if rng.random() { 0 } else { owners.choose(rng).expect("not empty").uid };
        steps.push(Op::Mkdir { path: path.clone(), mode: 0o700 });
        steps.push(Op::Chown { path: path.clone(), uid, gid: one_of(rng, &GROUPS), follow: true });
        steps.push(Op::Chmod {
            path: path.clone(),
            mode: one_of(rng, &[0o777, 0o1777, 0o2777, 0o2770, 0o3777]),
        });

        for default in [false, true] {
            if rng.random_ratio(2, 3) {
                steps.push(Op::SetAcl { path: path.clone(), default, entries: acl(rng) });
            }
        }
    }
    steps
}

/// Something that exists in the reference.
struct Object {
    path: Path,
    is_directory: bool,
    uid: u32,
}

fn list(root: &std::path::Path, directory: &str, objects: &mut Vec<Object>) -> std::io::Result<()> {
    for entry in std::fs::read_dir(root.join(directory))? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        let path = format!("{directory}{}", entry.file_name().to_string_lossy());
        if metadata.is_dir() {
            list(root, &format!("{path}/"), objects)?;
        }
        objects.push(Object { path, is_directory: metadata.is_dir(), uid: metadata.uid() });
    }
    Ok(())
}

/// Draws one task of a user.
pub struct Draw<'a> {
    rng: &'a mut StdRng,
    user: &'a User,
    objects: Vec<Object>,
    steps: Vec<Op>,
}

impl<'a> Draw<'a> {
    pub fn new(rng: &'a mut StdRng, reference: &std::path::Path, user: &'a User) -> std::io::Result<Self> {
        let mut objects = Vec::new();
        list(reference, "", &mut objects)?;
        // The order of a listing differs from run to run.
        objects.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(Self { rng, user, objects, steps: Vec::new() })
    }

    pub fn task(mut self) -> Vec<Op> {
        match self.rng.random_range(0..20) {
            0..=6 => self.make_file(),
            7..=8 => self.make_directory(),
            9 => self.make_special(),
            10..=15 => {
                let path = self.existing(false);
                self.use_file(&path, 1);
            }
            16..=18 => {
                let path = self.existing(true);
                self.use_directory(&path);
            }
            _ => self.steps.push(Op::Umask { mask: one_of(self.rng, &[0, 0, 0o002, 0o022, 0o027, 0o077]) }),
        }
        self.steps
    }

    /// Half of the time one of the user's own. If there is none, a name that is probably free.
    fn existing(&mut self, is_directory: bool) -> Path {
        let all: Vec<&Object> =
            self.objects.iter().filter(|object| object.is_directory == is_directory).collect();
        let own: Vec<&Object> = all.iter().copied().filter(|object| object.uid == self.user.uid).collect();
        let choices = if own.is_empty() || self.rng.random() { all } else { own };
        choices.choose(self.rng).map_or("top0/missing", |object| &object.path).to_owned()
    }

    fn name(&mut self) -> Path {
        format!("n{}", self.rng.random_range(0..NAMES))
    }

    fn new_path(&mut self) -> Path {
        format!("{}/{}", self.existing(true), self.name())
    }

    /// Where a link or a rename of `path` leads.
    fn target(&mut self, path: &str) -> Path {
        match self.rng.random_range(0..4) {
            0 => self.existing(false),
            1 => self.new_path(),
            _ => format!("{}/{}", crate::op::parent(path), self.name()),
        }
    }

    fn inspect_sometimes(&mut self, path: &str) {
        if self.rng.random_ratio(1, 3) {
            self.steps.push(Op::Inspect { path: path.to_owned() });
        }
    }

    fn make_file(&mut self) {
        let path = self.new_path();
        self.open(&path, libc::O_RDWR | libc::O_CREAT | libc::O_EXCL);
        self.inspect_sometimes(&path);

        let uses = self.rng.random_range(0..4);
        self.use_file(&path, uses);
    }

    fn make_directory(&mut self) {
        let path = self.new_path();
        self.steps.push(Op::Mkdir { path: path.clone(), mode: one_of(self.rng, &DIRECTORY_MODES) });
        self.inspect_sometimes(&path);
        if self.rng.random() {
            self.use_directory(&path);
        }

        // It inherits from a directory that the leader may not know yet.
        let inner = format!("{path}/{}", self.name());
        self.open(&inner, libc::O_WRONLY | libc::O_CREAT | libc::O_EXCL);
        self.inspect_sometimes(&inner);
    }

    fn make_special(&mut self) {
        let path = self.new_path();
        let op = if self.rng.random() {
            Op::Symlink { target: self.name(), path: path.clone() }
        } else {
            Op::Mknod { path: path.clone(), mode: libc::S_IFSOCK | one_of(self.rng, &FILE_MODES) }
        };
        self.steps.push(op);
        self.inspect_sometimes(&path);
    }

    /// Opens a file, uses it, and mostly closes it. After a failed open, the calls go to the previous file.
    fn open(&mut self, path: &str, flags: i32) {
        let slot = self.rng.random_range(0..2);
        let mode = one_of(self.rng, &FILE_MODES);
        self.steps.push(Op::Open { slot, path: path.to_owned(), flags: flags | libc::O_NOFOLLOW, mode });

        if flags & libc::O_ACCMODE == libc::O_RDONLY {
            self.steps.push(Op::Pread { slot, offset: 0, length: 20_000 });
        } else if self.rng.random_ratio(4, 5) {
            self.steps.push(Op::Write {
                slot,
                length: self.rng.random_range(1..6000),
                seed: self.rng.random(),
            });
        }

        let (uid, gid) = self.owners();
        match self.rng.random_range(0..10) {
            0..=1 => self.steps.push(Op::Fchmod { slot, mode: one_of(self.rng, &FILE_MODES) }),
            2 => self.steps.push(Op::Fchown { slot, uid, gid }),
            3 => self.steps.push(Op::Futimens { slot, atime: time(self.rng), mtime: time(self.rng) }),
            _ => {}
        }

        if self.rng.random_ratio(9, 10) {
            self.steps.push(Op::Close { slot });
        }
    }

    /// The arguments of a chown, which the user may mostly make.
    fn owners(&mut self) -> (u32, u32) {
        let other = one_of(self.rng, &USERS);
        let uid = one_of(self.rng, &[UNCHANGED, UNCHANGED, self.user.uid, self.user.uid, other]);
        (uid, one_of(self.rng, &[self.user.gid, GROUPS[0], GROUPS[1], GROUPS[2]]))
    }

    fn use_file(&mut self, path: &str, times: u32) {
        let mut path = path.to_owned();
        for _ in 0..times {
            match self.rng.random_range(0..20) {
                0..=1 => self.open(&path, libc::O_RDONLY),
                2..=4 => {
                    let flags =
                        one_of(self.rng, &[0, libc::O_APPEND, libc::O_TRUNC, libc::O_TRUNC | libc::O_CREAT]);
                    self.open(&path, libc::O_WRONLY | flags);
                }
                5 => self
                    .steps
                    .push(Op::Truncate { path: path.clone(), size: one_of(self.rng, &[0, 100, 9000]) }),
                6..=7 => {
                    let to = self.target(&path);
                    self.steps.push(Op::Link { from: path.clone(), to, follow: false });
                }
                8..=9 => {
                    let to = self.target(&path);
                    self.steps.push(Op::Rename { from: path, to: to.clone(), flags: 0 });
                    path = to;
                }
                10..=12 => self.steps.push(Op::Unlink { path: path.clone() }),
                _ => self.use_attributes(&path, false),
            }
            self.inspect_sometimes(&path);
        }
    }

    fn use_directory(&mut self, path: &str) {
        // The top directories stay, so that there is always one to work in.
        let is_top = !path.contains('/');
        match self.rng.random_range(0..10) {
            0 if !is_top => self.steps.push(Op::Rmdir { path: path.to_owned() }),
            1 if !is_top => {
                let to = self.target(path);
                self.steps.push(Op::Rename { from: path.to_owned(), to, flags: 0 });
            }
            2 => self.steps.push(Op::Readdir { path: path.to_owned() }),
            _ => self.use_attributes(path, true),
        }
        self.inspect_sometimes(path);
    }

    fn use_attributes(&mut self, path: &str, is_directory: bool) {
        let path = path.to_owned();
        let default = is_directory && self.rng.random();
        let modes = if is_directory { &DIRECTORY_MODES } else { &FILE_MODES };
        let (uid, gid) = self.owners();
        let name = one_of(self.rng, &["user.a", "user.b"]).to_owned();

        let op = match self.rng.random_range(0..20) {
            0..=4 => Op::Chmod { path, mode: one_of(self.rng, modes) },
            5..=6 => Op::Chown { path, uid, gid, follow: false },
            7..=8 => Op::Utimens { path, atime: time(self.rng), mtime: time(self.rng), follow: false },
            9..=12 => Op::SetAcl { path, default, entries: acl(self.rng) },
            13 => Op::RemoveAcl { path, default },
            14 => {
                let name = if default { DEFAULT_ACL } else { ACCESS_ACL }.to_owned();
                Op::GetXattr { path, name, buffer_len: one_of(self.rng, &[0, 30, 400]) }
            }
            15 => Op::ListXattr { path },
            16..=17 => {
                Op::SetXattr { path, name, length: 20, seed: self.rng.random(), flags: 0, follow: false }
            }
            18 => Op::RemoveXattr { path, name },
            _ => Op::Access { path, mode: self.rng.random_range(1..8) },
        };
        self.steps.push(op);
    }
}
