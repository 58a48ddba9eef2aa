//! The search of the audit log by path. It finds what was at or below the path, also under its earlier and
//! later names. No I/O.
//!
//! The log is read up to twice before the search itself:
//!
//! 1. Collect the moves of directories. They give the path's *aliases*: the other paths of the same place, each
//!    for a range of records.
//! 2. Collect the inodes that have a record below the path or an alias. Without aliases, the first pass has
//!    them already. An inode finds the renames of a file, its hard links and its share links.

use dfs_proto::monitor::{EXCHANGE_DETAIL, chain};
use dfs_proto::v1::{AuditPage, AuditRecord, ErrorCode};
use dfs_proto::{FsError, FsResult};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::ffi::OsStr;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The most recent moves of directories that are kept take this much memory.
const MOVES_BYTES_MAX: usize = 64 << 20;
/// The most aliases in each direction.
const ALIASES_MAX: usize = 1 << 17;

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

fn hash_of(path: &Path) -> u64 {
    let mut hasher = DefaultHasher::new();
    path.hash(&mut hasher);
    hasher.finish()
}

struct Move {
    number: u64,
    from: PathBuf,
    to: PathBuf,
    is_exchange: bool,
}

impl Move {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.from.as_os_str().len() + self.to.as_os_str().len()
    }

    /// What it carries from where to where, for a reader in this direction.
    fn legs(&self, direction: Direction) -> Vec<(&Path, &Path)> {
        let onward = (&*self.from, &*self.to);
        let back = (&*self.to, &*self.from);
        match direction {
            _ if self.is_exchange => vec![onward, back],
            Direction::Later => vec![onward],
            Direction::Earlier => vec![back],
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Later,
    Earlier,
}

/// What has happened to directories.
#[derive(Default)]
struct Directories {
    moves: VecDeque<Move>,
    moves_bytes: usize,
    /// The records that have made or removed one, by the hash of its path. Beyond them, that path is another
    /// directory's.
    ends: BTreeSet<(u64, u64)>,
}

impl Directories {
    fn add(&mut self, number: u64, record: &AuditRecord) {
        match record.op.as_str() {
            "mkdir" | "rmdir" => {
                self.ends.insert((hash_of(as_path(&record.path)), number));
            }
            "rename" if may_move_directory(record) => {
                let moved = Move {
                    number,
                    from: as_path(&record.path).into(),
                    to: as_path(&record.new_path).into(),
                    is_exchange: record.detail == EXCHANGE_DETAIL,
                };
                self.moves_bytes += moved.bytes();
                self.moves.push_back(moved);
            }
            _ => {}
        }

        while self.moves_bytes > MOVES_BYTES_MAX {
            self.moves_bytes -= self.moves.pop_front().map_or(0, |oldest| oldest.bytes());
        }
    }

    /// The records from a move on, until the directory that it has put at `dir` is removed or made.
    fn lifetime(&self, dir: &Path, moved: u64, direction: Direction) -> Range<u64> {
        let hash = hash_of(dir);
        match direction {
            Direction::Later => {
                moved
                    ..self
                        .ends
                        .range((hash, moved)..(hash, u64::MAX))
                        .next()
                        .map_or(u64::MAX, |end| end.1 + 1)
            }
            Direction::Earlier => {
                self.ends.range((hash, 0)..(hash, moved)).next_back().map_or(0, |end| end.1)..moved + 1
            }
        }
    }
}

/// Below feature level 8, a record tells only that a regular file was renamed.
fn may_move_directory(record: &AuditRecord) -> bool {
    if record.places.is_empty() {
        record.loss.is_none()
    } else {
        record.places.iter().any(|place| place.is_dir)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Moves,
    Inodes,
    Done,
}

/// Where the things at one path have been.
pub struct Trail {
    path: PathBuf,
    pass: Pass,
    directories: Directories,
    aliases: HashMap<PathBuf, Vec<Range<u64>>>,
    /// The renames that have moved the path or an alias, perhaps with a directory above it.
    moves: HashSet<u64>,
    inodes: HashSet<u64>,
}

impl Trail {
    /// The caller reads the log while [`Trail::needs_pass`]. Until then, it matches only the path itself.
    #[must_use]
    pub fn new(path: &[u8]) -> Self {
        let path = as_path(path).to_owned();
        let has_everything = path.parent().is_none();
        Self {
            path,
            pass: if has_everything { Pass::Done } else { Pass::Moves },
            directories: Directories::default(),
            aliases: HashMap::new(),
            moves: HashSet::new(),
            inodes: HashSet::new(),
        }
    }

    #[must_use]
    pub fn needs_pass(&self) -> bool {
        self.pass != Pass::Done
    }

    /// Takes the next page of a pass, whose request has named the path.
    pub fn learn(&mut self, page: &AuditPage) -> FsResult<()> {
        self.inodes.insert(page.ino_of_path);
        for stored in &page.blocks {
            let block =
                chain::decode(stored).map_err(|cause| FsError::new(ErrorCode::ErrorCorrupt, cause))?;
            for (number, record) in (block.first..).zip(&block.records) {
                self.add(number, record);
            }
        }
        Ok(())
    }

    fn add(&mut self, number: u64, record: &AuditRecord) {
        if self.is_named(number, record) {
            self.inodes.extend(inodes_of(record));
        }
        if self.pass == Pass::Moves && record.error.is_empty() {
            self.directories.add(number, record);
        }
    }

    pub fn end_pass(&mut self) {
        let directories = std::mem::take(&mut self.directories);
        self.follow(&directories, directories.moves.iter(), Direction::Later);
        self.follow(&directories, directories.moves.iter().rev(), Direction::Earlier);

        let has_new_aliases = self.pass == Pass::Moves && !self.aliases.is_empty();
        self.pass = if has_new_aliases { Pass::Inodes } else { Pass::Done };
    }

    /// Finds the aliases in one direction.
    fn follow<'m>(
        &mut self,
        directories: &Directories,
        moves: impl Iterator<Item = &'m Move>,
        direction: Direction,
    ) {
        let mut current: BTreeMap<PathBuf, Range<u64>> = BTreeMap::new();
        let mut count = 0;

        for moved in moves {
            let mut arrived = Vec::new();
            for (from, to) in moved.legs(direction) {
                let lifetime = directories.lifetime(to, moved.number, direction);
                let rests = self.carry(&mut current, from, moved.number, direction);
                arrived.extend(rests.into_iter().map(|rest| (to.join(rest), lifetime.clone())));
            }

            if !arrived.is_empty() {
                self.moves.insert(moved.number);
            }
            for (alias, records) in arrived {
                if alias.starts_with(&self.path) || count == ALIASES_MAX {
                    continue;
                }
                count += 1;
                if let Some(earlier) = current.insert(alias.clone(), records) {
                    self.aliases.entry(alias).or_default().push(earlier);
                }
            }
        }

        for (alias, records) in current {
            self.aliases.entry(alias).or_default().push(records);
        }
    }

    /// Ends the aliases that a move takes from `dir`. Returns what it takes, relative to `dir`.
    fn carry(
        &mut self,
        current: &mut BTreeMap<PathBuf, Range<u64>>,
        dir: &Path,
        number: u64,
        direction: Direction,
    ) -> Vec<PathBuf> {
        let is_alias = |path: &Path| current.get(path).is_some_and(|records| records.contains(&number));
        let mut rests = Vec::new();
        if dir.starts_with(&self.path) || dir.ancestors().any(is_alias) {
            rests.push(PathBuf::new());
        } else if let Ok(rest) = self.path.strip_prefix(dir) {
            rests.push(rest.to_owned());
        }

        let below = current.range(dir.to_owned()..).take_while(|(alias, _)| alias.starts_with(dir));
        let below: Vec<PathBuf> = below.map(|(alias, _)| alias.clone()).collect();
        for alias in below {
            let Some(mut records) = current.remove(&alias) else { continue };
            if records.contains(&number) {
                match direction {
                    Direction::Later => records.end = number + 1,
                    Direction::Earlier => records.start = number,
                }
                rests.extend(alias.strip_prefix(dir).ok().map(Path::to_owned));
            }
            self.aliases.entry(alias).or_default().push(records);
        }

        rests.sort();
        rests.dedup();
        rests
    }

    /// Whether a record names something at or below the path, or an alias of its time.
    fn is_named(&self, number: u64, record: &AuditRecord) -> bool {
        let is_alias = |path: &Path| {
            self.aliases.get(path).is_some_and(|all| all.iter().any(|records| records.contains(&number)))
        };
        let is_on_trail = |path: &Path| {
            path.starts_with(&self.path) || (!self.aliases.is_empty() && path.ancestors().any(is_alias))
        };
        is_on_trail(as_path(&record.path)) || is_on_trail(as_path(&record.new_path))
    }

    #[must_use]
    pub fn matches(&self, number: u64, record: &AuditRecord) -> bool {
        self.is_named(number, record)
            || self.moves.contains(&number)
            || inodes_of(record).any(|ino| self.inodes.contains(&ino))
    }
}

/// The inode that a record is about, and one that it has replaced.
fn inodes_of(record: &AuditRecord) -> impl Iterator<Item = u64> {
    [record.ino, record.loss.map_or(0, |loss| loss.ino)].into_iter().filter(|ino| *ino != 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::Place;

    /// Each line has an operation, an inode and its paths. Inodes from 100 are directories.
    fn found(log: &[&str], path: &str) -> Vec<u64> {
        let record = |line: &&str| {
            let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
            let ino = words[1].parse().unwrap();
            AuditRecord {
                op: words[0].clone(),
                ino,
                path: words[2].clone().into(),
                new_path: words.get(3).cloned().unwrap_or_default().into(),
                places: vec![Place { is_dir: ino >= 100, ..Place::default() }],
                ..AuditRecord::default()
            }
        };
        let records: Vec<_> = (0..).zip(log.iter().map(record)).collect();

        let mut trail = Trail::new(path.as_bytes());
        while trail.needs_pass() {
            for (number, record) in &records {
                trail.add(*number, record);
            }
            trail.end_pass();
        }
        records
            .iter()
            .filter(|(number, record)| trail.matches(*number, record))
            .map(|found| found.0)
            .collect()
    }

    #[test]
    fn a_file_is_found_under_each_of_its_names() {
        let log = ["create 2 /a", "create 3 /x", "rename 2 /a /b", "link 2 /c", "write 2 /b", "unlink 2 /c"];
        for path in ["/a", "/b", "/c"] {
            assert_eq!(found(&log, path), [0, 2, 3, 4, 5], "{path}");
        }
    }

    #[test]
    fn a_file_is_followed_through_the_moves_of_its_directories() {
        let log = [
            "create 2 /in/f",
            "rename 2 /in/f /a/d/f",
            "write 3 /a/d/other",
            "rename 101 /a/d /a/e",
            "rename 100 /a /b",
            "write 2 /b/e/f",
        ];
        for path in ["/a/d/f", "/a/e/f", "/b/e/f"] {
            assert_eq!(found(&log, path), [0, 1, 3, 4, 5], "{path}");
        }
        assert_eq!(found(&log, "/b"), [0, 1, 2, 3, 4, 5]);
    }

    #[test]
    fn another_directory_under_an_alias_is_not_found() {
        let log = [
            "create 2 /tmp/old",
            "rmdir 100 /tmp",
            "mkdir 101 /tmp",
            "create 3 /tmp/f",
            "rename 101 /tmp /out",
            "mkdir 102 /tmp",
            "create 4 /tmp/f",
            "rename 101 /out /done",
            "rename 101 /done /archive",
            "create 5 /done/f",
            "unlink 3 /archive/f",
            "rmdir 101 /archive",
            "create 6 /archive/f",
        ];
        assert_eq!(found(&log, "/out"), [2, 3, 4, 7, 8, 10, 11]);
    }
}
