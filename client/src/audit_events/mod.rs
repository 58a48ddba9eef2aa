//! Turns audit records into events for people: the steps of one upload become one event, and so do the request
//! and the outcome of an admin command. No I/O.
//!
//! A *draft* is an inode that was created without a name, or under a temporary one.
//!
//! ```text
//! create ──▶ draft ── gets a lasting name, or is copied into an upload ──▶ used ── no temporary name ──▶ folded
//!              └───── anybody else changes it, or it leaves the window ─────┴──▶ all its records stay
//! ```
//!
//! A name alone thus hides nothing. A record is folded only if the same actor has created its inode, and
//! nothing is left of that inode but the file that the event names.

mod names;
#[cfg(test)]
mod tests;
mod trail;

pub use trail::Trail;

use bytes::Bytes;
use dfs_proto::monitor::{ADMIN_OP, NAMED_DETAIL, REQUEST_OP};
use dfs_proto::v1::loss::Cause;
use dfs_proto::v1::{Actor, AuditRecord};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// Events are held back until those after them take this much memory.
const WINDOW_BYTES: usize = 16 << 20;
/// How long after an upload the change of its size or times still belongs to it.
const FINISH_MS: u64 = 2000;
/// How many events before the outcome of a command its request is looked for.
const REQUEST_DISTANCE: usize = 4096;
/// A step with a further distinct detail stays an event of its own.
const DETAILS_MAX: usize = 16;

/// A record, or an upload in the place of the record that published it.
#[derive(Debug)]
#[non_exhaustive]
pub struct Event {
    pub number: u64,
    pub time_ms: u64,
    pub record: AuditRecord,
    /// How many records it stands for.
    pub records: u64,
    /// Their operations. Empty: it is a plain record.
    pub folded_ops: BTreeSet<String>,
    details: Vec<String>,
    /// Its share of the window.
    bytes: usize,
}

impl Event {
    fn new(number: u64, time_ms: u64, record: AuditRecord) -> Self {
        let bytes = size_of::<Self>() + prost::Message::encoded_len(&record);
        Self { number, time_ms, record, records: 1, folded_ops: BTreeSet::new(), details: Vec::new(), bytes }
    }

    fn become_upload(&mut self, op: &str) {
        let record = &mut self.record;
        self.folded_ops.insert(std::mem::replace(&mut record.op, op.to_owned()));
        record.detail.clear();
        if !record.new_path.is_empty() {
            record.path = std::mem::take(&mut record.new_path);
        }
        if record.loss.is_some_and(|loss| loss.cause() != Cause::Renamed) {
            self.add_detail("replaced");
        }
    }

    /// False: there is no room for it.
    fn add_detail(&mut self, detail: &str) -> bool {
        if detail.is_empty() || self.details.iter().any(|known| known == detail) {
            return true;
        }
        if self.details.len() == DETAILS_MAX {
            return false;
        }

        self.details.push(detail.to_owned());
        self.record.detail = self.details.join(" ");
        true
    }
}

#[derive(Default)]
struct Draft {
    actor: Option<Actor>,
    is_dir: bool,
    /// The numbers of its records.
    steps: Vec<u64>,
    temporary_names: u32,
    /// The draft directory of its name.
    dir: Option<u64>,
    /// The drafts that were copied into it.
    sources: BTreeSet<u64>,
    is_written: bool,
    has_foreign_source: bool,
    /// The event that has used it.
    upload: Option<u64>,
    /// That event has published this draft itself.
    is_published: bool,
}

/// Takes records in their order, and returns events in the same order.
#[derive(Default)]
pub struct Events {
    /// 0: nothing is folded.
    window_bytes: usize,
    held: BTreeMap<u64, Event>,
    held_bytes: usize,
    /// By inode. All their steps are held.
    drafts: HashMap<u64, Draft>,
    /// The inodes of the draft directories whose first record is held.
    dirs: HashMap<Bytes, u64>,
    /// The held uploads, by their inode.
    uploads: HashMap<u64, u64>,
}

impl Events {
    /// Without `folds_uploads`, each record is an event, and none is held back.
    #[must_use]
    pub fn new(folds_uploads: bool) -> Self {
        Self { window_bytes: if folds_uploads { WINDOW_BYTES } else { 0 }, ..Self::default() }
    }

    pub fn push(&mut self, number: u64, time_ms: u64, record: AuditRecord) {
        let examined = (self.window_bytes > 0 && record.error.is_empty()).then(|| record.clone());
        let mut event = Event::new(number, time_ms, record);
        if self.window_bytes > 0 && event.record.op == ADMIN_OP {
            event.records += self.take_request(&event.record).map_or(0, |request| request.records);
        }
        self.held_bytes += event.bytes;
        self.held.insert(number, event);

        let Some(record) = examined else { return };
        let is_step = self.begin_draft(number, &record)
            || self.continue_draft(number, &record)
            || self.overwrite(number, &record)
            || self.finish_upload(number, time_ms, &record);
        if !is_step {
            self.abandon(&record);
        }
    }

    /// Releases all events, because no record follows.
    pub const fn end(&mut self) {
        self.window_bytes = 0;
    }

    /// The oldest event, once no later record can change it.
    pub fn pop(&mut self) -> Option<Event> {
        if self.held_bytes <= self.window_bytes {
            return None;
        }

        let (number, _) = self.held.first_key_value()?;
        let event = self.take(*number)?;
        self.drafts.remove(&event.record.ino);
        if self.uploads.get(&event.record.ino) == Some(&event.number) {
            self.uploads.remove(&event.record.ino);
        }
        Some(event)
    }

    fn take(&mut self, number: u64) -> Option<Event> {
        let event = self.held.remove(&number)?;
        self.held_bytes -= event.bytes;
        if self.dirs.get(&event.record.path) == Some(&event.record.ino) {
            self.dirs.remove(&event.record.path);
        }
        Some(event)
    }

    fn take_request(&mut self, outcome: &AuditRecord) -> Option<Event> {
        let request = self.held.values().rev().take(REQUEST_DISTANCE).find(|Event { record, .. }| {
            record.op == REQUEST_OP && record.actor == outcome.actor && record.detail == outcome.detail
        });
        self.take(request?.number)
    }

    fn dir_of(&self, path: &[u8]) -> Option<u64> {
        self.dirs.get(names::parent(path)).copied()
    }

    /// The unused draft of the same actor that a record copies from.
    fn source_of(&self, record: &AuditRecord) -> Option<u64> {
        let ino =
            record.detail.strip_prefix("from_ino=").filter(|_| record.op == "copy_range")?.parse().ok()?;
        let source = self.drafts.get(&ino)?;
        (source.actor == record.actor && source.upload.is_none()).then_some(ino)
    }

    fn begin_draft(&mut self, number: u64, record: &AuditRecord) -> bool {
        let path = &record.path;
        let temporary_names = match record.op.as_str() {
            "create" if names::is_unknown(path) && record.detail != NAMED_DETAIL => 0,
            "create" if names::is_temporary(path) => 1,
            "mkdir" if names::is_staged(path) => 1,
            _ => return false,
        };

        let draft = Draft {
            actor: record.actor.clone(),
            is_dir: record.op == "mkdir",
            steps: vec![number],
            temporary_names,
            dir: self.dir_of(path),
            ..Draft::default()
        };
        if draft.is_dir {
            self.dirs.insert(path.clone(), record.ino);
        }
        self.drafts.insert(record.ino, draft);
        true
    }

    fn continue_draft(&mut self, number: u64, record: &AuditRecord) -> bool {
        let source = self.source_of(record);
        let dir = self.dir_of(&record.path);
        let Some(draft) = self.drafts.get_mut(&record.ino).filter(|draft| draft.actor == record.actor) else {
            return false;
        };

        let is_temporary = names::is_temporary(&record.path);
        let has_that_name = is_temporary && draft.temporary_names > 0;
        let mut publishes = false;
        match record.op.as_str() {
            "unlink" | "rmdir" if has_that_name => draft.temporary_names -= 1,
            // It would change a file that others can see by now.
            _ if draft.upload.is_some() => return false,
            "link" if is_temporary => {
                draft.temporary_names += 1;
                draft.dir = dir;
            }
            "link" => publishes = true,
            "rename" if has_that_name && !draft.is_dir && record.detail.is_empty() => {
                draft.temporary_names -= 1;
                publishes = true;
            }
            "copy_range" => {
                draft.sources.extend(source);
                draft.has_foreign_source |= source.is_none();
            }
            "write" => draft.is_written = true,
            "open" | "reopen" | "truncate" | "fallocate" | "setattr" | "setxattr" | "removexattr"
            | "set_versions" | "set_trash" => {}
            _ => return false,
        }

        if publishes {
            draft.upload = Some(number);
            draft.is_published = true;
        } else {
            draft.steps.push(number);
        }
        self.settle(record.ino);
        true
    }

    /// A draft is copied over an existing file, as for a file that a WebDAV client has locked.
    fn overwrite(&mut self, number: u64, record: &AuditRecord) -> bool {
        let Some(ino) = self.source_of(record) else { return false };
        let Some(draft) = self.drafts.get_mut(&ino) else { return false };
        draft.upload = Some(number);
        draft.is_published = true;

        self.abandon(record);
        self.settle(ino);
        true
    }

    /// WebDAV sets the time after an upload, and the size after one in place.
    fn finish_upload(&mut self, number: u64, time_ms: u64, record: &AuditRecord) -> bool {
        let Some(upload) = self.uploads.get(&record.ino).and_then(|upload| self.held.get(upload)) else {
            return false;
        };

        let sets_times = record.op == "setattr" && record.detail == "times";
        let is_in_place = !["link", "rename"].into_iter().any(|op| upload.folded_ops.contains(op));
        let sets_size = record.op == "truncate" && is_in_place;
        let follows = upload.record.actor == record.actor && time_ms.abs_diff(upload.time_ms) <= FINISH_MS;
        let belongs_to_it = follows && (sets_times || sets_size);
        if belongs_to_it {
            self.fold(number, upload.number, &record.detail);
        }
        belongs_to_it
    }

    /// Keeps the records of whatever a foreign step has touched.
    fn abandon(&mut self, record: &AuditRecord) {
        self.drafts.remove(&record.ino);
        self.uploads.remove(&record.ino);
        for dir in [&record.path, &record.new_path].map(|path| self.dir_of(path)).into_iter().flatten() {
            self.drafts.remove(&dir);
        }
    }

    /// Folds a draft that is used and gone, and then those that it has used.
    fn settle(&mut self, ino: u64) {
        let mut candidates = vec![ino];
        while let Some(ino) = candidates.pop() {
            let gone = self.drafts.get(&ino).filter(|draft| draft.temporary_names == 0);
            let Some(upload) = gone.and_then(|draft| draft.upload) else { continue };
            let Some(draft) = self.drafts.remove(&ino) else { continue };
            if self.was_elsewhere(&draft, upload) {
                continue;
            }
            self.fold_draft(&draft, upload);

            for ino in draft.sources.iter().chain(&draft.dir) {
                if let Some(used) = self.drafts.get_mut(ino).filter(|used| used.actor == draft.actor) {
                    used.upload.get_or_insert(upload);
                    candidates.push(*ino);
                }
            }
        }
    }

    /// Whether the draft had a name in another directory than the upload. A search of that one must show it.
    fn was_elsewhere(&self, draft: &Draft, upload: u64) -> bool {
        let Some(Event { record, .. }) = self.held.get(&upload) else { return false };
        let dir = names::parent(if record.new_path.is_empty() { &record.path } else { &record.new_path });

        let mut paths =
            draft.steps.iter().filter_map(|step| self.held.get(step)).map(|step| &step.record.path);
        paths.any(|path| names::is_temporary(path) && !names::is_staged(path) && names::parent(path) != dir)
    }

    fn fold_draft(&mut self, draft: &Draft, upload: u64) {
        if let Some(event) = self.held.get_mut(&upload).filter(|_| draft.is_published) {
            let is_copy = draft.has_foreign_source && !draft.is_written;
            event.become_upload(if is_copy { "copy" } else { "upload" });
            self.uploads.insert(event.record.ino, upload);
        }

        for step in &draft.steps {
            let Some(Event { record, .. }) = self.held.get(step) else { continue };
            // What lasts: where the data came from, and the attributes of the published file.
            let is_lasting = match record.op.as_str() {
                "copy_range" => self.source_of(record).is_none(),
                "open" | "reopen" => false,
                _ => draft.is_published,
            };
            let detail = if is_lasting { record.detail.clone() } else { String::new() };
            self.fold(*step, upload, &detail);
        }
    }

    fn fold(&mut self, step: u64, upload: u64, detail: &str) {
        let has_room = self.held.get_mut(&upload).is_some_and(|upload| upload.add_detail(detail));
        if has_room
            && let Some(step) = self.take(step)
            && let Some(upload) = self.held.get_mut(&upload)
        {
            upload.records += 1;
            upload.folded_ops.insert(step.record.op);
        }
    }
}
