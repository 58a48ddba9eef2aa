//! The lease hint writer: the job that proposes the queued changes of lease hints.

use super::table::Kind;
use crate::leader::job::{BackgroundJob, Progress, Total, record_error};
use crate::leader::{LeaderError, store_failed};
use crate::namespace::state::Namespace;
use crate::state;
use crate::state::lease_hints::HintBuckets;
use dfs_proto::SessionId;
use dfs_proto::v1::{self, system};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The delay before a refused hint command is retried: full disks stay full for a while.
const HINT_RETRY: Duration = Duration::from_secs(1);
/// The scan for unused hints: the leases per batch, the pause between batches, and the pause after a full
/// scan.
const SCAN_LEASES: usize = 1024;
const SCAN_PAUSE: Duration = Duration::from_millis(50);
const SCAN_INTERVAL: Duration = Duration::from_secs(5);

const WRITTEN: Total = Total("written_batches");

/// The job that logs new lease hints in batches and removes unused ones. One command is in flight at a time,
/// so a hint that is needed again during its removal is logged after the removal.
pub struct HintWriter(pub Arc<Namespace>);

impl BackgroundJob for HintWriter {
    fn name(&self) -> &'static str {
        "lease-hints"
    }

    fn progress(&self) -> Progress {
        Progress::default().total(WRITTEN)
    }

    async fn run(self) {
        let Self(namespace) = self;
        let wanted = Arc::clone(&namespace.tables().hints.hints_wanted);
        let mut next_scan = Instant::now() + SCAN_INTERVAL;
        loop {
            tokio::select! {
                biased;
                () = wanted.notified() => {}
                () = tokio::time::sleep_until(next_scan) => {}
            }

            let mut unused = Vec::new();
            if Instant::now() >= next_scan {
                let found = namespace.tables().take_unused_hints(SCAN_LEASES);
                next_scan = Instant::now() + if found.is_some() { SCAN_PAUSE } else { SCAN_INTERVAL };
                unused = found.unwrap_or_default();

                if let Some((session, ..)) = unused.first().copied() {
                    let reserved =
                        state::reserved_buckets(&*namespace.kv(), session).unwrap_or_else(|error| {
                            store_failed("reading a session", &error);
                            HintBuckets::default()
                        });
                    let now = namespace.now();
                    unused = namespace.tables().keep_hints(&reserved, now);
                }
            }

            let mut notes: BTreeMap<SessionId, v1::LeaseNote> = BTreeMap::new();
            for (session, kind, bucket) in namespace.tables().hints.take_hint_updates() {
                let note = hint_of(&mut notes, session);
                match kind {
                    Kind::Read => note.read_buckets.push(bucket),
                    Kind::Write => note.write_buckets.push(bucket),
                }
            }

            for (session, kind, bucket) in unused {
                let note = hint_of(&mut notes, session);
                match kind {
                    Kind::Read => note.read_unused.push(bucket),
                    Kind::Write => note.write_unused.push(bucket),
                }
            }

            if notes.is_empty() {
                continue;
            }

            let note = v1::NoteLeases { notes: notes.into_values().collect() };
            let noted = namespace.leader.master.system(system::Op::NoteLeases(note)).await;
            if matches!(noted, Err(LeaderError::NotLeading(_))) {
                return;
            }

            if let Err(error) = &noted {
                tracing::error!(%error, "writing lease hints");
                record_error("writing lease hints", error);
                tokio::time::sleep(HINT_RETRY).await;
                next_scan = Instant::now() + SCAN_INTERVAL;
            } else {
                WRITTEN.add(1);
            }

            let now = namespace.now();
            namespace.tables().noted(noted.is_ok(), now);
        }
    }
}

fn hint_of(notes: &mut BTreeMap<SessionId, v1::LeaseNote>, session: SessionId) -> &mut v1::LeaseNote {
    notes.entry(session).or_insert_with(|| v1::LeaseNote { session: session.get(), ..Default::default() })
}
