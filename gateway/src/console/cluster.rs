//! The cluster's state, its activity and its audit log, for admins.

use super::{Call, Result, text};
use crate::files::is_within;
use dfs_client::v1::{self, Alert, MasterStatus, NodeStatus, SessionStatus};
use dfs_proto::monitor::health::{Health, problems};
use serde_json::{Value, json};
use std::collections::VecDeque;

const CLIENTS_SHOWN: usize = 200;
const RECORDS_SHOWN: usize = 200;

impl Call<'_> {
    pub async fn cluster(&self) -> Result {
        let status = self.admin()?.status().await?;
        let alerts = self.admin()?.alerts().await.unwrap_or_default();
        let (verdicts, problems): (Vec<_>, Vec<_>) = problems(&status).into_iter().unzip();
        let master = |master: &MasterStatus| json!({"id": master.id, "address": master.address, "leader": master.leader, "voter": master.voter, "silent": master.silent});
        let node = |node: &NodeStatus| {
            json!({"id": format!("{:016x}", node.node), "address": node.address, "host": node.host, "state": node.state, "draining": node.draining,
                "chunks": node.chunks, "used": node.used_bytes, "free": node.free_bytes})
        };
        let client = |client: &SessionStatus| json!({"name": client.client, "host": client.host, "identity": client.identity, "opens": client.opens, "requests": client.requests, "dormant": client.dormant});
        let alert = |alert: &Alert| {
            let actor = alert.actor.clone().unwrap_or_default();
            json!({"id": alert.id, "rule": alert.rule().name(), "identity": actor.identity, "address": actor.address, "time": alert.raised_ms, "path": text(&alert.path)})
        };

        let repair = status.repair.unwrap_or_default();
        let storage = status.storage.clone().unwrap_or_default();
        let form = |usage: &v1::FormUsage| json!({"name": usage.name(), "data": usage.logical_bytes, "local": usage.local_bytes, "tier": usage.tier_bytes});
        let job = |(name, job): (&str, Option<v1::ConversionStatus>)| {
            let job = job.unwrap_or_default();
            json!({"name": name, "waiting": job.waiting_bytes, "converted": job.converted_bytes, "error": job.error})
        };
        let jobs = [("Erasure coding", storage.coding), ("Tiering", storage.tiering)].map(job);

        Ok(json!({
            "health": format!("{:?}", verdicts.first().unwrap_or(&Health::Healthy)), "problems": problems, "warnings": status.warnings,
            "files": status.files, "chunks": status.chunks, "data": status.live_bytes, "total": status.total_bytes, "free": status.free_bytes,
            "replicas": status.replicas, "under_replicated": status.under_replicated, "copying": repair.copying, "repair_rate": repair.bytes_per_second,
            "masters": status.masters.iter().map(master).collect::<Value>(), "nodes": status.nodes.iter().map(node).collect::<Value>(),
            "forms": storage.forms.iter().map(form).collect::<Value>(), "conversions": jobs,
            "client_count": status.sessions.len(), "clients": status.sessions.iter().take(CLIENTS_SHOWN).map(client).collect::<Value>(),
            "alerts": alerts.iter().filter(|alert| alert.open).map(alert).collect::<Value>(),
        }))
    }

    pub async fn activity(&self) -> Result {
        let top = self.admin()?.activity().await?;
        let total = top.total.unwrap_or_default();
        let rate = |count: u64| count.saturating_mul(1000) / top.elapsed_ms.max(1);
        Ok(
            json!({"read": rate(total.read_bytes), "written": rate(total.written_bytes), "operations": rate(total.operations),
            "latency": total.micros.checked_div(total.operations).unwrap_or(0)}),
        )
    }

    /// The newest records that match.
    pub async fn audit(&self) -> Result {
        let seconds = self.parameters.parsed("since", dfs_env::settings::seconds)?.unwrap_or(u64::MAX);
        let [identity, op] = ["identity", "op"].map(|name| self.parameters.text(name));
        let top = self.parameters.bytes("below");
        let mut newest = VecDeque::new();
        let mut total = 0_u64;
        let since_ms = crate::now_ms().saturating_sub(seconds.saturating_mul(1000));
        let search = self.admin()?.read_audit(since_ms, |block| {
            for mut record in block.records {
                let actor = record.actor.take().unwrap_or_default();
                if (identity.is_empty() || identity == actor.identity)
                    && record.op.contains(op)
                    && (top.is_empty() || is_within(&record.path, top) || is_within(&record.new_path, top))
                {
                    newest.push_front((block.time_ms, actor, record));
                    newest.truncate(RECORDS_SHOWN);
                    total += 1;
                }
            }
        });
        search.await?;

        let records = newest.iter().map(|(time, actor, record)| {
            json!({"time": time, "identity": actor.identity, "uid": actor.uid, "op": record.op, "path": text(&record.path),
                "new_path": text(&record.new_path), "detail": record.detail, "error": record.error})
        });
        Ok(json!({"total": total, "records": records.collect::<Value>()}))
    }
}
