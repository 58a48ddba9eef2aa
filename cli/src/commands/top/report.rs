//! One measurement as tables and as JSON.

use crate::format;
use crate::output::table;
use dfs_client::v1::{Activity, DaemonLoad, TopReply, TopRow};
use serde_json::{Value, json};
use std::time::Duration;

struct Rates {
    operations: f64,
    read_bytes: u64,
    written_bytes: u64,
    mean_micros: Option<u64>,
}

fn latency(micros: Option<u64>) -> String {
    micros.map_or("-".to_owned(), |micros| {
        format!("{:.2}ms", Duration::from_micros(micros).as_secs_f64() * 1000.0)
    })
}

impl Rates {
    fn of(reply: &TopReply, activity: Option<Activity>) -> Self {
        let sum = activity.unwrap_or_default();
        let ms = reply.elapsed_ms.max(1);
        Self {
            operations: (sum.operations.saturating_mul(10_000) / ms) as f64 / 10.0,
            read_bytes: sum.read_bytes.saturating_mul(1000) / ms,
            written_bytes: sum.written_bytes.saturating_mul(1000) / ms,
            mean_micros: sum.micros.checked_div(sum.operations),
        }
    }

    fn cells(&self) -> [String; 4] {
        [
            format!("{:.1}", self.operations),
            format::size(self.read_bytes),
            format::size(self.written_bytes),
            latency(self.mean_micros),
        ]
    }

    fn add_to(&self, mut value: Value) -> Value {
        value["operations_per_second"] = json!(self.operations);
        value["read_bytes_per_second"] = json!(self.read_bytes);
        value["written_bytes_per_second"] = json!(self.written_bytes);
        value["latency_micros"] = json!(self.mean_micros);
        value
    }
}

pub fn total(reply: &TopReply) -> String {
    let [operations, read, written, latency] = Rates::of(reply, reply.total).cells();
    format!("{operations} ops/s, read {read}/s, write {written}/s, latency {latency}")
}

/// Clients, users, directories and chunk daemons.
pub fn tables(reply: &TopReply) -> [String; 4] {
    let of = |rows: &[TopRow], heading: &str, name: fn(&TopRow) -> String| {
        let row = |row: &TopRow| {
            Rates::of(reply, row.activity)
                .cells()
                .into_iter()
                .chain([format::name(name(row).as_bytes())])
                .collect()
        };

        table(
            &[">    OPS/S", ">READ/S", ">WRITE/S", ">  LATENCY", heading],
            &rows.iter().map(row).collect::<Vec<_>>(),
        )
    };

    let client = |row: &TopRow| {
        let identity = if row.identity.is_empty() { String::new() } else { format!("{}@", row.identity) };
        format!("{} ({identity}{}, session {})", format::name(&row.name), row.host, row.id)
    };
    let daemon = |daemon: &DaemonLoad| {
        let load = daemon.load.unwrap_or_default();
        vec![
            format!("{:.2}", load.queue_thousandths as f64 / 1000.0),
            format::size(load.read_bytes_per_second),
            format::size(load.written_bytes_per_second),
            latency(load.read_micros),
            latency(load.write_micros),
            if daemon.slow { "slow".to_owned() } else { daemon.state.clone() },
            format::name(daemon.address.as_bytes()),
        ]
    };

    [
        of(&reply.clients, "CLIENT", client),
        of(&reply.users, "UID", |row| row.id.to_string()),
        of(&reply.directories, "DIRECTORY", |row| format::name(&row.name)),
        table(
            &[">    QUEUE", ">READ/S", ">WRITE/S", ">DISK READ", ">DISK WRITE", "STATE", "CHUNK DAEMON"],
            &reply.daemons.iter().map(daemon).collect::<Vec<_>>(),
        ),
    ]
}

pub fn to_json(reply: &TopReply) -> Value {
    let of = |rows: &[TopRow], names: fn(&TopRow) -> Value| -> Value {
        rows.iter().map(|row| Rates::of(reply, row.activity).add_to(names(row))).collect()
    };
    let client = |row: &TopRow| {
        let identity = Some(&row.identity).filter(|name| !name.is_empty());
        json!({"session": row.id, "client": format::name_json(&row.name), "host": row.host, "identity": identity})
    };

    let daemon = |daemon: &DaemonLoad| {
        let load = daemon.load.unwrap_or_default();
        json!({
            "node": format::node_id(daemon.node), "address": daemon.address, "state": daemon.state, "slow": daemon.slow,
            "queue": load.queue_thousandths as f64 / 1000.0, "read_micros": load.read_micros, "write_micros": load.write_micros,
            "read_bytes_per_second": load.read_bytes_per_second, "written_bytes_per_second": load.written_bytes_per_second,
        })
    };

    json!({
        "interval_ms": reply.elapsed_ms,
        "total": Rates::of(reply, reply.total).add_to(json!({})),
        "clients": of(&reply.clients, client),
        "users": of(&reply.users, |row| json!({"uid": row.id})),
        "directories": of(&reply.directories, |row| json!({"path": format::name_json(&row.name)})),
        "nodes": reply.daemons.iter().map(daemon).collect::<Value>(),
    })
}
