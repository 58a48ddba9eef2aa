//! The feed of `dfs watch`: turns audit records into the changes below one directory that a caller may see.
//!
//! A record gives at most one event, so a record's number is a position to resume from. The feed keeps no
//! other state, and any leader can continue it.

use super::paths::{Paths, names};
use super::read;
use super::viewer::{self, Viewer};
use crate::kv::Kv;
use crate::permissions::{EXEC, READ};
use bytes::Bytes;
use dfs_proto::monitor::{EXCHANGE_DETAIL, UNRECORDED_OP, chain};
use dfs_proto::v1::watch_event::Kind;
use dfs_proto::v1::{AuditBlock, AuditRecord, Place, WatchEvent, WatchPage, WatchPosition};
use dfs_proto::{FsResult, InodeNo};
use prost::Message;
use std::io;

/// A page ends with the block at which its events have this size, or at which so many names of hard links
/// were examined.
const PAGE_BYTES: usize = 64 << 10;
const PAGE_LINKS: usize = 4096;
/// How many names of a file are examined for one that the caller sees.
const LINKS_MAX: usize = 1024;

/// One watch of a directory.
pub struct Feed {
    dir: InodeNo,
    /// As the caller sees it.
    path: Bytes,
    position: WatchPosition,
    /// The first record that was written after it began.
    first_live: u64,
    /// The position is past the records from before this time.
    since_ms: u64,
}

/// A name that the caller sees.
struct Seen {
    /// Relative to the watched directory; empty for that one itself.
    path: Bytes,
    is_dir: bool,
}

/// What is counted while a page is filled.
#[derive(Default)]
struct Work {
    bytes: usize,
    links: usize,
}

impl Feed {
    /// Begins after `from`, or else at the end of the log. `path`: that of an earlier feed which this one
    /// continues, even if the directory has gone meanwhile. Also returns the first page.
    pub fn begin(
        kv: &dyn Kv,
        viewer: &mut Viewer<'_>,
        dir: InodeNo,
        path: Bytes,
        from: Option<WatchPosition>,
    ) -> io::Result<FsResult<(Self, WatchPage)>> {
        let found = if path.is_empty() { viewer.listable_path(dir)? } else { Ok(path) };
        let path = match found {
            Ok(path) => path,
            Err(refusal) => return Ok(Err(refusal)),
        };

        let end = position_at(kv, read::state(kv)?.next)?;
        let mut events = Vec::new();
        let position = match from {
            Some(from) if from.record <= end.record && is_of_this_log(kv, from)? => from,
            Some(_) => {
                events.push(missed(end));
                end
            }
            None => end,
        };

        let feed = Self { dir, path, position, first_live: end.record, since_ms: 0 };
        let page = feed.page(events);
        Ok(Ok((feed, page)))
    }

    /// The number of the next record to examine.
    #[must_use]
    pub const fn next_record(&self) -> u64 {
        self.position.record
    }

    /// Refuses to go on once the caller cannot list the directory under its path.
    pub fn check_access(&self, viewer: &mut Viewer<'_>) -> io::Result<FsResult<()>> {
        Ok(match viewer.listable_path(self.dir)? {
            Ok(path) if path == self.path => Ok(()),
            Ok(_) => Err(viewer::gone()),
            Err(refusal) => Err(refusal),
        })
    }

    /// Examines a bounded number of further records.
    pub fn advance(&mut self, kv: &dyn Kv, viewer: &mut Viewer<'_>) -> io::Result<WatchPage> {
        let mut events = Vec::new();
        if self.skip_before(kv, viewer.since_ms)? {
            events.push(missed(self.position));
        }

        let log = read::page(kv, read::block_of(kv, self.position.record)?)?;
        let mut work = Work::default();

        let first_kept = log.state.unwrap_or_default().first;
        if self.position.record < first_kept {
            self.position = WatchPosition { record: first_kept, check: None };
            events.push(missed(self.position));
        }

        for stored in &log.blocks {
            let block = chain::decode(stored).map_err(io::Error::other)?;
            for (number, record) in (block.first..).zip(&block.records) {
                if number < self.position.record {
                    continue;
                }

                self.position = WatchPosition { record: number + 1, check: Some(check_of(&block)) };
                viewer.is_replay = number < self.first_live;
                viewer.is_unsure = false;
                let event = match self.event_of(viewer, record, &mut work)? {
                    _ if viewer.is_unsure => missed(self.position),
                    Some(event) => event,
                    None => continue,
                };

                events.pop_if(|last| last.kind() == Kind::Missed && event.kind() == Kind::Missed);
                work.bytes += event.encoded_len();
                events.push(WatchEvent { position: Some(self.position), time_ms: block.time_ms, ..event });
            }

            if work.bytes >= PAGE_BYTES || work.links >= PAGE_LINKS {
                break;
            }
        }

        Ok(self.page(events))
    }

    /// Passes over the records from before a time, and returns whether there were any. The time changes
    /// during a watch if its identity gets another root.
    fn skip_before(&mut self, kv: &dyn Kv, since_ms: u64) -> io::Result<bool> {
        if since_ms == self.since_ms {
            return Ok(false);
        }

        let first = read::first_since(kv, since_ms)?;
        let is_behind = self.position.record < first;
        if is_behind {
            self.position = position_at(kv, first)?;
        }

        self.since_ms = since_ms;
        Ok(is_behind)
    }

    fn page(&self, events: Vec<WatchEvent>) -> WatchPage {
        WatchPage { events, position: Some(self.position), path: self.path.clone(), end: None }
    }

    fn event_of(
        &self,
        viewer: &mut Viewer<'_>,
        record: &AuditRecord,
        work: &mut Work,
    ) -> io::Result<Option<WatchEvent>> {
        let Some(kind) = kind_of(record) else { return Ok(None) };
        let seen = match &record.places[..] {
            // It stands for unrecorded changes, or is from below level 8.
            [] => return Ok(Some(missed(self.position))),
            [from, to] => return self.move_of(viewer, kind, record, from, to),
            _ if record.ino == viewer.root.get() && self.path == "/" => {
                Some(Seen { path: Bytes::new(), is_dir: true })
            }
            [place, ..] => match self.see(viewer, &record.path, place, false)? {
                None if place.has_other_names => self.see_any_name(viewer, InodeNo(record.ino), work)?,
                seen => seen,
            },
        };

        Ok(seen.map(|seen| event(kind, seen)))
    }

    /// A rename of which the caller sees only one side is a removal or a creation.
    fn move_of(
        &self,
        viewer: &mut Viewer<'_>,
        kind: Kind,
        record: &AuditRecord,
        from: &Place,
        to: &Place,
    ) -> io::Result<Option<WatchEvent>> {
        let from = self.see(viewer, &record.path, from, true)?;
        let to = self.see(viewer, &record.new_path, to, true)?;

        Ok(match (from, to) {
            (Some(from), Some(to)) => Some(WatchEvent { new_path: to.path, ..event(kind, from) }),
            (Some(from), None) if kind == Kind::Rename => Some(event(Kind::Remove, from)),
            (Some(only), None) | (None, Some(only)) => Some(event(Kind::Create, only)),
            (None, None) => None,
        })
    }

    /// A recorded name, if it is at or below the watched directory and `find` would show it to the caller.
    /// `is_moved`: a directory above the watched one counts as that one.
    fn see(
        &self,
        viewer: &mut Viewer<'_>,
        path: &[u8],
        place: &Place,
        is_moved: bool,
    ) -> io::Result<Option<Seen>> {
        let Some(root_depth) = viewer.root_depth(place) else { return Ok(None) };
        let mut rest = names(path).skip(root_depth);

        let mut watched_depth = root_depth;
        for watched in names(&self.path) {
            match rest.next() {
                Some(name) if name == watched => watched_depth += 1,
                None if is_moved && place.is_dir => break,
                _ => return Ok(None),
            }
        }

        for depth in root_depth..place.dirs.len() {
            let mask = if depth < watched_depth { EXEC } else { READ | EXEC };
            if !viewer.passes(place, depth, mask)? {
                return Ok(None);
            }
        }

        if !viewer.reached_root(place, root_depth)? {
            return Ok(None);
        }

        let path = rest.collect::<Vec<_>>().join(&b'/').into();
        Ok(Some(Seen { path, is_dir: place.is_dir }))
    }

    /// A record has only one of a file's names. This finds another among those that it has now.
    fn see_any_name(
        &self,
        viewer: &mut Viewer<'_>,
        ino: InodeNo,
        work: &mut Work,
    ) -> io::Result<Option<Seen>> {
        let entries =
            Paths { tx: &viewer.tx, directories: &mut viewer.directories }.entries(ino, LINKS_MAX)?;
        work.links += entries.len();

        for entry in entries.iter().filter(|entry| entry.is_known) {
            let mut paths = Paths { tx: &viewer.tx, directories: &mut viewer.directories };
            let dirs = paths.dirs_down_to(entry.dir)?;
            if !dirs.contains(&self.dir.get()) {
                continue;
            }

            let path = paths.of_name(entry.dir, &entry.name)?;
            let place = viewer.rights.place(&viewer.tx, dirs)?;
            if let Some(seen) = self.see(viewer, &path, &place, false)? {
                return Ok(Some(seen));
            }
        }
        Ok(None)
    }
}

/// None: the record changes no file.
fn kind_of(record: &AuditRecord) -> Option<Kind> {
    if !record.error.is_empty() {
        return None;
    }

    Some(match record.op.as_str() {
        "create" | "mkdir" | "symlink" | "link" => Kind::Create,
        "write" | "truncate" | "fallocate" | "copy_range" => Kind::Write,
        "setattr" | "setxattr" | "removexattr" => Kind::Attributes,
        "rename" if record.detail == EXCHANGE_DETAIL => Kind::Exchange,
        "rename" => Kind::Rename,
        "unlink" | "rmdir" => Kind::Remove,
        UNRECORDED_OP => Kind::Missed,
        _ => return None,
    })
}

fn event(kind: Kind, seen: Seen) -> WatchEvent {
    WatchEvent { kind: kind.into(), path: seen.path, is_dir: seen.is_dir, ..WatchEvent::default() }
}

fn missed(position: WatchPosition) -> WatchEvent {
    WatchEvent { kind: Kind::Missed.into(), position: Some(position), is_dir: true, ..WatchEvent::default() }
}

/// A restore from a backup uses record numbers again, but not at the same times.
#[expect(clippy::cast_possible_truncation, reason = "the low bits tell times apart")]
const fn check_of(block: &AuditBlock) -> u32 {
    block.time_ms as u32
}

/// The position before a record. It has no check if the record before it has expired.
fn position_at(kv: &dyn Kv, record: u64) -> io::Result<WatchPosition> {
    let before = match record.checked_sub(1) {
        Some(before) => read::block_with(kv, before)?,
        None => None,
    };
    Ok(WatchPosition { record, check: before.as_ref().map(check_of) })
}

fn is_of_this_log(kv: &dyn Kv, position: WatchPosition) -> io::Result<bool> {
    Ok(match (position.check, position_at(kv, position.record)?.check) {
        (Some(given), Some(actual)) => given == actual,
        _ => true,
    })
}
