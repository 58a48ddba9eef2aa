"""Coded data survives the loss of one host if its replicas would, or the cluster says that it does not."""

import os

from harness.basics import MIB
from harness.forms import RecordingCluster

UNSAFE = "would not survive the loss of one host"
DATA = os.urandom(MIB)


def start(sandbox, hosts, running):
    """Each letter is the host of one daemon. The first `running` are started, and /file is written."""
    cluster = RecordingCluster(sandbox, 1, len(hosts), {})
    for name, host in zip(cluster.chunkds, hosts, strict=True):
        cluster.configure(name, {"host": f"host-{host}"})
    cluster.start("master-1", *cluster.chunkds[:running])
    cluster.wait_ready(running)

    (cluster.home / "source").write_bytes(DATA)
    cluster.dfs("put", cluster.home / "source", "/file")
    return cluster


def assert_survives(cluster, *names):
    cluster.kill(*names)
    assert cluster.dfs("cat", "/file", text=False).stdout == DATA


def test_a_policy_a_conversion_and_a_drain_each_need_enough_hosts(sandbox):
    cluster = start(sandbox, "aabcd", 3)
    cluster.refused(1, UNSAFE, "set", "--erasure", "2+1", "/file")
    cluster.dfs("mkdir", "/scratch")
    cluster.dfs("set", "--erasure", "2+1", "--replicas", "1", "/scratch")

    cluster.start("chunkd-4")
    cluster.wait_ready(4)
    cluster.kill("chunkd-4")
    cluster.dfs("set", "--erasure", "2+1", "/file")
    cluster.wait_shown(f"conversions are delayed: .*{UNSAFE}")
    assert cluster.forms("/file") == {"replicas"}

    cluster.start("chunkd-4")
    cluster.set("/file")
    cluster.refused(1, UNSAFE, "node", "drain", "host-c", "--wait", "3")
    cluster.start("chunkd-5")
    cluster.dfs("node", "drain", "host-c", "--wait", "120")
    assert_survives(cluster, "chunkd-1", "chunkd-2", "chunkd-4")


def test_stripes_of_one_host_are_reported_and_spread_as_hosts_join(sandbox):
    cluster = start(sandbox, "aaabc", 3)
    cluster.set("--erasure", "2+1", "/file")
    cluster.fsck()

    cluster.start("chunkd-4")
    cluster.wait_shown("1 erasure-coded chunks depend on host host-a")
    assert cluster.metric("master-1", "dfs_cluster_host_dependent_chunks") == 1
    for command in ("fsck", "health"):
        done = cluster.dfs(command, check=False)
        assert (done.returncode, "depend on" in done.stdout) == (1, True), done

    cluster.start("chunkd-5")
    cluster.wait_for("the fragments are spread", lambda: cluster.succeeds("health"))
    assert_survives(cluster, *cluster.chunkds[:3])
