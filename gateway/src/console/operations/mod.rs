//! The calls for operators. Each action is one request to the leader, so a refusal changes nothing.

mod audit;
mod backups;
mod capacity;
mod cluster;
mod daemons;
mod disks;
mod jobs;
mod manual;
mod masters;
mod mirrors;
mod remedies;
mod trends;

use super::api::Api;

pub fn routes(api: Api) -> Api {
    api.section("Cluster")
        .get("/api/cluster", "Describes the cluster's health, servers and clients.", cluster::describe)
        .get("/api/masters", "Asks each master whether it leads. It needs no leader.", masters::probe)
        .get("/api/activity", "Measures the clients' activity for two seconds.", cluster::measure_activity)
        .get("/api/trends", "Lists the load and space of the last 10 minutes or 24 hours.", trends::list)
        .get("/api/capacity", "Says what the stored bytes are used for.", capacity::describe)
        .get("/api/jobs", "Lists the leader's background jobs.", jobs::list)
        .get("/api/manual", "Returns a section of the operator's manual.", manual::read)
        .post("/api/clear-alert", "Closes an intrusion alert.", cluster::clear_alert)
        .section("Maintenance")
        .post("/api/drain", "Begins to move a chunk daemon's replicas elsewhere.", daemons::drain)
        .post("/api/undrain", "Ends a drain.", daemons::undrain)
        .get("/api/check-stop", "Says whether a chunk daemon can be stopped now.", daemons::check_stop)
        .post("/api/begin-maintenance", "Defers the repair of a chunk daemon.", daemons::begin_maintenance)
        .post("/api/end-maintenance", "Ends a chunk daemon's maintenance.", daemons::end_maintenance)
        .get("/api/disks", "Lists the disks of all chunk daemons.", disks::list)
        .post("/api/drain-disk", "Begins to move a disk's chunks to its daemon's other disks.", disks::drain)
        .post("/api/undrain-disk", "Ends the drain of a disk.", disks::undrain)
        .post("/api/remove-disk", "Stops using a drained or failed disk.", disks::remove)
        .section("Backups and mirrors")
        .get("/api/backups", "Lists the backups of the metadata.", backups::list)
        .post("/api/take-backup", "Takes an automatic backup, and waits until it is stored.", backups::take)
        .post("/api/release-backup", "Stops keeping the file data of a backup.", backups::release)
        .get("/api/mirrors", "Lists the mirrors into and out of this cluster.", mirrors::list)
        .section("Audit")
        .get("/api/audit", "Searches the audit log, from the newest event backwards.", audit::search)
        .get("/api/audit.csv", "Streams all matching events as CSV, the oldest first.", audit::export)
}
