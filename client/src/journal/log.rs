//! Appends frames to a journal's segments, and removes those that are no longer needed. All calls block.

use super::Settings;
use super::directory::{JournalDir, JournalId, Store};
use super::error::JournalError;
use super::record::{Batch, Header, KeySource};
use super::segment::{self, Codec};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

/// Small enough that a busy mount removes a segment before the kernel writes it to the disk.
const SEGMENT_BYTES: u64 = 8 << 20;

/// The segment that takes the next frame.
struct Tail {
    number: u64,
    file: File,
    codec: Codec,
    length: u64,
}

impl Tail {
    /// Fails unless the bytes are where a replay will find them.
    fn append(&mut self, bytes: &[u8]) -> Result<(), JournalError> {
        if let Err(error) = self.file.write_all_at(bytes, self.length) {
            let _reads_as_torn = self.file.set_len(self.length);
            return Err(error.into());
        }

        self.length += bytes.len() as u64;
        Ok(())
    }

    /// A write would succeed although no replay could read it.
    fn is_disturbed(&self) -> bool {
        !self.file.metadata().is_ok_and(|metadata| metadata.nlink() > 0 && metadata.len() == self.length)
    }
}

pub(super) struct Log {
    settings: Settings,
    pub dir: Option<JournalDir>,
    /// The length of each segment, by its number.
    segments: BTreeMap<u64, u64>,
    tail: Option<Tail>,
    last_number: u64,
    pub encrypts: bool,
}

impl Log {
    pub fn new(settings: Settings) -> Self {
        Self::continuing(settings, None, BTreeMap::new())
    }

    pub fn continuing(settings: Settings, dir: Option<JournalDir>, segments: BTreeMap<u64, u64>) -> Self {
        let last_number = segments.keys().last().copied().unwrap_or(0);
        Self { settings, dir, segments, tail: None, last_number, encrypts: false }
    }

    pub fn is_full(&self) -> bool {
        self.segments.values().sum::<u64>() >= self.settings.size_limit
    }

    /// Creates the journal's directory below the first parent that allows it, unless it exists.
    pub fn ensure_dir(&mut self) -> Result<&JournalDir, JournalError> {
        let existing = self.dir.take().filter(|dir| !dir.is_removed());
        let dir = match existing {
            Some(dir) => dir,
            None => self.create_dir()?,
        };
        Ok(self.dir.insert(dir))
    }

    fn create_dir(&self) -> Result<JournalDir, JournalError> {
        let Settings { config, owner, env, .. } = &self.settings;
        let mut first_error = None;
        for parent in &config.parents {
            let store = Store::create(parent, config.mount_point.as_deref());
            let id = JournalId::new(config.mount_point.as_deref(), env.random());
            match store.and_then(|store| JournalDir::create(&store, owner, id)) {
                Ok(dir) => return Ok(dir),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }

        Err(first_error.unwrap_or(JournalError::NoDirectory))
    }

    fn begin_segment(&mut self) -> Result<Tail, JournalError> {
        let Settings { owner, root, secrets, env, .. } = &self.settings;
        let source = if self.encrypts { secrets.preferred()? } else { KeySource::Plaintext };
        let salt = [env.random(), env.random()].map(u64::to_le_bytes).concat();
        let header = Header { owner: owner.clone(), root: root.get(), key_source: source.into(), salt };
        let codec = Codec::new(&header, secrets)?;

        self.last_number += 1;
        let number = self.last_number;
        let file = self.ensure_dir()?.create_segment(number)?;
        self.segments.insert(number, 0);

        let mut tail = Tail { number, file, codec, length: 0 };
        tail.append(&segment::beginning(&header))?;
        Ok(tail)
    }

    /// Whether the next frame begins a segment.
    pub fn is_between_segments(&self) -> bool {
        let takes_more = |tail: &Tail| tail.length < SEGMENT_BYTES && tail.codec.encrypts() == self.encrypts;
        !self.tail.as_ref().is_some_and(takes_more)
    }

    /// Returns the segment that has the batch. A segment takes no further frame after an error.
    pub fn append(&mut self, batch: &Batch) -> Result<u64, JournalError> {
        if self.is_between_segments() {
            self.tail = None;
        }

        let mut tail = match self.tail.take() {
            Some(tail) if tail.is_disturbed() => return Err(JournalError::Disturbed),
            Some(tail) => tail,
            None => self.begin_segment()?,
        };
        tail.append(&tail.codec.encode(batch, tail.length))?;

        self.segments.insert(tail.number, tail.length);
        Ok(self.tail.insert(tail).number)
    }

    /// Removes the segments before this one. The oldest goes first, because later ones say which of its
    /// entries are done.
    pub fn remove_before(&mut self, needed: u64) -> io::Result<()> {
        self.tail.take_if(|tail| tail.number < needed);
        while let Some(oldest) = self.segments.first_entry().filter(|oldest| *oldest.key() < needed) {
            if let Some(dir) = &self.dir {
                dir.remove_segment(*oldest.key())?;
            }
            oldest.remove();
        }

        Ok(())
    }
}
