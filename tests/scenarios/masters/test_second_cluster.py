"""A new disk, a restore or a recovery makes no second cluster in the place of one that serves (I21)."""

import os
from pathlib import Path

import pytest

from harness.basics import refused, run
from harness.loopback import Cluster
from harness.samples import Samples
from scenarios.access.joined_cluster import JoinedCluster

from .group import Group

NOBODY = 65534


@pytest.fixture
def cluster(sandbox):
    """Three masters, and a backup that lacks the directory /new."""
    cluster = Cluster(sandbox, masters=3, chunkds=1, settings={"replicas": 1}).up()
    run(*cluster.command("master-1"), "backup", cluster.home / "backup")
    cluster.dfs("mkdir", "/new")
    cluster.wait_replicated()
    return cluster


def restore(cluster, name):
    return [*cluster.command(name), "restore", cluster.home / "backup"]


def test_the_master_of_init_founds_once_and_then_waits_for_a_restore_or_a_leader(sandbox):
    cluster = JoinedCluster(sandbox)
    history = cluster.status()["history"]
    data = cluster.data("master-1")
    run(*cluster.command("master-1"), "backup", cluster.home / "backup")
    assert not (data / "NEW-CLUSTER").exists()
    cluster.create_identity("other", "--admin")

    cluster.kill("master-1")
    cluster.wipe("master-1")
    cluster.start("master-1")
    cluster.wait_logged("master-1", "the data directory is empty.*dfs-master restore")
    cluster.refused(1, "empty data directory", "--credential", "other", "--timeout", 2, "status")

    cluster.stop("master-1")
    os.chown(data, NOBODY, NOBODY)
    assert "revoked since may be valid again" in run(*restore(cluster, "master-1")).stdout
    assert {path.stat().st_uid for path in data.rglob("*")} == {NOBODY}
    cluster.up()
    cluster.start(cluster.join("master"), cluster.join("master"))
    cluster.wait_all_vote()

    cluster.kill(*cluster.masters)
    cluster.wipe("master-1")
    cluster.start(*cluster.masters)
    cluster.wait_logged("master-1", "votes from now on")
    assert cluster.status()["history"] == history


def test_a_master_that_founded_again_is_kept_out_and_sends_clients_to_the_group(sandbox):
    group = Group(sandbox).up()
    group.dfs("mkdir", "/old")
    group.kill(*group.masters)
    group.wipe("master-1")
    group.configure("master-1", {"peers": None})
    group.start("master-1")
    group.wait_ready()

    group.start("master-2", "master-3")
    group.wait_logged("master-1", "this master serves nobody")
    group.dfs("--masters", group.address["master-1"], "stat", "/old")
    group.wait_shown("master 1 has cluster history .* `bootstrap = false`")

    group.stop("master-1")
    group.wipe("master-1")
    group.configure("master-1", {"peers": None, "bootstrap": False})
    group.start("master-1")
    group.settle()


def test_recover_and_restore_are_refused_while_the_others_serve(cluster):
    cluster.stop("master-1")
    refused(1, "the cluster still serves", *cluster.command("master-1"), "recover", "--others-are-lost")
    cluster.start("master-1")
    cluster.wait_replicated()

    cluster.stop("master-1")
    cluster.wipe("master-1")
    refused(1, "the cluster still serves", *restore(cluster, "master-1"))
    cluster.configure("master-1", {"peers": None, "bootstrap": False, "advertise": "localhost"})
    refused(1, "the cluster still serves", *restore(cluster, "master-1"))
    cluster.start("master-1")
    cluster.wait_replicated()


def test_a_master_that_was_restored_unnoticed_gives_way_for_good(cluster):
    samples = Samples(cluster).put("a")
    cluster.kill(*cluster.processes)
    cluster.wipe("master-1")
    run(*restore(cluster, "master-1"))

    cluster.start(*cluster.masters)
    cluster.wait_logged("master-2", "predates the last restore")
    cluster.start("chunkd-1")
    displaced = cluster.wait_logged("master-1", "this master serves nobody")
    cluster.kill("master-1")
    cluster.start("master-1")
    cluster.wait_logged("master-1", "this master serves nobody", displaced.end())
    cluster.dfs("stat", "/new")
    samples.put("b").verify()


def test_a_daemon_that_finds_a_drill_stays_with_its_masters_even_when_they_are_down(cluster):
    samples = Samples(cluster).put("a")
    cluster.configure_extra_master("master-5")
    assert "the original cluster still serves" in run(*restore(cluster, "master-5")).stderr
    cluster.start("master-5")
    cluster.wait_logged("master-5", "leading")

    cluster.kill("chunkd-1")
    addresses = [cluster.address[name] for name in ("master-5", *cluster.masters)]
    cluster.configure("chunkd-1", {"masters": addresses})
    cluster.start("chunkd-1")
    cluster.wait_logged("chunkd-1", "masters still served")

    cluster.kill("chunkd-1", *cluster.masters)
    logged = len(cluster.log("chunkd-1"))
    cluster.start("chunkd-1")
    cluster.wait_logged("chunkd-1", "masters still served", logged)
    cluster.start(*cluster.masters)
    cluster.wait_ready()
    samples.put("b").verify()

    # Once the masters are lost, a new restore gets the daemon.
    cluster.kill("master-5", *cluster.masters)
    cluster.wipe("master-5")
    run(*restore(cluster, "master-5"))
    cluster.start("master-5")
    cluster.wait_logged("chunkd-1", f"attached to the master.*{cluster.address['master-5']}")


def test_a_recovered_master_with_new_data_outlasts_the_return_of_the_others(sandbox):
    cluster = Cluster(sandbox, masters=3, chunkds=2, settings={"replicas": 1})
    cluster.start(*cluster.masters, "chunkd-1")
    cluster.wait_ready(1)
    # The leader counts the daemon before it has stored the term. Without a term it would follow any master.
    cluster.wait_logged("chunkd-1", "attached to the master")
    for name in ("master-2", "master-3"):
        cluster.wait_logged(name, "votes from now on")
    cluster.kill(*cluster.processes)
    run(*cluster.command("master-1"), "recover", "--others-are-lost")
    cluster.start("master-1", "chunkd-2")
    cluster.wait_logged("chunkd-2", "attached to the master")
    samples = Samples(cluster).put("a")

    cluster.environment["DFS_MASTERS"] = cluster.address["master-1"]
    cluster.start("master-2", "master-3", "chunkd-1")
    cluster.wait_shown("another group, with a master at")
    samples.verify()


@pytest.mark.needs("faketime")
def test_a_backup_from_the_future_is_restored_only_on_request(sandbox):
    cluster = Cluster(sandbox, chunkds=0)
    library = next(Path("/usr/lib").glob("**/libfaketimeMT.so.1"))
    future = {"LD_PRELOAD": str(library), "FAKETIME": "+60d", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    cluster.variables["master-1"] = future
    cluster.up().dfs("mkdir", "/kept")
    run(*cluster.command("master-1"), "backup", cluster.home / "backup", env=os.environ | future)
    cluster.kill("master-1")
    cluster.wipe("master-1")
    cluster.variables.clear()

    refused(2, "pass --trust-clock", *restore(cluster, "master-1"))
    run(*restore(cluster, "master-1"), "--trust-clock")
    cluster.up().dfs("stat", "/kept")


def test_a_needless_restore_is_undone_by_recovering_the_original(sandbox):
    cluster = Cluster(sandbox, chunkds=1, settings={"replicas": 1}).up()
    run(*cluster.command("master-1"), "backup", cluster.home / "backup")
    samples = Samples(cluster).put("a")
    cluster.stop("master-1")
    original = cluster.data("master-1").rename(cluster.home / "original")
    run(*restore(cluster, "master-1"))
    cluster.start("master-1")
    cluster.wait_ready()

    cluster.stop("master-1")
    cluster.wipe("master-1")
    original.rename(cluster.data("master-1"))
    cluster.start("master-1")
    cluster.wait_shown("has followed a restored or recovered master.*dfs-master recover")
    # Its attempts must not count as contact, or its chunks would never be repaired.
    cluster.wait_for("the daemon counts as dead", lambda: cluster.status()["nodes"][0]["state"] == "dead")

    cluster.stop("master-1")
    run(*cluster.command("master-1"), "recover", "--others-are-lost")
    cluster.start("master-1")
    cluster.wait_ready()
    samples.verify()
