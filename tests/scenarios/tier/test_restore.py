"""A cluster comes back from its bucket alone."""

import re
import shutil
from datetime import datetime
from pathlib import Path

import pytest

from harness.garage import URL

from .cold import configure_tier, upload


@pytest.fixture(autouse=True)
def other_files(cluster, bucket, tiered):
    """Files that also have replicas, and one that only a snapshot has."""
    upload(cluster, bucket, "both", "--keep-local")
    upload(cluster, bucket, "warm")
    cluster.dfs("warm", "/warm")

    upload(cluster, bucket, "in-snapshot")
    cluster.dfs("snapshot", "create", "/in-snapshot", "kept")
    cluster.dfs("rm", "/in-snapshot/0")
    cluster.digests["in-snapshot/.snapshots/kept/0"] = cluster.digests.pop("in-snapshot/0")


def restore_on_empty_disks(cluster, bucket):
    # With this backup, the next scheduled one is a day away.
    cluster.dfs("tier", "backup", "cold")
    configure_tier(cluster, bucket, "--backup-every", "1d")
    upload(cluster, bucket, "last")
    cluster.stop("writer")
    # The upload is followed by an interim backup, which may have begun before this line.
    uploaded = re.findall(r"^(\S+) .*data was converted", cluster.log(cluster.leader()), re.MULTILINE)[-1]
    since_ms = datetime.fromisoformat(uploaded).timestamp() * 1000
    cluster.wait_for(
        "an interim backup is taken",
        lambda: any(int(Path(name).name[:13]) >= since_ms for name in bucket.objects(".complete")),
    )

    history = cluster.status()["history"]
    newest = max(bucket.objects(".complete"))
    for name in list(cluster.processes):
        cluster.kill(name)
        shutil.rmtree(cluster.data(name))
    del cluster.masters[1:]
    cluster.configure("master-1")
    command = ["dfs-master", "restore", "--config", cluster.config("master-1"), URL, *bucket.options]
    foreign = f"{Path(newest).parent}/9999999999999-0000000000000001-1-0123456789abcdef.complete"
    bucket.put(foreign, b"1\n")
    assert "choose one with --history" in cluster.run(*command, check=False).stderr

    cluster.run(*command, "--history", history)
    bucket.request(foreign, "-X", "DELETE")
    cluster.up()
    cluster.compare()
    cluster.refused(1, "dfs tier adopt", "tier", "backup", "cold")

    cluster.dfs("tier", "adopt", "cold")
    cluster.dfs("tier", "backup", "cold")
    cluster.fsck(180)


def test_a_restore_on_empty_disks_has_all_files(cluster, bucket):
    restore_on_empty_disks(cluster, bucket)


def test_data_returns_to_the_tier_at_once_after_a_key_rotation(cluster, bucket):
    cluster.set("-r", "--tier", "cold", "--after", "30d", "/cold")
    cluster.dfs("keys", "rotate")
    cluster.wait_for(
        "all data has the new key", lambda: not cluster.json("keys", "ls")["keys"][0]["bytes"], seconds=400
    )
    cluster.set("/")
    cluster.wait_for(
        "snapshots are uploaded",
        lambda: all(usage["tier_bytes"] for usage in cluster.status()["forms"] if usage["logical_bytes"]),
    )
    assert cluster.forms("/cold/0") == {"tier cold"}

    restore_on_empty_disks(cluster, bucket)
