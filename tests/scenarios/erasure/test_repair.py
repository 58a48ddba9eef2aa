"""Fragments are rebuilt, moved and deleted."""

import os
from pathlib import Path


def test_two_more_daemons_can_fail_after_a_repair(cluster, encoded):
    lost, *others = sorted(cluster.chunkds, key=lambda name: -len(cluster.chunk_files(name)))
    cluster.kill(lost)
    cluster.wait_for("fragments are rebuilt", lambda: cluster.status()["repair"]["copied"])
    cluster.wait_for("no chunk lacks a fragment", lambda: cluster.succeeds("fsck"), seconds=300)

    for name in others[:2]:
        cluster.kill(name)
    cluster.compare()

    cluster.start(lost, *others[:2])
    cluster.wait_ready()
    cluster.fsck(120)


def test_a_drain_moves_fragments(cluster, encoded):
    name = max(cluster.chunkds, key=lambda name: len(cluster.chunk_files(name)))
    cluster.dfs("node", "drain", name, "--wait", "300", timeout=400)
    cluster.wait_for("the drained daemon is empty", lambda: not cluster.chunk_files(name))
    cluster.fsck(60)
    cluster.dfs("node", "undrain", name)


def test_corrupt_fragments_are_never_returned_and_are_rebuilt(cluster, encoded):
    def damage(name):
        for path in cluster.chunk_files(name):
            with open(path, "r+b") as file:
                file.seek(path.stat().st_size // 2)
                file.write(os.urandom(64))

    first, second, *_ = sorted(cluster.chunkds, key=lambda name: -len(cluster.chunk_files(name)))
    damage(first)
    damage(second)
    cluster.compare()
    cluster.fsck(300)

    before = cluster.status()["repair"]["copied"]
    damage(max(cluster.chunkds, key=lambda name: len(cluster.chunk_files(name))))
    assert cluster.dfs("fsck", "--deep", check=False).returncode == 1
    cluster.fsck(300)
    assert cluster.status()["repair"]["copied"] > before


def test_the_space_of_deleted_files_comes_back(cluster, encoded):
    for name in list(cluster.digests):
        if int(Path(name).name) % 8:
            (cluster.top / name).unlink()
            del cluster.digests[name]
    # A chunk is compacted when less than half of it is live.
    cluster.wait_used(2 * 1.55 * sum((cluster.top / name).stat().st_size for name in cluster.digests))
    cluster.compare()
    cluster.remove("data")
    cluster.wait_used(0)
