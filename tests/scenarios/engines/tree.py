"""A cluster with a state engine for each master, and a tree of files whose contents are known."""

import os

from harness.calls import sync, write_synced
from harness.loopback import Cluster

SETTINGS = {"replicas": 1, "snapshot_every": 100, "session_ttl_s": 3}


def cluster_with(sandbox, engines, settings=None):
    cluster = Cluster(sandbox, len(engines), 1, SETTINGS | (settings or {}))
    for name, engine in zip(cluster.masters, engines, strict=True):
        cluster.configure(name, {"state_engine": engine})
    return cluster


def engine_on_disk(cluster, name):
    (store,) = cluster.data(name).glob("state-*")
    return "fjall" if "fjall" in store.name else "sled"


class Tree:
    def __init__(self, cluster):
        self.cluster = cluster
        self.top = cluster.mount() / "tree"
        self.top.mkdir()
        self.files = {}

    def grow(self, count=5):
        for _ in range(count):
            name = str(len(self.files))
            self.files[name] = os.urandom(20)
            write_synced(self.top / name, self.files[name])
        sync(self.top)

    def grow_until_the_log_is_purged(self):
        """The purge follows one checkpoint behind."""
        saved = {self.cluster.status()["snapshot"]}

        def has_saved_thrice():
            self.grow(30)
            saved.add(self.cluster.status()["snapshot"])
            return len(saved) > 3

        self.cluster.wait_for("the log is purged", has_saved_thrice, seconds=120)

    def verify(self):
        """Reads through a new mount, which has nothing cached."""
        top = self.cluster.mount("reader") / "tree"
        assert {path.name: path.read_bytes() for path in top.iterdir()} == self.files
        self.cluster.stop("reader")
        self.cluster.fsck()
