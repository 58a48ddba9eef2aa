//! The job that deletes the oldest audit records, by age and by the size of the log.

use super::plan;
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress};
use crate::monitor::Monitor;
use crate::state::audit::read;
use dfs_proto::v1::audit_step;
use std::sync::Arc;
use std::time::Duration;

pub struct Retention(pub Arc<Monitor>);

impl PeriodicJob for Retention {
    const NAME: &'static str = "audit-retention";
    const ACTIVITY: &'static str = "trimming the audit log";
    const TICK: Duration = Duration::from_secs(2);

    fn progress(&self) -> Progress {
        Progress::default()
            .reading("kept_records", &self.0, |monitor| {
                read::state(&*monitor.namespace.kv()).ok().map(|log| log.next - log.first)
            })
            .reading("kept_bytes", &self.0, |monitor| {
                read::state(&*monitor.namespace.kv()).ok().map(|log| log.bytes)
            })
    }

    async fn pass(&mut self) -> LeaderResult {
        let monitor = &*self.0;
        let kv = monitor.namespace.kv();
        let settings = monitor.master.settings.audit;

        let log = read::state(&*kv)?;
        let first_unexpired =
            read::seek(&*kv, monitor.master.clock.reading().before(settings.keep_s * 1000))?;
        let first_kept = plan::first_kept(&log, first_unexpired, settings.max_size.get());

        while read::state(&*kv)?.first < first_kept {
            monitor.propose_step(audit_step::Op::Trim(first_kept)).await?;
        }
        Ok(())
    }
}
