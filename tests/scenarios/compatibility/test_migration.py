"""A leader migrates a cluster below level 7 before it serves. `stored_data` has this for every fixture."""

import re
import shutil
import time
from collections import Counter
from datetime import datetime

import pytest

from harness import manifest
from harness.basics import ROOT, refused, run
from harness.loopback import Cluster

from .stored_data import MASTERS, Fixture, verify

pytestmark = pytest.mark.needs("xz")


def unpack(sandbox, name):
    fixture = Fixture(sandbox, ROOT / f"tests/fixtures/{name}.tar.xz")
    return fixture.cluster(MASTERS), fixture.tree


def recorded_levels(cluster):
    return {(cluster.data(name) / "IDENTITY").read_text().splitlines()[0] for name in cluster.masters}


def wait_refused(cluster, text):
    cluster.wait_for(text, lambda: text in cluster.dfs("--timeout", 2, "status", check=False).stderr)


def backups(cluster):
    return [path for name in cluster.masters for path in cluster.data(name).glob("before-migration/*")]


def test_it_waits_for_every_master_and_for_a_backup_and_survives_a_crash(sandbox):
    cluster, tree = unpack(sandbox, "level-4")
    obstacles = [cluster.data(name) / "before-migration" for name in cluster.masters]
    for path in obstacles:
        path.touch()

    cluster.start("master-1", "master-2", *cluster.chunkds)
    wait_refused(cluster, "migrating from feature level 4 to 7: upgrade and start every master: master 3")
    restore = [*cluster.command("master-3"), "restore", sandbox.work / "backup"]
    shutil.move(cluster.data("master-3"), sandbox.work / "aside")
    refused(1, "the cluster still serves", *restore)
    shutil.rmtree(cluster.data("master-3"), ignore_errors=True)
    shutil.move(sandbox.work / "aside", cluster.data("master-3"))

    cluster.start("master-3")
    wait_refused(cluster, "cannot write a backup first")
    cluster.kill(*cluster.masters)
    assert recorded_levels(cluster) == {"format = 4"}

    for path in obstacles:
        path.unlink()
        path.mkdir()
        (path / "level-4.backup").write_text("of an interrupted attempt")
    cluster.start(*cluster.masters)
    cluster.wait_replicated()
    assert cluster.status()["level"] == 7
    held_until = re.search(r"held_until=(\S+)", "".join(map(cluster.log, cluster.masters)))[1]
    assert 47 < (datetime.fromisoformat(held_until).timestamp() - time.time()) / 3600 <= 48
    assert any(path.stat().st_size > 1000 for path in backups(cluster))
    verify(cluster, tree)

    # Quotas of users are new in level 7, and count the old files.
    files = {entry["ino"]: entry for entry in tree.values() if entry["mode"][0] == "-"}
    owners = Counter(entry["uid"] for entry in files.values())
    report = cluster.json("du", "--by", "user", "/")
    assert {line["uid"] for line in report if line["files"]} >= owners.keys()


@pytest.mark.parametrize("name", ["9fe006f", "level-5"])
def test_its_backup_restores_files_that_were_removed_afterwards(sandbox, name):
    cluster, tree = unpack(sandbox, name)
    cluster.up()
    backup = shutil.copy(backups(cluster)[0], sandbox.work / "first.backup")
    assert backups(cluster)[0].stat().st_mode & 0o077 == 0

    # The fixture's own holds must not be what keeps the data.
    for hold in cluster.status()["backups"][:-1]:
        cluster.dfs("backup", "release", hold["backup"])
    cluster.dfs("rm", "-r", "/data")
    cluster.dfs("trash", "empty")
    cluster.dfs("gc")

    cluster.stop(*cluster.masters)
    for master in cluster.masters:
        cluster.wipe(master)
    cluster.configure("master-1", {"peers": None})
    run(*cluster.command("master-1"), "restore", backup)
    cluster.start("master-1")
    cluster.wait_ready()
    manifest.compare(tree, manifest.describe(cluster.mount("reader")))


def test_a_cluster_from_below_level_4_gets_the_default_trash(sandbox):
    cluster, _ = unpack(sandbox, "level-3")
    cluster.up()
    cluster.wait_for("the trash is on", lambda: cluster.json("du", "/")["trash_s"] == 86400)
    cluster.dfs("put", "-", "/removed", input="kept")
    cluster.dfs("rm", "/removed")
    assert [entry["path"] for entry in cluster.json("trash", "ls")] == ["/removed"]

    cluster.dfs("set", "--trash", "off", "/")
    cluster.restart(*cluster.masters)
    cluster.wait_ready()
    assert cluster.json("du", "/")["trash_s"] == 0

    cluster.dfs("set", "--trash", "default", "/")
    assert cluster.json("du", "/")["trash_s"] == 86400


def test_no_new_cluster_begins_below_level_7(sandbox):
    cluster = Cluster(sandbox, chunkds=0, settings={"initial_level": 1}).up()
    assert (cluster.status()["level"], backups(cluster)) == (7, [])
