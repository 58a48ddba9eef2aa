//! The job that deletes the oldest audit records, by age and by the size of the log.

use super::Monitor;
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress};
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
        let expired = read::seek(&*kv, monitor.now_ms().saturating_sub(settings.keep_s * 1000))?;
        let mean_bytes = (log.bytes / (log.next - log.first).max(1)).max(1);
        let surplus = log.bytes.saturating_sub(settings.max_size.get()).div_ceil(mean_bytes);
        let before = expired.max(log.first + surplus).min(log.next);
        while read::state(&*kv)?.first < before {
            monitor.step(audit_step::Op::Trim(before)).await?;
        }
        Ok(())
    }
}
