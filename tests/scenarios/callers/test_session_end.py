"""A mount that ends during a failover closes its session with the next leader."""

import os
import signal

import pytest

from harness.loopback import Cluster


def mount_with_cached_root(cluster):
    """The flush opens the root, and would otherwise wait for a leader itself."""
    place = cluster.mount("leaving")
    os.listdir(place)
    os.stat(place)


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "silent"])
def test_an_unmount_during_a_failover_leaves_no_session(sandbox, fault):
    cluster = Cluster(sandbox, 3, 1).up()
    mount_with_cached_root(cluster)
    assert "leaving" in cluster.dfs("status", "--clients").stdout
    leader = cluster.leader()

    cluster.processes[leader].send_signal(fault)
    cluster.stop("leaving")
    cluster.kill(leader)
    assert "leaving" not in cluster.dfs("status", "--clients").stdout


def test_an_unmount_without_any_master_succeeds(sandbox):
    cluster = Cluster(sandbox, 1, 1).up()
    mount_with_cached_root(cluster)
    process = cluster.processes["leaving"]

    cluster.kill("master-1")
    process.terminate()
    assert process.wait(30) == 0
