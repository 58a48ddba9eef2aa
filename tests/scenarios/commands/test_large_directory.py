"""A directory too large for one sorted run of `dfs ls`, or for one step of a snapshot's listing."""

import os

from harness.loopback import Cluster


def test_a_large_directory_and_its_earlier_snapshot_are_listed_whole(sandbox):
    cluster = Cluster(sandbox).up()
    directory = cluster.mount() / "large"
    directory.mkdir()
    names = [f"{number:05}" for number in range(20_000)]
    for name in names[:3]:
        os.mknod(directory / name)
    cluster.dfs("snapshot", "create", "/large", "early")
    for name in names[3:]:
        os.mknod(directory / name)

    assert cluster.dfs("ls", "/large").stdout.split() == names
    assert [row["path"] for row in cluster.json("ls", "/large")] == [f"/large/{name}" for name in names]
    assert cluster.dfs("ls", "/large/.snapshots/early").stdout.split() == names[:3]
    assert sorted(os.listdir(directory / ".snapshots/early")) == names[:3]


def test_recursive_commands_reach_every_batch_of_a_large_directory(sandbox):
    cluster = Cluster(sandbox).up()
    top = cluster.mount()
    (top / "large").mkdir()
    files = 17_000
    for number in range(files):
        os.mknod(top / f"large/{number}")
    for number in range(50):
        (top / f"large/d{number}").mkdir()
        os.mknod(top / f"large/d{number}/inner")
    inodes = 1 + files + 100

    cluster.dfs("snapshot", "create", "/large", "whole")
    usage = cluster.json("du", "/large/.snapshots/whole")
    assert (usage["files"], usage["directories"]) == (files + 50, 50)
    assert cluster.json("chmod", "-R", "700", "/large")["changed"] == inodes
    assert cluster.json("set", "-r", "--replicas", "1", "/large")["changed"] == inodes

    cluster.dfs("cp", "-r", "/large", "/copy")
    cluster.dfs("get", "-r", "/copy", sandbox.work / "local")
    assert sum(1 for _ in (sandbox.work / "local").rglob("*")) == inodes - 1
    assert cluster.json("rm", "-r", "/copy")["removed"] == inodes
