"""`dfs limit` slows the programs of an identity or a user, and fails none. The simulator checks the rates."""

import os
import subprocess
import time

import pytest

from harness.basics import MIB, run, wait_for
from harness.calls import read_file, write_synced
from harness.local import LocalCluster
from scenarios.compatibility.json_shapes import shape_of
from scenarios.compatibility.test_json import read_catalog

from ..callers.mounts import AS_USER, USER


@pytest.fixture
def cluster(sandbox):
    cluster = LocalCluster(sandbox).up("--chunkds", 1)
    cluster.dfs("access", "create", "team", "--out", cluster.work / "credential")
    return cluster


def limit(cluster, command, *arguments):
    value = cluster.json("limit", command, *arguments)
    read_catalog().check(f"limit {command}", shape_of([value]))
    return value


def seconds_of(work):
    """A busy machine only adds to them, so the tests check the least time."""
    began = time.monotonic()
    work()
    return time.monotonic() - began


def test_limits_are_stored_listed_and_refused(cluster):
    limit(cluster, "set", "--identity", "team", "--read", "2MiB/s", "--ops", 7)
    limit(cluster, "set", "--identity", "team", "--write", "1MiB", "--ops", "off")
    limit(cluster, "set", "--user", "daemon", "--ops", 5)
    cluster.refused(1, 'there is no identity "other"', "limit", "set", "--identity", "other", "--ops", 5)
    cluster.refused(1, "there is no such limit", "limit", "rm", "--user", 4242)
    assert not cluster.succeeds("--credential", cluster.work / "credential", "limit", "rm", "--identity", "team")

    cluster.kill("master-1")
    cluster.up()
    rows = [(row["identity"], row["uid"], row["read_bytes_per_s"], row["write_bytes_per_s"], row["ops_per_s"]) for row in limit(cluster, "ls")]
    assert rows == [("team", None, 2 * MIB, MIB, None), (None, USER, None, None, 5)]
    limit(cluster, "rm", "--identity", "team")
    assert [row["user"] for row in limit(cluster, "ls")] == ["daemon"]


def test_an_identitys_reads_writes_and_operations_are_slowed(cluster):
    data = os.urandom(8 * MIB)
    write_synced(cluster.top / "stored", data)
    limit(cluster, "set", "--identity", "team", "--read", "2MiB", "--write", "2MiB", "--ops", 20)
    top = cluster.mount("team", f"credential={cluster.work / 'credential'}")

    assert seconds_of(lambda: write_synced(top / "written", data)) > 3
    assert seconds_of(lambda: run("cmp", top / "stored", cluster.top / "written")) > 2
    assert seconds_of(lambda: [(top / str(number)).mkdir() for number in range(80)]) > 3


def test_a_users_limit_holds_up_neither_others_nor_a_recall_and_ends_at_once(cluster):
    cluster.top.chmod(0o777)
    other = cluster.mount("other")
    limit(cluster, "set", "--user", USER, "--write", "64KiB")
    other.joinpath("sign").touch()
    assert cluster.top.joinpath("sign").exists()

    # It would take half an hour.
    command = [*AS_USER, "dd", "if=/dev/zero", f"of={cluster.top}/slow", "bs=1M", "count=120", "conv=fsync", "status=none"]
    with subprocess.Popen(command) as writer:
        try:
            wait_for("another machine sees its data", lambda: (other / "slow").exists() and read_file(other / "slow"))
            write_synced(cluster.top / "quick", bytes(60 * MIB))
            assert writer.poll() is None
        finally:
            limit(cluster, "rm", "--user", USER)
    assert (writer.returncode, (other / "slow").stat().st_size) == (0, 120 * MIB)
