//! The parts of the overview and of the metrics that concern single servers: their space, risks and stops.

use crate::chunks::classes;
use crate::chunks::manager::ChunkManager;
use crate::chunks::placement::{Candidate, min_free_space};
use crate::chunks::repair::drain::{self, Drain};
use crate::chunks::{space, write_quorum};
use crate::leader::store_failed;
use crate::rpc::status::Warnings;
use crate::storage::disk_reserve::DiskFault;
use crate::subsystems::Subsystems;
use dfs_proto::v1::{Concern, MaintenanceStatus, OverviewReply, StatusReply};
use dfs_proto::{ByteLen, NodeId};
use dfs_telemetry::Scrape;
use std::io;
use std::time::Duration;
use tonic::Status;

pub fn add_to(
    term: &Subsystems,
    status: &mut StatusReply,
    overview: &mut OverviewReply,
    warnings: &mut Warnings,
) -> Result<(), Status> {
    let own_key_files = term.leader.master.key_warnings.borrow().len();
    overview.faulty_key_files = (own_key_files + term.leader.upgrades.key_warnings().len()) as u64;
    warnings.extend(Concern::MasterSettings, term.leader.upgrades.settings_warnings());
    overview.master_hosts =
        status.masters.iter().map(|master| term.leader.upgrades.host_of(master.id)).collect();
    overview.master_engines =
        status.masters.iter().map(|master| term.leader.upgrades.engine_of(master.id)).collect();

    for (id, fault) in term.leader.master.node.disk_faults() {
        match fault {
            DiskFault::Full => {
                overview.full_masters.push(id);
                warnings
                    .push(Concern::MasterDisk, format!("the disk of master {id} is full: free space on it"));
            }
            DiskFault::DirectoryRemoved => warnings.push(
                Concern::MasterDirectory,
                format!(
                    "the data directory of master {id} was removed: take a backup before that master stops"
                ),
            ),
        }
    }

    let dependence = term.chunks.scanner.summary().dependence.clone();
    overview.host_dependent_chunks = dependence.chunks();
    warnings.extend(Concern::HostDependence, dependence.warnings());

    let trash_bytes = term.leader.master.tree().trash_bytes;
    overview.lacks_space_for_replicas =
        status.free_bytes == 0 && space::is_writable(&term.chunks, trash_bytes);
    add_lack_of_space(&term.chunks, warnings);
    warnings.extend(Concern::DaemonUnreachable, term.chunks.nodes.unreachable());
    warnings.extend(Concern::DiskDrain, term.chunks.nodes.stalled_disk_drains());
    warnings.extend(Concern::Classes, classes::warnings(&term.chunks));
    add_maintenance(&term.chunks, overview, warnings);
    add_drains(&term.chunks, status, overview, warnings)
        .map_err(|error| Status::internal(store_failed("reading a daemon's chunks", &error).to_string()))
}

fn add_drains(
    manager: &ChunkManager,
    status: &mut StatusReply,
    overview: &mut OverviewReply,
    warnings: &mut Warnings,
) -> io::Result<()> {
    for node in status.nodes.iter_mut().filter(|node| node.draining) {
        let drain = Drain::of(manager, node)?;
        node.chunks = drain.chunks_left;
        warnings.extend(Concern::Drain, drain.warning());
        overview.drains.push(drain.progress());
    }

    warnings.extend(Concern::Drain, drain::quorum_warning(manager, status.nodes.len()));
    Ok(())
}

/// Warns if too few daemons have unused space for a write, or for all its replicas.
fn add_lack_of_space(manager: &ChunkManager, warnings: &mut Warnings) {
    let least = min_free_space(ByteLen(manager.leader.chunk_size));
    let needed = write_quorum::required(manager, 0, manager.leader.replicas);
    let mut open = manager.nodes.candidates_for(least);
    open.retain(Candidate::is_open);

    let with_space = open.iter().filter(|daemon| daemon.free >= least).count();
    if with_space < needed && open.len() >= needed {
        warnings.push(Concern::Space, format!(
            "a write needs {needed} chunk daemons with free space, and {with_space} have any: remove data, \
             or add space, which compaction needs too"
        ));
    } else if with_space < open.len().min(manager.leader.replicas as usize)
        && let Some(full) = open.iter().find(|daemon| daemon.free < least)
    {
        warnings.push(Concern::Space, format!(
            "chunk daemon {:016x} is full, so new data gets only {with_space} of {} replicas: add space there, or \
             another daemon",
            full.node.get(),
            manager.leader.replicas
        ));
    }
}

fn add_maintenance(manager: &ChunkManager, overview: &mut OverviewReply, warnings: &mut Warnings) {
    for (node, left) in manager.nodes.windows() {
        let mut window = MaintenanceStatus::default();
        window.node = node.get();
        window.seconds_left = left.as_secs().max(1);

        warnings.push(
            Concern::Maintenance,
            format!(
                "chunk daemon {:016x} is under maintenance for another {}: its repair is deferred",
                window.node,
                humantime::format_duration(Duration::from_secs(window.seconds_left))
            ),
        );
        overview.maintenance.push(window);
    }
}

pub fn scrape(scrape: &mut Scrape, manager: &ChunkManager, status: &StatusReply) {
    scrape.gauge(
        "cluster_host_dependent_chunks",
        "Erasure-coded chunks that the loss of one host would make unreadable",
        manager.scanner.summary().dependence.chunks(),
    );

    let windows = manager.nodes.windows();
    scrape.gauges(
        "cluster_chunkd_maintenance",
        "Whether a chunk daemon is under maintenance",
        "node",
        status
            .nodes
            .iter()
            .map(|node| (format!("{:016x}", node.node), windows.contains_key(&NodeId(node.node)))),
    );
}
