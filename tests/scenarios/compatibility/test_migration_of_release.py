"""What a cluster at level 6 gains from its migration. The last release makes the old data."""

import os
import shutil
import time

import pytest

from harness.basics import MIB, PROGRAMS, released, run
from harness.calls import write_synced
from harness.clocks import FakeClockCluster
from harness.loopback import Cluster

SETTINGS = {"replicas": 1, "session_ttl_s": 3}
DAY = 86_400


def keep_at_level_6(cluster):
    cluster.programs = released("0.3.0")
    cluster.configure("master-1", {"initial_level": 6})
    return cluster


def replace_servers(cluster):
    cluster.stop(*reversed(cluster.processes))
    cluster.programs = PROGRAMS
    cluster.configure("master-1")
    cluster.up()


@pytest.fixture
def cluster(sandbox):
    return keep_at_level_6(Cluster(sandbox, 1, 1, SETTINGS)).up()


def test_a_new_client_refuses_it_and_leaves_an_old_mount_running(cluster):
    cluster.refused(1, "upgrade the masters first", "ls", "/", programs=PROGRAMS)

    top = cluster.mount()
    takeover = cluster.run("dfs-mount", "--takeover", top, programs=PROGRAMS, check=False)
    assert (takeover.returncode, "upgrade the masters first" in takeover.stderr) == (1, True), takeover
    write_synced(top / "file", b"data")

    # A mount of the last release goes on through the migration.
    cluster.configure("master-1")
    cluster.restart("master-1", programs=PROGRAMS)
    write_synced(top / "later", b"more")
    assert cluster.dfs("cat", "/file", "/later", programs=PROGRAMS).stdout == "datamore"


def test_the_old_programs_restore_the_backup(cluster):
    cluster.dfs("put", "-", "/file", input="data")
    replace_servers(cluster)
    cluster.dfs("rm", "/file")
    cluster.stop("chunkd-1", "master-1")

    backup = shutil.copy(cluster.data("master-1") / "before-migration/level-6.backup", cluster.home)
    cluster.wipe("master-1")
    run(*keep_at_level_6(cluster).command("master-1"), "restore", backup)
    assert (cluster.up().status()["level"], cluster.dfs("cat", "/file").stdout) == (6, "data")


def test_quotas_of_users_count_old_files_and_an_old_quota_gets_no_allowance(cluster):
    top = cluster.mount()
    write_synced(top / "mine", bytes(600_000))
    os.chown(top / "mine", 1000, 1000)
    os.setxattr(top / "mine", "user.a", bytes(10_239))
    cluster.dfs("quota", "set", "/", "--bytes", "1GiB")
    replace_servers(cluster)

    assert cluster.json("quota", "set", "/", "--user", "1000", "--bytes", "1MiB")["used_bytes"] == 610_000
    assert cluster.json("quota", "set", "/", "--bytes", "2GiB").get("quota_history_bytes") is None
    cluster.fsck()


def test_data_that_was_cut_earlier_is_freed(cluster):
    def stored():
        return sum(path.stat().st_blocks * 512 for path in cluster.data("chunkd-1").rglob("*.chunk"))

    cluster.dfs("set", "--trash", "off", "/")
    data = os.urandom(2 * MIB)
    write_synced(cluster.mount() / "file", data)
    os.truncate(cluster.place("mount") / "file", 20_000)
    replace_servers(cluster)
    assert stored() >= len(data)

    for hold in cluster.status()["backups"]:
        cluster.dfs("backup", "release", hold["backup"])
    cluster.wait_for("it is freed", lambda: cluster.succeeds("gc") and stored() < MIB, interval=1)
    assert (cluster.mount() / "file").read_bytes() == data[:20_000]


@pytest.mark.needs("faketime")
def test_a_time_in_the_future_is_set_back_and_expires_nothing(sandbox):
    site = keep_at_level_6(FakeClockCluster(sandbox, ["master-1", "chunkd-1"]))
    site.reboot(60)
    site.reboot(0)
    site.dfs("mkdir", "/removed")
    site.dfs("rm", "-r", "/removed")
    site.dfs("snapshot", "create", "/", "locked", "--lock-until", "1d")
    replace_servers(site)

    top = site.mount()

    def has_real_time():
        (top / os.urandom(4).hex()).mkdir()
        return abs(top.stat().st_mtime - time.time()) < DAY

    site.wait_for("the time is back", has_real_time, interval=0.5)
    assert [entry["path"] for entry in site.json("trash", "ls", "/")] == ["/removed"]
    site.refused(1, "locked", "snapshot", "rm", "/", "locked")
    site.fsck()


@pytest.mark.needs("faketime")
def test_a_wrong_clock_at_the_migration_expires_nothing(sandbox):
    site = keep_at_level_6(FakeClockCluster(sandbox, ["master-1", "chunkd-1"])).up()
    site.dfs("mkdir", "/removed")
    site.dfs("rm", "-r", "/removed")
    site.reboot(60)
    site.dfs("mkdir", "/during")
    replace_servers(site)

    # Every job that could delete it makes a pass.
    time.sleep(2.5)
    assert [entry["path"] for entry in site.json("trash", "ls", "/")] == ["/removed"]
