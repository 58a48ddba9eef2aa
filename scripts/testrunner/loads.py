"""How many processors each scenario keeps busy on average: about its CPU time divided by its duration."""

WAITING = 0.125
USUAL_LOAD = 0.25
BUSY = 0.5
# At full size every scenario has more data.
LEAST_FULL_LOAD = 0.5

# The longest come first, so that none runs alone at the end.
LOADS: dict[str, float] = {
    "install/from_source": 2,
    "mount/old_kernel": 1.5,
    "faults/programs": BUSY,
    "faults/outages": BUSY,
    "cluster/repair": WAITING,
    "cluster/dead_cluster": WAITING,
    "posix/promises": USUAL_LOAD,
    "cluster/two_mounts": BUSY,
    "install/packages": 1,
    "install/containers": BUSY,
    "install/three_machines": BUSY,
    "cluster/set": USUAL_LOAD,
    "compatibility/stored_data": BUSY,
    "tier/copies": WAITING,
    "tier/restore": WAITING,
    "tier/objects": USUAL_LOAD,
    "tier/outages": WAITING,
    "cluster/rolling_restart": WAITING,
    "history/wrong_clock": WAITING,
    "callers/signals": WAITING,
    "replication/maintenance": WAITING,
    "replication/min_replicas": WAITING,
    "monitoring/prometheus": WAITING,
    "erasure/hosts": WAITING,
    "erasure/repair": WAITING,
    "access/encryption": WAITING,
    "access/become_secure": WAITING,
    "backups/backup_retention": WAITING,
    "cluster/bad_input": WAITING,
    "cluster/dead_masters": WAITING,
    "masters/addresses": WAITING,
    "masters/cluster_history": WAITING,
    "masters/second_cluster": WAITING,
    "masters/wiped_master": WAITING,
    "monitoring/monitor": WAITING,
    "cluster/cut": BUSY,
    "cluster/chaos": BUSY,
    "cluster/backup": BUSY,
    "cluster/kill_chunkd_mid_dd": BUSY,
    "cluster/quickstart_tree": BUSY,
    "callers/renames": BUSY,
    "gateway/console": BUSY,
    "gateway/clients": BUSY,
    "posix/databases": BUSY,
    "posix/programs": BUSY,
    "posix/fsx": BUSY,
    "posix/model": BUSY,
    "posix/stress": 1,
    # These assert latencies, so they reserve more than they use.
    "compatibility/rolling_upgrade": 1,
    "masters/slow_follower": 1,
    "mount/takeover": 1,
    "replication/slow_disk": 1,
}
