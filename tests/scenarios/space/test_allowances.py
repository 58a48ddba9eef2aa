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


def test_a_lower_quota_counts_a_removed_file_that_is_still_open(start):
    cluster = start()
    cluster.dfs("mkdir", "/tenant")
    cluster.dfs("quota", "set", "/tenant", "--bytes", "1GiB")
    cluster.put("/tenant/old", 2)

    with open(cluster.mount() / "tenant/old", "rb"):
        cluster.dfs("rm", "/tenant/old")
        cluster.refused(1, "deleted for good; confirm with --force", "quota", "set", "/tenant", "--history", "1MiB")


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
    cluster.wait_logged("master-1", "exceeds its allowance.*dir=/tenant")
    cluster.dfs("fsck")


def test_trash_that_an_alert_protects_stays_beyond_the_allowance(start):
    cluster = start(more={"audit.mass_change_files": 8, "audit.new_file_s": 0})
    cluster.dfs("mkdir", "/tenant")
    cluster.dfs("quota", "set", "/tenant", "--bytes", "1GiB")
    old = [f"/tenant/{number}" for number in range(8)]
    for path in old:
        cluster.dfs("put", "-", path, input="old")
    cluster.dfs("rm", *old)
    cluster.wait_shown("alerts are open")

    cluster.dfs("quota", "set", "/tenant", "--history-rows", "2", "--force")
    cluster.discard("/tenant/new", 0)
    cluster.wait_for("only the new file goes", lambda: sorted(cluster.trash()) == old)


def test_a_restore_needs_force_if_the_allowance_cannot_keep_the_newer_files(start):
    cluster = start()
    cluster.dfs("mkdir", "-p", "/tenant/work")
    cluster.dfs("quota", "set", "/tenant", "--bytes", "3MiB")
    cluster.dfs("snapshot", "create", "/tenant/work", "empty")

    def restore(*options):
        cluster.put("/tenant/work/new", 2)
        return cluster.dfs("snapshot", "restore", "/tenant/work", "empty", *options).stderr

    assert "allowance" not in restore()
    cluster.wait_for("it is in the trash", lambda: cluster.json("df")["trash_bytes"])
    cluster.put("/tenant/work/new", 2)
    cluster.refused(1, "1 MiB of 2 MiB, so older trash", "snapshot", "restore", "/tenant/work", "empty")

    cluster.put("/tenant/work/empty", 0)
    for size, rows in (("1GiB", 1), ("1MiB", 1000)):
        cluster.dfs("quota", "set", "/tenant", "--history", size, "--history-rows", rows, "--force")
        cluster.refused(1, "so files would be deleted", "snapshot", "restore", "/tenant/work", "empty")

    cluster.dfs("rm", "/tenant/work/new")
    assert "allowance" not in restore("--force")


def test_a_lower_quota_needs_force_if_it_deletes_history(start):
    cluster = start()
    cluster.dfs("mkdir", "/tenant")
    cluster.dfs("quota", "set", "/tenant", "--bytes", "1GiB")
    cluster.discard("/tenant/old", 2)
    cluster.wait_for("it is charged", lambda: cluster.json("quota", "ls")[0]["history_bytes"])

    cluster.dfs("quota", "set", "/tenant", "--bytes", "3MiB")
    for lower in (["--bytes", "1MiB"], ["--history", "1MiB"], ["--history-rows", 0]):
        cluster.refused(1, "deleted for good; confirm with --force", "quota", "set", "/tenant", *lower)
    assert (cluster.json("quota", "ls")[0]["quota_bytes"], list(cluster.trash())) == (3 << 20, ["/tenant/old"])

    cluster.dfs("quota", "set", "/tenant", "--bytes", "1MiB", "--force")
    cluster.wait_for("it is deleted", lambda: not cluster.trash())


def test_dfs_df_shows_the_quota_of_the_root(start):
    cluster = start()
    cluster.dfs("quota", "set", "/", "--bytes", "3MiB")
    cluster.put("/file", 1)
    assert "the quota of / leaves 2.0M of 3.0M" in cluster.dfs("df", "-h").stdout
