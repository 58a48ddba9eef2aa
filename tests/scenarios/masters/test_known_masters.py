"""Programs remember the masters that they learned of, and that never leads them to another cluster."""

import os
import shutil
from pathlib import Path

import pytest

from harness.loopback import Cluster
from harness.settings import write_settings

from ..access.joined_cluster import JoinedCluster

FIRST = "127.0.0.1:7101"
SECOND = "127.0.0.1:7102"


def wait_remembered(cluster, directory):
    def is_stored():
        return any(SECOND in path.read_text() for path in Path(directory).glob("known-masters-*"))

    cluster.wait_for(f"{directory} has the second master", is_stored)


@pytest.fixture
def replaced(sandbox):
    """An open cluster whose settings name only a master that has been replaced."""
    cluster = Cluster(sandbox, masters=1, chunkds=1, settings={"replicas": 1}).up()
    cluster.dfs("put", "-", "/file", input="data")
    cluster.configure_extra_master("master-2", {"join": True})
    cluster.start("master-2")
    cluster.wait_logged("master-2", "serving")
    cluster.dfs("master", "add", SECOND)
    for name in ("master-1", "chunkd-1"):
        wait_remembered(cluster, cluster.data(name))

    cluster.dfs("master", "remove", 1)
    cluster.kill("master-1", "chunkd-1")
    return cluster


def test_every_program_of_an_open_cluster_finds_the_new_master(replaced):
    replaced.start("chunkd-1")
    replaced.wait_ready()
    assert replaced.dfs("cat", "/file").stdout == "data"
    assert (replaced.mount() / "file").read_text() == "data"
    replaced.run("dfs-master", "--config", replaced.config("master-1"), "backup", replaced.home / "backup")


def test_a_remembered_address_of_another_cluster_is_skipped(replaced):
    replaced.kill("master-2")
    replaced.wipe("master-2")
    replaced.configure_extra_master("master-2")
    replaced.start("master-2")
    replaced.wait_for("the other cluster serves", lambda: replaced.succeeds("--masters", SECOND, "ls"))

    for command in ("ls", "status"):
        replaced.refused(1, "belongs to another cluster", "--timeout", 3, command)


def test_a_replaced_machine_attracts_no_client_while_the_cluster_answers(replaced):
    replaced.wait_for("the new master leads", lambda: replaced.succeeds("stat", "/file"))
    replaced.wipe("master-1")
    replaced.start("master-1")
    replaced.wait_for("the other cluster serves", lambda: replaced.succeeds("--masters", FIRST, "ls"))
    replaced.dfs("stat", "/file")

    # It accepts connections, but does not lead.
    replaced.freeze("master-2")
    replaced.refused(1, "has left the cluster", "--timeout", 2, "status")

    replaced.kill("master-2")
    replaced.refused(1, "No such file", "stat", "/file")


def test_a_secure_cluster_is_found_from_its_own_settings_and_not_from_a_drills(sandbox):
    cluster = JoinedCluster(sandbox)
    cluster.start(cluster.join("chunkd"))
    os.mkdir("gateway")
    cluster.dfs("access", "create", "gateway", "--admin", "--out", "gateway/credential")
    settings = {"credential": cluster.home / "gateway/credential", "s3": "127.0.0.1:7301"}
    gateway = [cluster.programs / "dfs-gateway", "--config", write_settings(Path("gateway.toml"), settings)]
    cluster.spawn("gateway", gateway)

    cluster.start(cluster.join("master"))
    for directory in ("gateway", "etc/chunkd-1/chunkd"):
        wait_remembered(cluster, directory)
    cluster.dfs("master", "remove", 1)
    cluster.kill("master-1", "chunkd-1", "gateway")

    cluster.wipe("chunkd-1")
    logged = len(cluster.log("chunkd-1"))
    cluster.start("chunkd-1")
    cluster.spawn("gateway", gateway)
    cluster.wait_logged("chunkd-1", "attached to the master", logged)
    cluster.wait_for("the gateway is ready", lambda: cluster.get("gateway", "readyz")[0] == 200)

    shutil.copytree("etc/master-1", "copy")
    copy = cluster.environment | {"DFS_CREDENTIAL": "copy/admin.credential"}
    cluster.dfs("ls", env=copy | {"DFS_MASTERS": FIRST})
    for command in ("ls", "status"):
        cluster.refused(1, "cannot reach", "--timeout", 1, command, env=copy | {"DFS_MASTERS": "127.0.0.5"})
