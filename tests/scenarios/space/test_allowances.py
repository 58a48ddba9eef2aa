"""A tenant's history stays within its allowance, at no cost to others."""

import os

from harness.basics import MIB
from harness.calls import sync, write_synced


def test_a_tenant_that_saves_without_pause_loses_only_its_own_versions(start):
    cluster = start()
    cluster.dfs("mkdir", "/tenant")
    cluster.dfs("quota", "set", "/tenant", "--bytes", "3MiB")
    cluster.dfs("set", "--versions", "100", "/tenant")
    cluster.discard("/report", 2)

    file = cluster.mount() / "tenant/file"
    for _ in range(30):
        write_synced(file, os.urandom(MIB))
    cluster.put("/new", 4)

    assert cluster.trash() == ["/report"]
    cluster.wait_for("three old versions are left", lambda: cluster.uses().get("versions") == 3)
    cluster.dfs("fsck")


def test_empty_files_are_limited_by_their_number_also_after_a_restart(start):
    cluster = start()
    cluster.dfs("mkdir", "/tenant")
    cluster.dfs("quota", "set", "/tenant", "--bytes", "1TiB", "--history-rows", "10")
    cluster.discard("/report", 0)
    cluster.restart("master-1")
    cluster.wait_ready()

    top = cluster.mount() / "tenant"
    for number in range(300):
        (top / str(number)).touch()
        (top / str(number)).unlink()
    sync(top)

    expected = ["/report", *(f"/tenant/{number}" for number in range(290, 300))]
    cluster.wait_for("the newest are left", lambda: cluster.trash() == expected)
    cluster.dfs("fsck")
