//! An in-memory disk for tests. It counts syncs and fails on demand.
//!
//! A power cut loses unsynced data, each sector of each write independently, so writes may persist out of
//! order. After a failed sync it behaves like Linux: the dirty data counts as written, and reads return it
//! until it is evicted.

use dfs_env::disk::{Disk, DiskFile, OpenMode, Space};
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

const SECTOR: usize = 512;

#[derive(Default)]
struct Content {
    live: Vec<u8>,
    durable: Vec<u8>,
    /// What was read when a sync failed: sectors that are still the same are not written by the next one.
    given_up: Option<Vec<u8>>,
}

impl Content {
    fn sectors(&self) -> impl Iterator<Item = Range<usize>> + use<> {
        let length = self.live.len();
        (0..length).step_by(SECTOR).map(move |from| from..(from + SECTOR).min(length))
    }

    fn is_given_up(&self, sector: &Range<usize>) -> bool {
        self.given_up.as_ref().is_some_and(|then| then.get(sector.clone()) == self.live.get(sector.clone()))
    }

    fn sync(&mut self) {
        self.durable.resize(self.live.len(), 0);
        for sector in self.sectors().filter(|sector| !self.is_given_up(sector)).collect::<Vec<_>>() {
            self.durable[sector.clone()].copy_from_slice(&self.live[sector]);
        }
    }

    fn forget(&mut self, range: &Range<u64>) {
        let inside = |at: usize| range.contains(&(at as u64));
        for sector in self.sectors().filter(|sector| self.is_given_up(sector)).collect::<Vec<_>>() {
            if inside(sector.start) && inside(sector.end - 1) {
                let there = self.durable.get(sector.clone());
                let zeroes = vec![0; sector.len()];
                let there = there.unwrap_or(&zeroes).to_vec();
                self.live[sector].copy_from_slice(&there);
            }
        }
    }
}

type File = Arc<Mutex<Content>>;

#[derive(Default)]
struct Names {
    live: BTreeMap<PathBuf, File>,
    durable: BTreeMap<PathBuf, File>,
}

/// A point in a call of the disk at which a test interleaves another operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Point {
    BeforeOpen,
    AfterOpen,
    /// After a removal or a rename.
    AfterUnlink,
}

type Hook = (Point, Box<dyn FnOnce() + Send>);

#[derive(Default)]
pub struct Faults {
    hook: Mutex<Option<Hook>>,
    /// Writes to paths below this one fail.
    pub write_below: Mutex<Option<(PathBuf, io::ErrorKind)>>,
    /// The disk is full: no file gets longer than this.
    pub longest: Mutex<Option<usize>>,
    pub sync: AtomicBool,
    /// No file or directory can be opened, with this error number.
    pub shortage: Mutex<Option<i32>>,
    pub syncs: AtomicU64,
    /// The ranges evicted from the page cache, and whether they were durable at that time.
    pub forgotten: Mutex<Vec<(Range<u64>, bool)>>,
    /// How many more changes the machine lives to make.
    pub changes_left: Mutex<Option<u64>>,
    /// Syncs below this path hang while it is set, and so do writes as soon as one does: the file system's
    /// journal waits.
    pub hung: Mutex<Option<PathBuf>>,
    pub hanging: AtomicU64,
    resumed: Condvar,
}

impl Faults {
    /// Runs `action` once, when a call next reaches `point`.
    pub fn at(&self, point: Point, action: impl FnOnce() + Send + 'static) {
        *self.hook.lock() = Some((point, Box::new(action)));
    }

    fn reach(&self, point: Point) {
        let hook = self.hook.lock().take_if(|(at, _)| *at == point);
        if let Some((_, action)) = hook {
            action();
        }
    }

    fn may_hang(&self, path: &Path, is_sync: bool) {
        let mut hung = self.hung.lock();
        let hangs = hung.as_ref().is_some_and(|below| path.starts_with(below));
        if hangs && (is_sync || self.hanging.load(Ordering::Relaxed) > 0) {
            self.hanging.fetch_add(1, Ordering::Relaxed);
            while hung.is_some() {
                self.resumed.wait(&mut hung);
            }
            self.hanging.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Whatever hangs goes on.
    pub fn go_on(&self) {
        *self.hung.lock() = None;
        self.resumed.notify_all();
    }

    fn take_descriptor(&self) -> io::Result<()> {
        self.shortage.lock().map_or(Ok(()), |number| Err(io::Error::from_raw_os_error(number)))
    }

    fn change(&self) -> io::Result<()> {
        match &mut *self.changes_left.lock() {
            None => Ok(()),
            Some(0) => Err(io::Error::other("the machine is off")),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
        }
    }
}

#[derive(Clone, Default)]
pub struct TestDisk {
    names: Arc<Mutex<Names>>,
    pub faults: Arc<Faults>,
}

impl TestDisk {
    /// The power goes. `keep` decides of each unsynced sector, and of each unsynced file length, whether it
    /// stays.
    pub fn cut_power(&self, mut keep: impl FnMut() -> bool) {
        *self.faults.changes_left.lock() = None;
        let mut names = self.names.lock();
        names.live = names.durable.clone();

        for file in names.live.values() {
            let mut file = file.lock();
            file.given_up = None;
            let Content { live, durable, .. } = &mut *file;
            if live.len() != durable.len() && keep() {
                durable.resize(live.len(), 0);
            }
            for (live, durable) in live.chunks(SECTOR).zip(durable.chunks_mut(SECTOR)) {
                if keep() {
                    let length = live.len().min(durable.len());
                    durable[..length].copy_from_slice(&live[..length]);
                }
            }
            live.clone_from(durable);
        }
    }

    /// Changes a file without going through the store.
    pub fn tamper(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
        let file = Arc::clone(self.names.lock().live.get(path).expect("the file is there"));
        let mut file = file.lock();
        change(&mut file.live);
        file.durable = file.live.clone();
    }

    pub fn content(&self, path: &Path) -> Option<Vec<u8>> {
        self.names.lock().live.get(path).map(|file| file.lock().live.clone())
    }

    pub fn files(&self) -> Vec<PathBuf> {
        self.names.lock().live.keys().cloned().collect()
    }
}

impl Disk for TestDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        self.faults.reach(Point::BeforeOpen);
        self.faults.take_descriptor()?;
        let mut names = self.names.lock();
        let content = match (names.live.get(path), mode) {
            (Some(_), OpenMode::CreateNew) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Some(content), _) => Arc::clone(content),
            (None, OpenMode::CreateNew) => Arc::clone(names.live.entry(path.to_owned()).or_default()),
            (None, _) => return Err(io::ErrorKind::NotFound.into()),
        };
        drop(names);
        self.faults.reach(Point::AfterOpen);
        Ok(Arc::new(TestFile { content, path: path.to_owned(), faults: Arc::clone(&self.faults) }))
    }
    fn create_dir_all(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }
    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        Ok(self.names.lock().live.keys().filter(|name| name.parent() == Some(path)).cloned().collect())
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut names = self.names.lock();
        let content = names.live.remove(from).ok_or(io::ErrorKind::NotFound)?;
        names.live.insert(to.to_owned(), content);
        drop(names);
        self.faults.reach(Point::AfterUnlink);
        Ok(())
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.faults.change()?;
        self.names.lock().live.remove(path).ok_or(io::ErrorKind::NotFound)?;
        self.faults.reach(Point::AfterUnlink);
        Ok(())
    }
    fn remove_dir_all(&self, _path: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.faults.take_descriptor()?;
        self.faults.may_hang(path, true);
        self.faults.change()?;
        let mut names = self.names.lock();
        let Names { live, durable } = &mut *names;
        durable.retain(|name, _| name.parent() != Some(path));
        let here = live.iter().filter(|(name, _)| name.parent() == Some(path));
        durable.extend(here.map(|(name, content)| (name.clone(), Arc::clone(content))));
        Ok(())
    }
    fn space(&self, _path: &Path) -> io::Result<Space> {
        Ok(Space { total_bytes: 1 << 40, free_bytes: 1 << 40 })
    }
}

struct TestFile {
    content: File,
    path: PathBuf,
    faults: Arc<Faults>,
}

impl DiskFile for TestFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let content = self.content.lock();
        let start = usize::try_from(offset).map_err(io::Error::other)?.min(content.live.len());
        let length = buffer.len().min(content.live.len() - start);
        buffer[..length].copy_from_slice(&content.live[start..start + length]);
        Ok(length)
    }
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.faults.may_hang(&self.path, false);
        self.faults.change()?;
        let start = usize::try_from(offset).map_err(io::Error::other)?;
        let mut content = self.content.lock();
        let fault = self.faults.write_below.lock().clone().filter(|(below, _)| self.path.starts_with(below));
        // A write that fails may have written a part.
        let bytes = if fault.is_some() { &bytes[..bytes.len() / 2] } else { bytes };
        let end = start + bytes.len();
        if self.faults.longest.lock().is_some_and(|longest| end > longest) {
            return Err(io::ErrorKind::StorageFull.into());
        }

        if content.live.len() < end {
            content.live.resize(end, 0);
        }
        content.live[start..end].copy_from_slice(bytes);
        fault.map_or(Ok(()), |(_, kind)| Err(kind.into()))
    }
    fn write_vectored_at(&self, parts: &[io::IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.write_all_at(&parts.iter().flat_map(|part| part.to_vec()).collect::<Vec<u8>>(), offset)
    }
    fn len(&self) -> io::Result<u64> {
        Ok(self.content.lock().live.len() as u64)
    }
    fn set_len(&self, length: u64) -> io::Result<()> {
        self.faults.change()?;
        self.content.lock().live.resize(usize::try_from(length).map_err(io::Error::other)?, 0);
        Ok(())
    }
    fn forget_cached(&self, range: Range<u64>) -> io::Result<()> {
        let mut content = self.content.lock();
        let part = |bytes: &[u8]| {
            let at = |end: u64| usize::try_from(end).map_or(bytes.len(), |end| end.min(bytes.len()));
            bytes[at(range.start)..at(range.end)].to_vec()
        };
        let durable = part(&content.live) == part(&content.durable);
        content.forget(&range);
        self.faults.forgotten.lock().push((range, durable));
        Ok(())
    }
    fn sync_data(&self) -> io::Result<()> {
        self.faults.may_hang(&self.path, true);
        self.faults.change()?;
        self.faults.syncs.fetch_add(1, Ordering::Relaxed);
        let mut content = self.content.lock();
        if self.faults.sync.load(Ordering::Relaxed) {
            content.given_up = Some(content.live.clone());
            return Err(io::Error::other("the medium is worn out"));
        }
        content.sync();
        Ok(())
    }
}
