"""Replaces the programs of a running cluster one at a time, under writers."""

import hashlib
import os
import random
import threading
import time

from harness.basics import PROGRAMS, released
from harness.calls import sync
from harness.loopback import Cluster

STALL_MAX_S = 3
# Frequent checkpoints and small chunks: each release has to read the other's checkpoints and sealed chunks.
SETTINGS = {"snapshot_every": 100, "chunk_size": "1MiB"}


def check_file(top, name, digest):
    with open(f"{top}/{name}", "rb") as file:
        assert hashlib.sha256(file.read()).digest() == digest, (
            f"{top}/{name} does not have the bytes that were synced"
        )


class Writer(threading.Thread):
    """Writes, syncs and renames files on one mount, and reads back what all writers have synced."""

    def __init__(self, top, synced):
        super().__init__(daemon=True)
        self.top = top
        self.synced = synced
        self.stopping = threading.Event()
        self.rounds = 0
        self.longest = 0.0
        self.error = None
        self.start()

    def run(self):
        try:
            while not self.stopping.wait(0.05):
                began = time.monotonic()
                self.round()
                self.longest = max(self.longest, time.monotonic() - began)
                self.rounds += 1
        except (OSError, AssertionError) as error:
            self.error = error

    def round(self):
        name = os.urandom(8).hex()
        data = random.randbytes(random.choice([0, 1, 100, 4096, 70_000, 400_000]))
        with open(f"{self.top}/{name}.tmp", "xb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())

        os.rename(f"{self.top}/{name}.tmp", f"{self.top}/{name}")
        with open(f"{self.top}/{name}.deleted", "xb") as file:
            file.write(data)
        os.unlink(f"{self.top}/{name}.deleted")
        sync(self.top)
        self.synced.append((name, hashlib.sha256(data).digest()))
        check_file(self.top, *random.choice(self.synced[-5:]))
        check_file(self.top, *random.choice(self.synced))

    def check(self, what):
        assert self.error is None, f"{what}: the writer on {self.top} failed: {self.error}"
        assert self.longest <= STALL_MAX_S, (
            f"{what}: the writer on {self.top} stalled for {self.longest:.2f} s"
        )


class Rollout:
    def __init__(self, cluster, old, new):
        self.cluster = cluster
        self.programs = {"old": old, "new": new}
        self.writers = {}
        self.synced = []
        self.longest = 0.0

    def start(self, name, release):
        if name in self.cluster.address:
            self.cluster.start(name, programs=self.programs[release])
        else:
            self.writers[name] = Writer(
                self.cluster.mount(name, programs=self.programs[release]), self.synced
            )

    def stop(self, name):
        if writer := self.writers.pop(name, None):
            writer.stopping.set()
            writer.join(90)
            assert not writer.is_alive(), f"the writer on {name} hangs"
            writer.check(f"{name} stops")
            self.longest = max(self.longest, writer.longest)
        self.cluster.stop(name)

    def progress(self, what):
        """Every writer completes a round that began after this call."""
        goals = {writer: writer.rounds + 2 for writer in self.writers.values()}

        def reached():
            for writer in goals:
                writer.check(what)
            return all(writer.rounds >= goal for writer, goal in goals.items())

        self.cluster.wait_for(f"the writers go on ({what})", reached)
        self.longest = max(self.longest, *(writer.longest for writer in goals))

    def replace(self, names, release):
        for name in names:
            self.stop(name)
            self.progress(f"{name} is stopped")
            self.start(name, release)
            self.cluster.wait_replicated()
            self.progress(f"{name} is {release}")
        print(f"{release}: {' '.join(names)} ({len(self.synced)} files, longest round {self.longest:.2f} s)")

    def checkpoint(self):
        """Every master writes a checkpoint with the programs that it runs now."""
        cluster = self.cluster

        def listing(name):
            return {
                file for file in os.listdir(f"{cluster.data(name)}/snapshots") if file.endswith(".snapshot")
            }

        before = {name: listing(name) for name in cluster.masters}
        cluster.wait_for(
            "every master writes a checkpoint", lambda: all(listing(n) - old for n, old in before.items())
        )

    def leader_first(self):
        leader = self.cluster.leader()
        return sorted(self.cluster.masters, key=lambda name: name != leader)

    def verify(self, release):
        top = self.cluster.mount("reader", programs=self.programs[release])
        for name, digest in self.synced[:]:
            check_file(top, name, digest)
        self.cluster.stop("reader")


def old_command_works(cluster, old):
    cluster.dfs("mkdir", "/by-old-command", programs=old)
    cluster.dfs("put", "-", "/by-old-command/file", programs=old, input="written by the old command")
    assert cluster.dfs("cat", "/by-old-command/file", programs=old).stdout == "written by the old command"
    assert "file" in cluster.dfs("ls", "/by-old-command", programs=old).stdout
    cluster.dfs("status", programs=old)
    cluster.dfs("rm", "-r", "/by-old-command", programs=old)


def test_upgrade_go_back_and_upgrade(sandbox):
    old = released("0.3.0")
    cluster = Cluster(sandbox, 3, 4, SETTINGS, programs=old).up()
    rollout = Rollout(cluster, old, PROGRAMS)
    mounts = ["mount-1", "mount-2"]
    chunkds = cluster.chunkds
    # "mount-old" is replaced only when the level is to be raised.
    for name in (*mounts, "mount-old"):
        rollout.start(name, "old")

    rollout.checkpoint()
    rollout.replace([*rollout.leader_first(), *chunkds, *mounts], "new")
    rollout.checkpoint()

    # Back to the old release.
    rollout.replace(rollout.leader_first(), "old")
    rollout.replace([*chunkds, *mounts], "old")
    rollout.verify("old")
    cluster.fsck(90)

    # Forward again, masters last.
    rollout.replace([*mounts, *chunkds], "new")
    rollout.replace(rollout.leader_first()[::-1], "new")
    cluster.programs = PROGRAMS
    rollout.checkpoint()
    old_command_works(cluster, old)
    rollout.verify("old")

    cluster.refused(1, "mount-old", "cluster", "upgrade")
    rollout.replace(["mount-old"], "new")
    raised = cluster.json("cluster", "upgrade")
    assert (raised["raised"], raised["level"]) == (True, 8)
    rollout.checkpoint()

    for name in list(rollout.writers):
        rollout.stop(name)
    rollout.verify("new")
    cluster.fsck(90)
    print(f"{len(rollout.synced)} files, 0 errors, longest round {rollout.longest:.2f} s")
