//! One measurement as tables.

use crate::output::table;
use crate::{format, json};
use dfs_client::v1::{Activity, DaemonLoad, TopReply, TopRow, WaitRow};

fn rate_cells(reply: &TopReply, activity: Option<Activity>) -> [String; 4] {
    let rates = json::Rates::new(reply, activity);
    [
        format!("{:.1}", rates.operations_per_second),
        format::size(rates.read_bytes_per_second),
        format::size(rates.written_bytes_per_second),
        format::latency(rates.latency_micros),
    ]
}

pub fn total(reply: &TopReply) -> String {
    let [operations, read, written, latency] = rate_cells(reply, reply.total);
    format!("{operations} ops/s, read {read}/s, write {written}/s, latency {latency}")
}

/// Clients, users, directories, chunk daemons and waits for the leader.
pub fn tables(reply: &TopReply) -> [String; 5] {
    let rate_table = |rows: &[TopRow], heading: &str, name: fn(&TopRow) -> String| {
        let row = |row: &TopRow| {
            rate_cells(reply, row.activity).into_iter().chain([format::name(name(row).as_bytes())]).collect()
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
            format::latency(load.read_micros),
            format::latency(load.write_micros),
            if daemon.slow { "slow".to_owned() } else { daemon.state.clone() },
            format::name(daemon.address.as_bytes()),
        ]
    };
    let wait = |wait: &WaitRow| {
        let row = wait.client.clone().unwrap_or_default();
        let [operations, _, _, latency] = rate_cells(reply, row.activity);
        let cause = format!("{}: {}", wait.cause().name(), wait.cause().meaning());
        vec![operations, latency, cause, format::name(client(&row).as_bytes())]
    };

    [
        rate_table(&reply.clients, "CLIENT", client),
        rate_table(&reply.users, "USER", json::user_of),
        rate_table(&reply.directories, "DIRECTORY", |row| format::name(&row.name)),
        table(
            &[">    QUEUE", ">READ/S", ">WRITE/S", ">DISK READ", ">DISK WRITE", "STATE", "CHUNK DAEMON"],
            &reply.daemons.iter().map(daemon).collect::<Vec<_>>(),
        ),
        table(
            &[">  WAITS/S", ">  LATENCY", "CAUSE", "WAITING CLIENT"],
            &reply.waits.iter().map(wait).collect::<Vec<_>>(),
        ),
    ]
}
