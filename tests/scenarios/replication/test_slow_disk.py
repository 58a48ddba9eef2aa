"""A chunk daemon with a slow disk gets less new data and fewer reads."""

import os
from pathlib import Path

import pytest

from harness.basics import run
from harness.loopback import Cluster

SLOW = "chunkd-3"
CHUNK = 64 << 10
CHUNKS = 200


def share(cluster, what, series, *command):
    """The slow daemon's part of what a command adds to a metric, relative to an even share."""
    before = {name: cluster.metric(name, series) for name in cluster.chunkds}
    cluster.dfs(*command, timeout=300)
    added = {name: cluster.metric(name, series) - before[name] for name in cluster.chunkds}
    assert sum(added.values()) >= CHUNKS, added
    result = added[SLOW] * len(added) / sum(added.values())
    print(f"{what}: {added[SLOW]:.0f} of {sum(added.values()):.0f}, {result:.2f} of an even share")
    return result


@pytest.mark.needs("cc")
def test_a_slow_daemon_gets_less_than_half_its_share(sandbox):
    cluster = Cluster(sandbox, 1, 5, {"chunk_size": CHUNK})
    shim = f"{cluster.home}/slow_disk.so"
    data = cluster.home / "source"
    settings = cluster.home / "dfs/config.toml"
    run(
        "cc",
        "-shared",
        "-fPIC",
        "-Wall",
        "-Wextra",
        "-Werror",
        "-o",
        shim,
        Path(__file__).with_name("slow_disk.c"),
    )
    data.write_bytes(os.urandom(CHUNK * CHUNKS))
    settings.parent.mkdir()
    settings.write_text("local_reads = false\n")
    cluster.environment["XDG_CONFIG_HOME"] = cluster.home
    cluster.variables = {name: {"LD_PRELOAD": shim, "DISK_MICROS": 3000} for name in cluster.chunkds}
    cluster.up()
    assert share(cluster, "new chunks, equal disks", "dfs_chunkd_replicas", "put", str(data), "/even") > 0.5
    cluster.wait_for("the chunks are sealed", lambda: cluster.status()["waiting_seal"] == 0)

    cluster.stop(SLOW)
    cluster.variables[SLOW]["DISK_MICROS"] *= 10
    cluster.start(SLOW)
    cluster.wait_ready()

    def is_noticed():
        cluster.dfs("put", "-", "/probe", input="x" * 10 * CHUNK)
        return [
            node["address"] for node in cluster.json("top", "--interval", "1")["nodes"] if node["slow"]
        ] == [cluster.address[SLOW]]

    cluster.wait_for("the leader marks the slow daemon", is_noticed)
    assert share(cluster, "new chunks", "dfs_chunkd_replicas", "put", str(data), "/later") < 0.5
    reads = 'dfs_chunkd_request_duration_seconds_count{op="read"}'
    assert share(cluster, "reads of evenly placed data", reads, "get", "/even", f"{data}.copy") < 0.5
    assert Path(f"{data}.copy").read_bytes() == data.read_bytes()
