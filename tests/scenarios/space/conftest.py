"""A small cluster that frees space quickly."""

import os

import pytest

from harness.basics import MIB
from harness.loopback import Cluster


class SmallCluster(Cluster):
    def put(self, path, mebibytes, **more):
        source = self.home / "source"
        source.write_bytes(os.urandom(mebibytes * MIB))
        return self.dfs("put", source, path, **more)

    def discard(self, path, mebibytes):
        self.put(path, mebibytes)
        self.dfs("rm", path)

    def trash(self, path="/"):
        return [entry["path"] for entry in self.json("trash", "ls", path)]

    def free(self):
        return self.json("df")["free_bytes"] / MIB

    def uses(self):
        """The whole MiB on the disks, for each use that has any."""
        uses = self.json("df")["uses"] or []
        return {use["name"]: use["local_bytes"] // MIB for use in uses if use["local_bytes"] >= MIB}


@pytest.fixture
def start(sandbox):
    def start(chunkds=1, more=None):
        settings = {"replicas": 1, "session_ttl_s": 3, "chunk_size": "4MiB"} | (more or {})
        cluster = SmallCluster(sandbox, chunkds=chunkds, settings=settings)
        for name in cluster.chunkds:
            cluster.configure(name, {"capacity": "24MiB"})
        return cluster.up()

    return start
