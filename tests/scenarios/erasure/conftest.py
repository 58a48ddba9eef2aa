"""Seven chunk daemons for each test."""

import pytest

from harness.basics import FULL, MIB, size
from harness.forms import RecordingCluster


@pytest.fixture
def dead_after_s():
    return 10


@pytest.fixture
def cluster(sandbox, dead_after_s):
    cluster = RecordingCluster(sandbox, 1, 7, {"authentication": "optional", "dead_after_s": dead_after_s})
    cluster.start("master-1")
    cluster.wait_ready(0)

    for name in cluster.chunkds:
        credential = f"{cluster.home}/conf/{name}"
        cluster.run(
            "dfs-master",
            "credential",
            name,
            "--role",
            "chunkd",
            "--config",
            cluster.config("master-1"),
            "--out",
            credential,
        )
        cluster.configure(name, {"authentication": "optional", "credential": credential})
    cluster.start(*cluster.chunkds)
    cluster.wait_ready()

    cluster.mount("writer")
    return cluster


@pytest.fixture
def written(cluster):
    """Writes large and small files to /data, and returns their total size."""
    total = cluster.write("data", size([120 * MIB + 1] * 16, [5 * MIB + 1] * 2), size(4200, 60))
    assert not FULL or total >= 2 << 30
    return total


@pytest.fixture
def encoded(cluster, written):
    """The files are stored as 4+2, and their replicas are gone."""
    cluster.set("-r", "--erasure", "4+2", "/data")
    cluster.wait_used(1.55 * written)
