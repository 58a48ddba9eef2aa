"""The cluster keeps what a backup refers to until the backup expires or is released (I14)."""

import os
import re
import time
from datetime import datetime

import pytest

from harness.basics import poll, refused, run
from harness.loopback import Cluster
from harness.samples import SAMPLE_BYTES, Samples

SETTINGS = {"peers": None, "session_ttl_s": 3, "compact_after_s": 1, "trash_s": 0}
SMALL_BYTES = 20_000
LARGE_BYTES = 900_000
REPLICAS = 3
HOUR = 3600
ALL_DATA_IS_THERE = r"all \d+ chunks with file data are on the chunk daemons"


@pytest.fixture
def cluster(sandbox):
    return Cluster(sandbox, settings=SETTINGS).up()


@pytest.fixture(autouse=True)
def samples(cluster):
    """/small shares a chunk with /large, and is compacted when that is removed. /alone has its own."""
    samples = Samples(cluster)
    small = samples.create("small", os.urandom(SMALL_BYTES))
    large = samples.create("large", os.urandom(LARGE_BYTES))
    cluster.dfs("put", small, large, "/")
    return samples.put("alone")


def back_up(cluster, *options, name="backup"):
    return run(*cluster.command("master-1"), "backup", *options, cluster.home / name).stdout


def restore(cluster, status=0):
    """Replaces the master with the backup, and returns what the restore printed."""
    cluster.kill("master-1")
    cluster.wipe("master-1")
    done = run(*cluster.command("master-1"), "restore", cluster.home / "backup", check=False)
    assert done.returncode == status, done
    cluster.start("master-1")
    cluster.wait_ready()
    return done.stderr if status else done.stdout


def wait_status(cluster, condition):
    assert poll(lambda: condition(cluster.status())), cluster.dfs("status").stdout


def test_a_backup_holds_chunks_for_48_hours_or_as_long_as_keep_says(cluster):
    backup = ["dfs-master", "backup", "--config", cluster.config("master-1")]
    refused(2, "a duration with a unit", *backup, "--keep", "soon", cluster.home / "never")
    refused(2, "at most 3660 days", *backup, "--keep", "11y", cluster.home / "never")

    report = back_up(cluster)
    expiry = re.search(r"kept until (\S+) \(backup 1\)", report)
    assert expiry, report
    assert 47 * HOUR < datetime.fromisoformat(expiry[1]).timestamp() - time.time() <= 48 * HOUR

    back_up(cluster, "--keep", "2s", name="brief")
    back_up(cluster, "--keep", "0", name="unheld")
    wait_status(cluster, lambda status: [hold["backup"] for hold in status["backups"]] == [1])


def test_a_restore_brings_back_removed_and_compacted_files(cluster, samples):
    back_up(cluster)
    cluster.dfs("rm", "/large", "/alone")
    all_bytes = REPLICAS * (SMALL_BYTES + LARGE_BYTES + SAMPLE_BYTES)
    wait_status(cluster, lambda status: status["compaction"]["compacted"] > 0)
    wait_status(cluster, lambda status: status["backup_held_bytes"] == all_bytes)
    cluster.wait_shown(r"backups +1, holding 3\.5M")

    # Later data is not held. Once it is deleted, the held chunks have been idle beyond the grace period.
    chunks = cluster.status()["chunks"]
    cluster.dfs("put", "-", "/later", input="later\n")
    cluster.dfs("rm", "/later")
    wait_status(cluster, lambda status: status["chunks"] <= chunks and status["orphans"] == 0)

    assert re.search(ALL_DATA_IS_THERE, restore(cluster))
    samples.verify()


def test_a_release_frees_the_space_and_a_restore_reports_the_missing_data(cluster):
    # A restored cluster keeps the hold of its own backup.
    back_up(cluster)
    assert re.search(ALL_DATA_IS_THERE, restore(cluster))
    replica_files = f"data/chunkd-*/chunks/**/{cluster.slices('/alone')[0]['chunk']:016x}.chunk"
    cluster.dfs("rm", "/alone")
    wait_status(cluster, lambda status: status["backup_held_bytes"] == REPLICAS * SAMPLE_BYTES)
    assert len(list(cluster.home.glob(replica_files))) == REPLICAS

    cluster.refused(1, "backup 9 holds nothing", "backup", "release", 9)
    assert re.search(r"(?m)^ *1 ", cluster.dfs("backup", "ls").stdout)
    cluster.dfs("backup", "release", 1)
    cluster.wait_for("the released chunk is deleted", lambda: not list(cluster.home.glob(replica_files)))

    def one_chunk_is_beyond_repair(status):
        repair_is_idle = status["repair"]["waiting"] + status["repair"]["copying"] == 0
        return repair_is_idle and status["lost_chunks"] + status["waiting_seal"] == 1

    assert "DATA IS MISSING: 1 of " in restore(cluster, status=1)
    wait_status(cluster, one_chunk_is_beyond_repair)
    cluster.wait_shown("cannot be repaired|wait for a daemon")
