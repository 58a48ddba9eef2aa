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
