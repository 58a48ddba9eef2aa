"""A chunk daemon tells a dead disk from a lack of descriptors or inodes, and lets go of it."""

import os

from harness.basics import MIB, run
from harness.loopback import Cluster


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
    assert cluster.status()["nodes"][0]["failed_directories"] == 0
