"""Readers whose open the leader does not know of, beside other opens of the same file."""

import os
import time

import pytest

from harness import calls
from harness.basics import run
from harness.local import frozen
from harness.loopback import Cluster


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    return Cluster(module_sandbox, chunkds=1, settings={"replicas": 1}).up()


@pytest.fixture(scope="module")
def mounts(cluster):
    return [cluster.mount("first", options="noatime,allow_other"), cluster.mount("second")]


@pytest.fixture(scope="module")
def soft(cluster):
    return cluster.mount("soft", options="noatime,timeout=5")


@pytest.mark.parametrize("flags", [os.O_WRONLY, os.O_WRONLY | os.O_APPEND, os.O_WRONLY | os.O_TRUNC])
def test_a_writers_close_leaves_a_reader_its_access(mounts, flags):
    """The reader's open is delegated, so the leader knows only of the writer's."""
    for number in range(5):
        own, other = (top / f"reader-{flags}-{number}" for top in mounts)
        calls.write_synced(own, b"")
        other.stat()
        own.stat()

        with open(own, "rb") as reader:
            os.close(os.open(own, flags))
            other.write_bytes(b"new")
            assert reader.read() == b"new"


def test_a_delegated_reader_does_not_cost_a_closed_writer_its_data(cluster, mounts, soft):
    other = mounts[1] / "slowly stored"
    own = soft / other.name
    calls.write_synced(other, b"")
    writer = os.open(own, os.O_WRONLY)

    with open(own, "rb"):
        with frozen(cluster.processes["chunkd-1"].pid):
            os.write(writer, b"data")
            with pytest.raises(OSError, match="Input/output error"):
                os.close(writer)
            # After 0.4 s, the client closes a writer at the leader if another writer remains.
            time.sleep(1)

        assert other.read_bytes() == b"data"


def test_a_closed_writer_does_not_wait_for_the_data_of_an_open_one(cluster, soft):
    """Such waits would pile up beside a busy writer, until every close on the mount became synchronous."""
    path = soft / "two writers"
    calls.write_synced(path, b"")
    staying = os.open(path, os.O_WRONLY)
    leaving = os.open(path, os.O_WRONLY)

    def closes():
        return cluster.metric("master-1", 'dfs_master_request_duration_seconds_count{op="close"}')

    with open(path, "rb"), frozen(cluster.processes["chunkd-1"].pid):
        os.write(staying, b"data")
        time.sleep(1)
        before = closes()
        with pytest.raises(OSError, match="Input/output error"):
            os.close(leaving)
        cluster.wait_for("the leader closes the writer", lambda: closes() > before, seconds=20)

    os.close(staying)
    assert path.read_bytes() == b"data"


@pytest.mark.needs("setfacl")
@pytest.mark.parametrize("change", ["chmod 600", "chgrp 0", "setfacl -m u:1000:-"])
@pytest.mark.parametrize("state", ["shared", "leased", "written"])
def test_a_change_of_permissions_leaves_a_reader_its_access(mounts, state, change):
    """The leader would refuse the reader's delegated open if it learned of it only afterwards."""
    own, other = (top / f"{state} {change}" for top in mounts)
    with open(own, "wb", buffering=0) as writer:
        os.chown(own, 0, 1000)
        own.chmod(0o640)
        os.fsync(writer.fileno())
        if state == "shared":
            other.stat()

        reader = open_for_user(1000, own)
        if state == "written":
            writer.write(b"old")
        run(*change.split(), own)

    with reader:
        other.write_bytes(b"new")
        assert reader.read() == b"new"


def open_for_user(user, path):
    os.setegid(user)
    os.seteuid(user)
    try:
        return open(path, "rb")
    finally:
        os.seteuid(0)
        os.setegid(0)
