"""A chunk daemon tells a dead disk from a lack of descriptors or inodes, and lets go of it."""

import os

import pytest

from harness.basics import MIB, run
from harness.loopback import Cluster
from harness.samples import Samples

from .disks import kill_disk, mount_disk


def test_more_chunks_than_descriptors_fail_no_disk(sandbox):
    cluster = Cluster(sandbox, chunkds=1, settings={"replicas": 1})
    cluster.start("master-1")
    cluster.spawn("chunkd-1", ["prlimit", "--nofile=256", *cluster.command("chunkd-1")])
    cluster.wait_ready()
    cluster.dfs("set", "--chunk-size", "64KiB", "/")

    piece = sandbox.work / "piece"
    piece.write_bytes(os.urandom(2 * MIB))
    for path in (f"/{number}" for number in range(10)):
        cluster.dfs("--timeout", 30, "put", piece, path)
        cluster.wait_for("it is sealed", lambda path=path: " open" not in cluster.dfs("stat", "--chunks", path).stdout)

    cluster.fsck()
    assert "Too many open files" not in cluster.log("chunkd-1")


def test_a_disk_without_inodes_leaves_new_chunks_to_the_other(sandbox):
    cluster = Cluster(sandbox, chunkds=1, settings={"replicas": 1})
    large, small = cluster.data("large"), cluster.data("small")
    for disk, options in ((large, "size=900m,nr_inodes=400"), (small, "size=50m")):
        disk.mkdir()
        run("mount", "-t", "tmpfs", "-o", options, "none", disk)
    cluster.configure("chunkd-1", {"data": [large, small], "reserve": "1MiB"})
    cluster.up()

    for number in range(os.statvfs(large).f_favail):
        (large / str(number)).touch()
    cluster.wait_for("it counts as full", lambda: cluster.status()["nodes"][0]["free_bytes"] < 50 * MIB)
    cluster.dfs("--timeout", 30, "put", "-", "/file", input="data")
    assert "has failed" not in cluster.log("chunkd-1")


@pytest.mark.needs("mkfs.ext4")
def test_a_dead_disk_can_be_unmounted_while_the_other_serves(sandbox):
    cluster = Cluster(sandbox, chunkds=2, settings={"replicas": 2})
    good, dead = (mount_disk(cluster.data(name)) for name in ("good", "dead"))
    cluster.configure("chunkd-2", {"data": [good, dead], "reserve": "1MiB"})
    cluster.up()
    cluster.dfs("set", "--chunk-size", "1MiB", "/")

    # It leaves sealed and open chunks on both disks.
    place = cluster.mount()
    data = os.urandom(9 * MIB + 5)
    (place / "file").write_bytes(data)
    run("sync", place / "file")
    assert list(dead.glob("chunks/*/*.chunk"))

    kill_disk(dead)
    samples = Samples(cluster).put("a", "b", "c", "d")
    cluster.wait_shown(f"the directory {dead} has failed")
    cluster.wait_for("the disk is unmounted", lambda: run("umount", dead, check=False).returncode == 0)

    samples.put("e").verify()
    assert cluster.dfs("cat", "/file", text=False).stdout == data
    assert os.listdir(dead) == []
