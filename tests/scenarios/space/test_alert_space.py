"""The space that a tenant's alerts and schedules hold."""

import os
import time

import pytest

from harness.basics import MIB
from harness.calls import write_synced
from harness.clocks import FakeClockCluster

FILES = 4
ALERTS = {"authentication": "optional", "audit.mass_change_files": FILES, "audit.new_file_s": 0}


def add_tenant(cluster):
    credential = cluster.home / "tenant.credential"
    cluster.dfs("mkdir", "/tenant")
    cluster.as_admin("access", "create", "tenant", "--path", "/tenant", "--out", credential)
    return "--credential", credential


def fill(cluster, name, mebibytes):
    """Not with `dfs put`, whose renames would raise an alert."""
    top = cluster.mount() / "tenant" / name
    top.mkdir()
    for number in range(FILES):
        write_synced(top / str(number), os.urandom(mebibytes * MIB))
    cluster.stop("mount")


def protected(cluster):
    return [path for alert in cluster.json("alerts") for path in alert["directories"]]


def test_a_tenants_alert_snapshots_count_in_its_allowance(start):
    cluster = start(more=ALERTS)
    tenant = add_tenant(cluster)
    cluster.dfs("quota", "set", "/tenant", "--bytes", "1GiB", "--history", "3MiB")
    fill(cluster, "first", 1)
    fill(cluster, "second", 1)
    top = cluster.mount(options=f"credential={tenant[1]}")

    def truncate(name, size):
        for number in range(FILES):
            os.truncate(top / name / str(number), size)

    truncate("first", MIB - 1)
    cluster.wait_for("the alert has a snapshot", lambda: cluster.json("snapshot", "ls", "/tenant/first"))
    truncate("first", 0)
    cluster.refused(1, "allowance", *tenant, "snapshot", "create", "/", "own")

    truncate("second", 0)
    cluster.wait_logged("master-1", "alerts protect no more.*dir=/tenant")
    cluster.dfs("fsck")
    assert protected(cluster) == ["/tenant/first"]

    cluster.dfs("alerts", "clear", 1, "--delete-snapshot")
    cluster.dfs(*tenant, "snapshot", "create", "/", "own")


def test_protected_trash_beyond_the_allowance_stays_and_no_more_is_protected(start):
    cluster = start(more=ALERTS)
    tenant = add_tenant(cluster)
    group = ("--group", 7)
    cluster.dfs("quota", "set", "/tenant", *group, "--bytes", "1GiB")
    for name in ("first", "second"):
        fill(cluster, name, 0)
        cluster.dfs("chown", "0:7", *(f"/tenant/{name}/{number}" for number in range(FILES)))
    cluster.dfs(*tenant, "rm", "-r", "/first")
    cluster.wait_for("the trash is protected", lambda: protected(cluster))
    kept = cluster.trash()

    cluster.dfs("quota", "set", "/tenant", *group, "--history-rows", 2, "--force")
    cluster.dfs(*tenant, "rm", "-r", "/second")
    cluster.wait_logged("master-1", "alerts protect no more")
    cluster.wait_for("the later files are gone", lambda: cluster.trash() == [*kept, "/tenant/second"])
    assert "use up the history allowance" in cluster.dfs("status").stdout
    assert protected(cluster) == ["/tenant/first"]

    cluster.refused(1, "confirm with --force", "alerts", "clear", 1)
    assert protected(cluster) == ["/tenant/first"]
    cluster.dfs("alerts", "clear", 1, "--force")


def test_the_first_protection_needs_no_room_in_the_allowance(start):
    cluster = start(more=ALERTS)
    tenant = add_tenant(cluster)
    cluster.dfs("quota", "set", "/tenant", "--bytes", "1GiB", "--history-rows", 1)
    fill(cluster, "victim", 0)
    cluster.dfs(*tenant, "snapshot", "create", "/", "own")
    cluster.dfs(*tenant, "rm", "-r", "/victim")
    cluster.wait_for("the directory is protected", lambda: protected(cluster))


def test_a_full_cluster_keeps_what_a_tenants_alert_protects(start):
    cluster = start(more=ALERTS)
    tenant = add_tenant(cluster)
    cluster.dfs("quota", "set", "/tenant", "--bytes", "1GiB")
    fill(cluster, "victim", 5)
    cluster.dfs(*tenant, "rm", "-r", "/victim")
    cluster.wait_for("the trash is protected", lambda: protected(cluster))
    kept = cluster.trash()

    assert "No space left" in cluster.put("/tenant/flood", 6, check=False).stderr
    assert set(kept) <= set(cluster.trash())
    cluster.wait_for("df leaves it out", lambda: cluster.json("df")["free_bytes"] < 5 * MIB)

    cluster.dfs("alerts", "clear", 1)
    cluster.wait_for("df counts it", lambda: cluster.json("df")["free_bytes"] > 15 * MIB)


@pytest.mark.parametrize("author", ["root", "tenant"])
def test_a_cleanup_without_an_allowance_brings_space_back_despite_its_alert(start, author):
    cluster = start(more=ALERTS)
    tenant = add_tenant(cluster)
    fill(cluster, "old", 5)
    cleanup = {"root": ("rm", "-r", "/tenant/old"), "tenant": (*tenant, "rm", "-r", "/old")}
    cluster.dfs(*cleanup[author])
    cluster.wait_for("the trash is protected", lambda: protected(cluster))
    cluster.put("/new", 6)


@pytest.mark.needs("faketime")
def test_a_schedule_deletes_old_snapshots_when_the_allowance_refuses_a_new_one(sandbox):
    cluster = FakeClockCluster(sandbox, ["master-1", "chunkd-1"], authentication="optional")
    # Shortly before a full hour: a step of the clock would not count as elapsed time.
    to_next_hour = 3600 - time.time() % 3600
    cluster.set_clock((to_next_hour + 3600 - 40) / 86400)
    cluster.up()
    tenant = add_tenant(cluster)
    cluster.dfs("quota", "set", "/tenant", "--bytes", "1GiB", "--history-rows", 1)
    cluster.dfs(*tenant, "snapshot", "create", "/", "own")
    cluster.dfs(*tenant, "snapshot", "schedule", "/", "--hourly", 1)

    def names():
        return [one["name"] for one in cluster.json("snapshot", "ls", "/tenant")]

    cluster.wait_for("the schedule has run", lambda: len(names()) == 2)
    cluster.wait_logged("master-1", "schedule failed.*allowance")
    cluster.wait_for("the old snapshot is deleted", lambda: names() == ["own"])
