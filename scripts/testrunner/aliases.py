"""Former names of parts, which still select the same tests."""

# Each maps to parts or families.
ALIASES = {
    "cluster/access": ["access/access"],
    "cluster/audit": ["audit"],
    "cluster/backup_retention": ["backups/backup_retention"],
    "cluster/become_secure": ["access/become_secure"],
    "cluster/become_secure_tls": ["access/become_secure"],
    "cluster/commands": ["commands"],
    "cluster/containers": ["install/containers"],
    "cluster/encryption": ["access/encryption"],
    "cluster/erasure": ["erasure"],
    "cluster/feature_level": ["compatibility/feature_level"],
    "cluster/from_source": ["install/from_source"],
    "cluster/garbage_secure": ["access/garbage_secure"],
    "cluster/gateway": ["gateway/s3", "gateway/webdav", "gateway/guards"],
    "cluster/gateway_clients": ["gateway/clients"],
    "cluster/gateway_console": ["console"],
    "gateway/console": ["console"],
    "cluster/history": ["masters/cluster_history"],
    "cluster/min_replicas": ["replication/min_replicas"],
    "cluster/monitor": ["monitoring/monitor"],
    "cluster/mount_helper": ["mount/mount_helper"],
    "cluster/names": ["mount/names"],
    "cluster/old_kernel": ["mount/old_kernel"],
    "cluster/packages": ["install/packages"],
    "cluster/power_cuts": ["masters/power_cuts"],
    "cluster/prometheus": ["monitoring/prometheus"],
    "cluster/rolling_upgrade": ["compatibility/rolling_upgrade"],
    "cluster/rolling_upgrade_level_6": ["compatibility/rolling_upgrade"],
    "cluster/slow_disk": ["replication/slow_disk"],
    "cluster/slow_follower": ["masters/slow_follower"],
    "cluster/stored_data": ["compatibility/stored_data"],
    "cluster/takeover": ["mount/takeover"],
    "cluster/tier": ["tier"],
    "cluster/undo": ["history/undo"],
    "cluster/unmounted_disk": ["replication/unmounted_disk"],
    "cluster/wiped_master": ["masters/wiped_master"],
    "cluster/wiped_master_mixed": ["masters/wiped_master_mixed"],
    "posix/callers": ["callers"],
}


def expand(name: str) -> list[str]:
    """What has become of a part, or of the parts that have left a family."""
    return [new for old, moved in ALIASES.items() if name in (old, old.split("/")[0]) for new in moved]
