"""Chunk daemons and mounts serve one cluster history (I11), and refuse a master that has another."""

import re

import pytest

from harness.basics import poll, refused, run
from harness.loopback import Cluster
from harness.samples import Samples, files_below


@pytest.fixture
def cluster(sandbox):
    return Cluster(sandbox, chunkds=2, settings={"peers": None, "replicas": 2, "dead_after_s": 10}).up()


@pytest.fixture(autouse=True)
def samples(cluster):
    return Samples(cluster).put("a", "b", "c")


def recorded_terms(cluster):
    return [(cluster.data(name) / "TERM").read_bytes() for name in cluster.chunkds]


def test_an_empty_master_is_refused_until_its_directory_is_back(cluster, samples):
    top = cluster.mount()
    run("cmp", top / "a", samples.directory / "a")
    history = cluster.status()["history"]
    assert history in (cluster.data("chunkd-1") / "HISTORY").read_text()

    # The second daemon stands for one that has not recorded the history yet.
    cluster.stop("chunkd-2", "master-1")
    second_record = cluster.data("chunkd-2") / "HISTORY"
    second_record.unlink()
    real_directory = cluster.data("master-1").rename(cluster.home / "real")
    terms = recorded_terms(cluster)

    cluster.configure("master-1", {"bootstrap": True})
    cluster.start("master-1", "chunkd-2")
    cluster.wait_logged("chunkd-1", f"belongs to cluster history {history}, but the master has history")
    cluster.wait_logged("chunkd-2", "holds chunks, but is not registered with this master")
    cluster.wait_logged("mount", f"the client belongs to cluster history {history}")
    cluster.wait_shown(f"{cluster.node_id('chunkd-1')} at {cluster.address['chunkd-1']} is refused")
    assert cluster.status()["nodes"] == []
    assert recorded_terms(cluster) == terms
    assert not second_record.exists()

    cluster.stop("master-1")
    cluster.wipe("master-1")
    real_directory.rename(cluster.data("master-1"))
    cluster.start("master-1")
    cluster.wait_ready()

    samples.verify()
    run("cp", samples.directory / "b", top / "copy")
    run("cmp", samples.directory / "b", top / "copy")
    assert history in second_record.read_text()
    cluster.stop("mount")


def test_a_restored_cluster_has_the_same_history(cluster, samples):
    history = cluster.status()["history"]
    run(*cluster.command("master-1"), "backup", cluster.home / "backup")
    cluster.stop("master-1")
    cluster.wipe("master-1")

    run(*cluster.command("master-1"), "restore", cluster.home / "backup")
    cluster.start("master-1")
    cluster.wait_ready()
    assert cluster.status()["history"] == history
    samples.verify()


def test_an_erased_daemon_joins_a_new_cluster_under_a_new_id(cluster):
    node = cluster.node_id("chunkd-1")
    chunks = cluster.data("chunkd-1") / "chunks"
    erase = [*cluster.command("chunkd-1"), "--erase"]
    refused(1, "stop the daemon first", *erase, node)
    cluster.stop("master-1", "chunkd-1")
    refused(2, f"belongs to chunk daemon {node}", *erase, cluster.node_id("chunkd-2"))
    assert files_below(chunks)

    run(*erase, node)
    assert files_below(chunks) == []

    cluster.wipe("master-1")
    cluster.start("master-1", "chunkd-1")
    cluster.wait_ready(1)
    assert cluster.node_id("chunkd-1") != node


def test_the_leader_logs_each_state_of_a_dying_daemon_once(cluster):
    address = cluster.address["chunkd-1"]

    def logged_states():
        return re.findall(f"a chunk daemon is (up|suspect|dead).*{address}", cluster.log("master-1"))

    cluster.wait_logged("master-1", f"INFO.*a chunk daemon is up.*{address}")
    cluster.kill("chunkd-1")
    cluster.wait_logged("master-1", f"WARN.*a chunk daemon is dead.*{address}")

    # A repeated line would come with the leader's next check.
    poll(lambda: len(logged_states()) > 3, seconds=1)
    assert logged_states() == ["up", "suspect", "dead"]
