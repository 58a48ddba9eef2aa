"""A client that ends during a failover closes its session with the next leader."""

import os
import signal

import pytest

from harness.basics import has_ended, wait_for
from harness.local import LocalCluster
from harness.loopback import Cluster
from scenarios.gateway.site import User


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


def test_a_gateway_that_stops_beside_a_silent_leader_leaves_no_session(sandbox):
    site = LocalCluster(sandbox, gateway=True).up("--masters", 3, "--chunkds", 1)
    leader = site.leader()
    gateway = site.pid("gateway")
    User(site, "operator", "--admin").client(region_name="us-east-1").list_buckets()
    assert "gateway" in site.dfs("status", "--clients").stdout

    with site.frozen(leader):
        os.kill(gateway, signal.SIGTERM)
        wait_for("the gateway has ended", lambda: has_ended(gateway))
        assert "gateway" not in site.dfs("status", "--clients").stdout
