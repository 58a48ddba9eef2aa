"""Chunk daemons leave a silent leader as soon as another one is elected, and not before."""

import signal
import time

from harness.loopback import Cluster


def test_a_daemon_follows_an_election_before_its_stream_times_out(sandbox):
    cluster = Cluster(sandbox, 3, 1).up()
    cluster.wait_replicated()
    leader = cluster.leader()
    logged = len(cluster.log("chunkd-1"))

    cluster.freeze(leader)
    cluster.wait_logged("chunkd-1", "attached to the master", logged)
    assert "another one leads" in cluster.log("chunkd-1")[logged:]


def test_a_daemon_stays_with_a_slow_leader_that_it_knows_by_another_name(sandbox):
    cluster = Cluster(sandbox, 1, 1)
    cluster.configure("chunkd-1", {"masters": ["localhost:7101"]})
    cluster.up()

    cluster.freeze("master-1")
    time.sleep(3)
    cluster.processes["master-1"].send_signal(signal.SIGCONT)
    cluster.wait_replicated()
    assert cluster.log("master-1").count("a chunk daemon attached") == 1
