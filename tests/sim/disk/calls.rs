//! The calls of [`Disk`] and [`DiskFile`] on a simulated disk.

use super::content::{Change, SECTOR};
use super::names::Shared;
use super::trap::{Call, Effect};
use super::{CAPACITY, SimDisk};
use crate::chunks::chunk_of;
use dfs_env::disk::{Disk, DiskFile, OpenMode, Space};
use dfs_proto::ChunkId;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

fn failed_sync() -> io::Error {
    io::Error::other("the simulated disk does not sync")
}

impl SimDisk {
    /// Lets a trap count a call. Returns the effect on this call.
    fn reach(&self, path: &Path, call: Call) -> io::Result<Option<Effect>> {
        let mut medium = self.medium.lock();
        let effect = medium.trap.take_if(|trap| trap.strikes(path, call)).map(|trap| trap.effect);
        medium.is_halted |= effect == Some(Effect::Halt);
        if medium.is_halted {
            return Err(io::Error::other("the simulated machine has stopped"));
        }
        if call == Call::Sync && medium.fails_syncs {
            return Ok(Some(Effect::FailSync));
        }
        drop(medium);

        if effect == Some(Effect::Fill) {
            let occupied = self.used();
            self.medium.lock().capacity = Some(occupied);
        }
        Ok(effect)
    }

    /// The names and contents of a file, or of the files in a directory.
    fn find(&self, path: &Path) -> io::Result<Vec<(PathBuf, Shared)>> {
        self.reach(path, Call::Other)?;
        let names = self.names.lock();
        let found: Vec<_> = names.below(path).map(|(name, file)| (name.clone(), Arc::clone(file))).collect();
        if found.is_empty() { Err(io::ErrorKind::NotFound.into()) } else { Ok(found) }
    }

    fn forget_epoch(&self, path: &Path) {
        if let Some(chunk) = chunk_of(path) {
            self.medium.lock().epochs.remove(&chunk);
        }
    }
}

impl Disk for SimDisk {
    fn machine(&self) -> String {
        format!("{:p}-{}", Arc::as_ptr(&self.medium), self.medium.lock().boots)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        if mode == OpenMode::CreateNew {
            self.reach(path, Call::Other)?;
        }

        let mut names = self.names.lock();
        let content = match (names.live.get(path), mode) {
            (Some(_), OpenMode::CreateNew) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Some(content), _) => Arc::clone(content),
            (None, OpenMode::CreateNew) => {
                let content = Shared::default();
                names.change(path, vec![(path.to_owned(), Some(Arc::clone(&content)))]);
                content
            }
            (None, _) => return Err(io::ErrorKind::NotFound.into()),
        };
        Ok(Arc::new(SimFile { disk: self.clone(), path: path.to_owned(), content, chunk: chunk_of(path) }))
    }

    fn create_dir_all(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.reach(path, Call::Other)?;
        Ok(self.has(path))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let names = self.names.lock();
        let depth = path.components().count();
        let inside = names.below(path).filter(|(name, _)| name.components().count() > depth);

        let mut found: Vec<PathBuf> =
            inside.map(|(name, _)| name.components().take(depth + 1).collect()).collect();
        found.dedup();
        Ok(found)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut updates = Vec::new();
        for (name, content) in self.find(from)? {
            let new_name = to.components().chain(name.components().skip(from.components().count())).collect();
            updates.extend([(name, None), (new_name, Some(content))]);
        }

        self.names.lock().change(to, updates);
        self.forget_epoch(to);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.forget_epoch(path);
        self.remove_dir_all(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        let updates = self.find(path)?.into_iter().map(|(name, _)| (name, None)).collect();
        self.names.lock().change(path, updates);
        Ok(())
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        if self.reach(path, Call::Sync)? == Some(Effect::FailSync) {
            return Err(failed_sync());
        }
        self.names.lock().sync(path);
        Ok(())
    }

    fn space(&self, _path: &Path) -> io::Result<Space> {
        let used = self.used();
        let medium = self.medium.lock();
        let free = if medium.full { 0 } else { medium.capacity.unwrap_or(CAPACITY).saturating_sub(used) };
        Ok(Space { total_bytes: CAPACITY, free_bytes: free })
    }

    fn lag(&self) -> Duration {
        self.medium.lock().lag
    }
}

struct SimFile {
    disk: SimDisk,
    /// The name under which it was opened.
    path: PathBuf,
    content: Shared,
    chunk: Option<ChunkId>,
}

impl SimFile {
    /// Fails unless the file may occupy this many bytes.
    fn require_space(&self, end: usize) -> io::Result<()> {
        let growth = end.saturating_sub(self.content.lock().occupied()) as u64;
        let capacity = self.disk.medium.lock().capacity;
        let is_exceeded = capacity.is_some_and(|capacity| self.disk.used() + growth > capacity);

        let mut medium = self.disk.medium.lock();
        if growth > 0 && (medium.full || is_exceeded) {
            medium.refused += 1;
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn write(&self, mut bytes: Vec<u8>, offset: usize) -> io::Result<()> {
        let effect = self.disk.reach(&self.path, Call::Write)?;
        let end = offset + bytes.len();
        self.require_space(end)?;

        if let Some(chunk) = self.chunk {
            self.disk.medium.lock().on_chunk_write(chunk, &mut bytes, offset);
        }
        if let Some(Effect::MisplaceWrite(choice)) = effect {
            self.misplace(&bytes, offset, choice);
        }

        let mut content = self.content.lock();
        content.change(Change::Write { offset, bytes });
        if self.disk.is_of_master {
            content.writes.push(offset..end);
        }
        if matches!(effect, Some(Effect::LoseWrite | Effect::MisplaceWrite(_))) {
            content.lose_last_write();
        }
        Ok(())
    }

    fn misplace(&self, bytes: &[u8], offset: usize, choice: usize) {
        let names = self.disk.names.lock();
        let Some(target) = names.live.values().nth(choice % names.live.len().max(1)) else { return };

        let mut target = target.lock();
        let sector = choice / names.live.len() % target.live.len().div_ceil(SECTOR).max(1);
        target.overwrite_medium(bytes, sector * SECTOR + offset % SECTOR);
    }
}

fn position(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(io::Error::other)
}

impl DiskFile for SimFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        Ok(self.content.lock().live.read_at(buffer, position(offset)?))
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write(bytes.to_vec(), position(offset)?)
    }

    fn write_vectored_at(&self, parts: &[io::IoSlice<'_>], offset: u64) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(parts.iter().map(|part| part.len()).sum());
        parts.iter().for_each(|part| bytes.extend_from_slice(part));
        self.write(bytes, position(offset)?)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.content.lock().live.len() as u64)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.disk.reach(&self.path, Call::Other)?;
        self.require_space(position(length)?)?;
        self.content.lock().change(Change::SetLen(position(length)?));
        Ok(())
    }

    fn allocated(&self) -> io::Result<u64> {
        Ok(self.content.lock().occupied() as u64)
    }

    fn allocate(&self, range: Range<u64>) -> io::Result<()> {
        let end = position(range.end)?;
        self.disk.reach(&self.path, Call::Other)?;
        self.require_space(end)?;

        let mut content = self.content.lock();
        content.allocated = content.allocated.max(end);
        Ok(())
    }

    fn forget_cached(&self, _range: Range<u64>) -> io::Result<()> {
        self.content.lock().forget_cached();
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        if self.disk.reach(&self.path, Call::Sync)? == Some(Effect::FailSync) {
            self.content.lock().fail_sync();
            return Err(failed_sync());
        }
        self.content.lock().sync();
        Ok(())
    }
}
