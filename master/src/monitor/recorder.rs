//! The job that appends the leader's own audit records: denials, opens, failed authentications and admin
//! commands.
//!
//! A request is answered only once its record is committed. A client resends an unanswered request after a
//! failover, so a new leader reads the request ids at the end of the log, and does not record them again.

use super::Monitor;
use crate::leader::job::{BackgroundJob, Progress, Total, record_error};
use crate::leader::{LeaderError, NotLeading, store_failed};
use crate::state::audit::read;
use dfs_env::LogRateLimit;
use dfs_proto::monitor::chain;
use dfs_proto::v1::{AuditRecord, AuditRecords, audit_step};
use dfs_telemetry::Counter;
use lru::LruCache;
use parking_lot::Mutex;
use std::io;
use std::num::NonZeroUsize;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

/// The records of one command. As many wait for the next, and further callers block.
pub const BATCH: usize = 256;
/// How many records back a resent request is recognised.
const REMEMBERED: NonZeroUsize = NonZeroUsize::new(16_384).expect("not zero");

const WRITTEN: Total = Total("written_records");

type Submission = (AuditRecord, oneshot::Sender<()>);

pub struct Queue {
    sender: mpsc::Sender<Submission>,
    /// The job takes it, so that the end of the term releases all callers.
    receiver: Mutex<Option<mpsc::Receiver<Submission>>>,
    dropped: Counter,
}

impl Queue {
    pub fn new() -> Self {
        let (sender, receiver) = mpsc::channel(BATCH);
        Self { sender, receiver: Mutex::new(Some(receiver)), dropped: Counter::new() }
    }
}

impl Monitor {
    /// Appends records and waits until they are committed. While the masters' disks are full they are only
    /// counted, so that reads and repairs go on.
    pub async fn record(&self, records: Vec<AuditRecord>) -> Result<(), NotLeading> {
        if records.is_empty() || !self.is_recording() {
            return Ok(());
        }

        // A stream is not polled while its client does not read. Waiting there would keep places of the queue
        // from all other callers.
        let mut task = JoinSet::new();
        let sender = self.queue.sender.clone();
        task.spawn(async move {
            let mut last = None;
            for record in records {
                let (done, committed) = oneshot::channel();
                sender.send((record, done)).await.ok()?;
                last = Some(committed);
            }
            last?.await.ok()
        });
        task.join_next().await.and_then(|ended| ended.ok()?).ok_or_else(|| self.master.leader())
    }

    /// The records that this leader could not store.
    pub fn dropped_records(&self) -> u64 {
        self.queue.dropped.get()
    }

    async fn load_requests(&self, recorded: &mut LruCache<u64, ()>) -> io::Result<()> {
        let kv = self.namespace.kv();
        let end = read::state(&*kv)?.next;
        let mut from = end.saturating_sub(REMEMBERED.get() as u64);
        while from < end {
            let page = read::page(&*kv, from)?;
            for record in
                page.blocks.iter().flat_map(|block| chain::decode(block)).flat_map(|block| block.records)
            {
                recorded.put(record.request, ());
            }
            from = page.next;
            tokio::task::yield_now().await;
        }

        Ok(())
    }
}

pub struct Recorder(pub Arc<Monitor>);

impl BackgroundJob for Recorder {
    fn name(&self) -> &'static str {
        "audit-recorder"
    }

    fn progress(&self) -> Progress {
        Progress::default().reading("dropped_records", &self.0, Monitor::dropped_records).total(WRITTEN)
    }

    async fn run(self) {
        static REFUSED: LogRateLimit = LogRateLimit::new();

        let Self(monitor) = self;
        let Some(mut queue) = monitor.queue.receiver.lock().take() else {
            return;
        };

        let mut recorded = LruCache::new(REMEMBERED);
        let mut batch = Vec::new();
        let mut unreported = 0_u64;
        if let Err(error) = monitor.load_requests(&mut recorded).await {
            store_failed("reading the audit log", &error);
        }
        while queue.recv_many(&mut batch, BATCH).await > 0 {
            let (mut records, callers): (Vec<_>, Vec<_>) = std::mem::take(&mut batch).into_iter().unzip();
            records.retain(|record| record.request == 0 || recorded.put(record.request, ()).is_none());
            let count = records.len() as u64;
            records.extend(unreported.checked_sub(1).map(|repeats| AuditRecord {
                op: "dropped".to_owned(),
                repeats,
                ..AuditRecord::default()
            }));

            match monitor.propose_step(audit_step::Op::Append(AuditRecords { records })).await {
                Ok(()) => {
                    unreported = 0;
                    WRITTEN.add(count as usize);
                }
                Err(LeaderError::Failed(error)) => {
                    unreported += count;
                    monitor.queue.dropped.add(count);
                    record_error("writing audit records", &error);
                    if let Some(suppressed) = REFUSED.now() {
                        tracing::warn!(%error, suppressed, "dropping audit records");
                    }
                }
                Err(_) => return,
            }

            for caller in callers {
                let _may_have_gone = caller.send(());
            }
        }
    }
}
