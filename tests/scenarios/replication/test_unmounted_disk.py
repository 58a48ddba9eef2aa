"""Chunk daemons start without their disks: the mount points stay unused, and the operator is told."""

import os
import shutil

import pytest

from harness.loopback import Cluster
from harness.samples import Samples, files_below

SECOND_DISK = "chunkd-2b"


@pytest.fixture
def cluster(sandbox):
    cluster = Cluster(sandbox, chunkds=2, settings={"replicas": 2})
    cluster.configure("chunkd-2", {"data": [cluster.data("chunkd-2"), cluster.data(SECOND_DISK)]})
    return cluster.up()


@pytest.fixture(autouse=True)
def samples(cluster):
    return Samples(cluster).put("a", "b", "c", "d")


def unmount(disk):
    disk.rename(disk.with_suffix(".unmounted"))


def mount(disk):
    shutil.rmtree(disk)
    disk.with_suffix(".unmounted").rename(disk)


def test_daemons_without_any_disk_are_refused(cluster, samples):
    disks = [cluster.data(name) for name in (*cluster.chunkds, SECOND_DISK)]
    node = cluster.node_id("chunkd-1")
    cluster.stop(*cluster.chunkds)
    for disk in disks:
        unmount(disk)

    cluster.start(*cluster.chunkds)
    cluster.wait_logged("chunkd-1", f"empty data directory, and daemon {node} at the same address")
    address = cluster.address["chunkd-2"]
    cluster.wait_shown(f"at {address} is refused: the chunk daemon has an empty data directory")
    assert not cluster.succeeds("--timeout", 2, "put", samples.directory / "a", "/hidden")
    for disk in disks:
        assert files_below(disk / "chunks") == []

    cluster.stop(*cluster.chunkds)
    for disk in disks:
        mount(disk)
    cluster.start(*cluster.chunkds)
    cluster.wait_ready()
    samples.verify()


def test_one_unmounted_disk_of_two_stays_out_of_use(cluster, samples):
    disk = cluster.data("chunkd-2")
    cluster.stop("chunkd-2")
    unmount(disk)

    cluster.start("chunkd-2")
    cluster.wait_logged("chunkd-2", "was in use and is now empty: mount its disk")
    cluster.wait_shown(f"the directory {disk} has failed, or its disk is not mounted")
    cluster.wait_ready()
    samples.put("e", "f")
    assert os.listdir(disk) == ["LOCK"]

    cluster.stop("chunkd-2")
    mount(disk)
    cluster.start("chunkd-2")
    cluster.wait_ready()
    samples.verify()


def test_a_replaced_disk_joins_with_a_warning_if_its_chunks_are_elsewhere(cluster, samples):
    node = cluster.node_id("chunkd-1")
    cluster.stop("chunkd-1")
    cluster.wipe("chunkd-1")

    cluster.start("chunkd-1")
    cluster.wait_shown(f"has taken the place of {node} at {cluster.address['chunkd-1']}")
    cluster.wait_ready()
    samples.verify()


def test_a_daemon_that_lost_the_last_replicas_joins_only_after_a_drain(cluster):
    node = cluster.node_id("chunkd-2")
    cluster.stop(*cluster.chunkds)
    cluster.wipe("chunkd-2")
    cluster.wipe(SECOND_DISK)

    cluster.start("chunkd-2")
    cluster.wait_logged("chunkd-2", f"run .dfs node drain --force {node}")
    cluster.dfs("node", "drain", "--force", node)
    cluster.wait_shown(f"has taken the place of {node}")
