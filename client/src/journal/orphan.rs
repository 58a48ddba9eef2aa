//! Reads a journal whose mount has ended. All calls block.

use super::backlog::Backlog;
use super::directory::JournalDir;
use super::error::JournalError;
use super::log::Log;
use super::segment::{self, End};
use super::{Journal, Settings};
use dfs_proto::InodeNo;
use std::collections::BTreeMap;

pub(crate) struct Orphan {
    /// It records the progress of the replay.
    pub journal: Journal,
    pub backlog: Backlog,
    pub root: InodeNo,
    /// The backlog ends before a damaged record.
    pub is_damaged: bool,
    /// A segment ends within a record.
    pub is_torn: bool,
}

impl Orphan {
    pub fn read(dir: JournalDir, mut settings: Settings) -> Result<Self, JournalError> {
        let mut backlog = Backlog::default();
        let mut lengths = BTreeMap::new();
        let mut is_damaged = false;
        let mut is_torn = false;
        let mut is_cut_short = false;
        for number in dir.segments()? {
            let bytes = dir.read_segment(number)?;
            let parsed = segment::parse(&bytes, &settings.owner, &settings.secrets)?;
            lengths.insert(number, bytes.len() as u64);
            if let Some(header) = &parsed.header {
                settings.root = InodeNo(header.root);
            }

            for record in parsed.records {
                // A kill cuts only the mount's last record short.
                is_damaged |= is_cut_short && record.is_from_program();

                // Later changes may rely on a lost one. But what became of the earlier ones still counts.
                if !is_damaged || !record.is_from_program() {
                    backlog.add(record);
                }
            }
            is_damaged |= parsed.end == End::Damaged;
            is_torn |= parsed.end == End::Torn;
            // A full disk leaves segments without a header, and no call has relied on those.
            is_cut_short |= parsed.end == End::Torn && parsed.header.is_some();
        }

        let root = settings.root;
        let journal = Journal::with_log(Log::continuing(settings, Some(dir), lengths));
        // Every segment stays until the last entry is done.
        journal.state.lock().entries = backlog.entries.keys().map(|entry| (*entry, 0)).collect();
        Ok(Self { journal, backlog, root, is_damaged, is_torn })
    }
}
