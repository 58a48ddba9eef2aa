"""A write is acknowledged only when `min_replicas` copies are durable (I12)."""

import os
import subprocess

import pytest

from harness.basics import PATIENCE, run
from harness.calls import sync
from harness.loopback import Cluster

DATA = "data\n"


@pytest.fixture
def unstarted(sandbox):
    (sandbox.work / "source").write_text(DATA)
    return Cluster(sandbox, settings={"session_ttl_s": 7})


@pytest.fixture
def cluster(unstarted):
    """Three chunk daemons. A write needs three replicas in /strict, one in /scratch, and two elsewhere."""
    cluster = unstarted.up()
    cluster.dfs("mkdir", "/strict", "/scratch")
    cluster.dfs("set", "--min-replicas", 3, "/strict")
    cluster.dfs("set", "--min-replicas", 1, "/scratch")
    return cluster


def count_replicas(cluster, path):
    return len(cluster.slices(path)[0]["replicas"])


def assert_stored(cluster, path, *, replicas):
    cluster.dfs("put", cluster.home / "source", path)
    assert count_replicas(cluster, path) == replicas


def assert_refused(cluster, path, *, needed):
    put = ["-q", "--timeout", 5, "put", cluster.home / "source", path]
    cluster.refused(1, f"needs {needed} replicas (min_replicas)", *put)


def wait_repaired(cluster, path):
    cluster.wait_for(f"{path} has three replicas", lambda: count_replicas(cluster, path) == 3)
    assert cluster.dfs("cat", path).stdout == DATA


def lose_one_daemon(cluster):
    cluster.kill("chunkd-3")
    cluster.wait_shown("is (suspect|dead)")


def test_the_quorum_is_at_most_the_number_of_registered_daemons(unstarted):
    cluster = unstarted
    cluster.start("master-1", "chunkd-1")
    cluster.wait_ready(1)
    assert_stored(cluster, "/alone", replicas=1)

    cluster.start("chunkd-2", "chunkd-3")
    wait_repaired(cluster, "/alone")


def test_a_quorum_above_nine_is_bad_input(cluster):
    cluster.refused(2, "1 to 9", "set", "--min-replicas", 10, "/strict")


def test_two_of_three_daemons_suffice_unless_the_directory_needs_three(cluster):
    assert_stored(cluster, "/strict/three", replicas=3)

    lose_one_daemon(cluster)
    assert_stored(cluster, "/two", replicas=2)
    assert_refused(cluster, "/strict/two", needed=3)

    cluster.start("chunkd-3")
    wait_repaired(cluster, "/two")


def test_a_file_that_was_opened_before_its_quorum_was_raised_gets_an_error(cluster):
    lose_one_daemon(cluster)
    with open(cluster.mount() / "raised", "wb", buffering=0) as file:
        cluster.dfs("set", "--min-replicas", 3, "/raised")

        with pytest.raises(OSError, match="Input/output error"):
            file.write(b"data")
            os.fsync(file.fileno())


def test_with_one_of_three_daemons_a_write_waits_for_a_second(cluster):
    cluster.kill("chunkd-2", "chunkd-3")
    cluster.wait_shown("writes wait, then fail")
    assert_refused(cluster, "/one", needed=2)
    assert_stored(cluster, "/scratch/one", replicas=1)

    top = cluster.mount()
    writer = subprocess.Popen(
        ["dd", f"if={cluster.home}/source", f"of={top}/waited", "conv=fsync", "status=none"]
    )
    cluster.wait_logged("mount", "needs 2 replicas")
    assert writer.poll() is None
    cluster.start("chunkd-2")
    assert writer.wait(PATIENCE) == 0

    cluster.start("chunkd-3")
    wait_repaired(cluster, "/scratch/one")
    wait_repaired(cluster, "/waited")


def test_a_copy_by_reference_does_not_inherit_fewer_replicas(cluster):
    cluster.dfs("mkdir", "/single")
    cluster.dfs("set", "--replicas", 1, "/single")
    assert_stored(cluster, "/single/file", replicas=1)

    top = cluster.mount()
    run("cp", "--reflink=auto", top / "single/file", top / "strict/copy")
    sync(top / "strict/copy")
    assert cluster.slices("/strict/copy")[0]["chunk"] != cluster.slices("/single/file")[0]["chunk"]
    assert count_replicas(cluster, "/strict/copy") == 3


def test_the_masters_setting_applies_where_no_directory_overrides_it(cluster):
    cluster.stop("master-1", "chunkd-3")
    cluster.configure("master-1", {"min_replicas": 3})
    cluster.start("master-1")
    cluster.wait_ready(2)

    assert cluster.status()["min_replicas"] == 3
    assert_refused(cluster, "/set", needed=3)
    assert_stored(cluster, "/scratch/two", replicas=2)
