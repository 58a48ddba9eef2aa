"""Free space and health are true, and each problem names its cause."""

import os

import pytest

from harness.basics import MIB
from harness.loopback import Cluster

from .firewall import drop_packets, pass_all_packets


def health(cluster):
    return cluster.dfs("health", check=False).stdout


def test_the_smallest_of_three_machines_limits_the_free_space_everywhere(sandbox):
    cluster = Cluster(sandbox, settings={"chunk_size": "4MiB"})
    for name, capacity in zip(cluster.chunkds, ("20MiB", "200MiB", "200MiB"), strict=True):
        cluster.configure(name, {"capacity": capacity})
    place = cluster.up().mount()

    def figures():
        """The size and the free space in MiB, by statfs, `dfs df` and `dfs status`."""
        stats = os.statvfs(place)
        pairs = [(stats.f_blocks * stats.f_frsize, stats.f_bavail * stats.f_frsize)]
        pairs += [(shown["total_bytes"], shown["free_bytes"]) for shown in map(cluster.json, ("df", "status"))]
        return {(round(total / MIB), round(free / MIB)) for total, free in pairs}

    cluster.wait_for("all show the small machine's space", lambda: figures() == {(20, 20)})

    cluster.dfs("put", "-", "/file", input=os.urandom(40 * MIB), text=False)
    cluster.wait_shown(f"chunk daemon {cluster.node_id('chunkd-1')} is full, so new data gets only 2 of 3 replicas")
    cluster.wait_for("the health names the cause", lambda: "no free space for all replicas" in health(cluster))


def test_drains_that_block_writes_degrade_the_health(sandbox):
    cluster = Cluster(sandbox, chunkds=1, settings={"replicas": 1}).up()
    cluster.wait_for("it is healthy", lambda: cluster.succeeds("health"))

    cluster.dfs("node", "drain", "--force", "chunkd-1")
    assert "drains that block all writes: 1" in health(cluster)
    cluster.wait_shown("1 of the 1 chunk daemons that are up are draining: writes wait")

    cluster.dfs("node", "undrain", "chunkd-1")
    cluster.wait_for("it is healthy again", lambda: cluster.succeeds("health"))


@pytest.mark.needs("nft")
def test_a_daemon_behind_a_firewall_degrades_the_health(sandbox):
    cluster = Cluster(sandbox).up()
    drop_packets("tcp dport 7202")
    cluster.wait_shown(f"cannot connect to chunk daemon {cluster.node_id('chunkd-2')} at 127.0.0.1:7202")
    assert "chunk daemons that take no connections: 1" in health(cluster)

    pass_all_packets()
    cluster.wait_for("it is healthy again", lambda: cluster.succeeds("health"))


def test_the_status_shows_the_release_of_each_server_and_client(sandbox):
    cluster = Cluster(sandbox, 3, 1).up()
    cluster.mount()
    release = cluster.dfs("--version").stdout.split()[1]

    def releases():
        status = cluster.json("status", "--clients")
        return [program["release"] for kind in ("masters", "nodes", "sessions") for program in status[kind]]

    cluster.wait_for("all have reported", lambda: releases() == [release] * 5)
    assert cluster.dfs("status", "--clients").stdout.count(f" {release}\n") == 5


def test_a_chunk_that_the_leader_seals_under_its_writer_is_no_failure(sandbox):
    cluster = Cluster(sandbox).up()
    with open(cluster.mount() / "database", "wb", buffering=0) as file:

        def overwrite():
            os.pwrite(file.fileno(), os.urandom(4096), 0)
            os.fsync(file.fileno())
            return cluster.slices("/database")[0]["chunk"]

        first = overwrite()
        cluster.dfs("set", "--erasure", "2+1", "/database")
        cluster.wait_for("its chunk is sealed", lambda: cluster.slices("/database")[0]["state"] != "open")
        assert overwrite() != first

    assert "chunk abandoned" not in cluster.log("mount")
