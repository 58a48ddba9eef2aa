"""What a confined identity cannot do to the admin, to other users and to the cluster."""

import os
import time

import pytest

from harness.basics import MIB
from harness.loopback import Cluster

SETTINGS = {"replicas": 1, "authentication": "optional"}


@pytest.fixture
def cluster(sandbox):
    cluster = Cluster(sandbox, 1, 1, SETTINGS).up()
    cluster.dfs("mkdir", "-p", "/tenant/sub")
    yield cluster
    cluster.dfs("fsck")


def identity(cluster, name, *options):
    path = cluster.home / f"{name}.credential"
    cluster.as_admin("access", "create", name, *options, "--out", path)
    return "--credential", path


def test_policies_stay_within_the_bounds(cluster):
    tenant = identity(cluster, "tenant", "--path", "/tenant")
    cluster.refused(1, "confined.replicas_max", *tenant, "set", "--replicas", 2, "/sub")
    cluster.configure("master-1", {"confined.replicas_max": 2})
    cluster.restart("master-1")

    cluster.dfs(*tenant, "set", "--replicas", 2, "--chunk-size", "1MiB", "--trash", "7d", "/sub")
    cluster.dfs("set", "--trash", "1y", "/")
    for key, command in (
        ("replicas_max", "set --replicas 3"),
        ("replicas_max", "set --min-replicas 3"),
        ("chunk_size_min", "set --chunk-size 8"),
        ("chunk_size_max", "set --chunk-size 4GiB"),
        ("fragments_max", "set --erasure 2+1"),
        ("trash_max_s", "set --trash 10y"),
        ("trash_max_s", "set --trash default"),
        ("versions_max", "set --versions 1000"),
        ("scheduled_max", "snapshot schedule --weekly 1000"),
    ):
        cluster.refused(1, f"confined.{key}", *tenant, *command.split(), "/sub")

    top = cluster.mount(options=f"credential={tenant[1]}")
    for name in ("replication", "chunk_size"):
        with pytest.raises(PermissionError):
            os.setxattr(top, f"user.dfs.{name}", b"9")

    cluster.dfs("put", "-", "/tenant/file", input="text")
    cluster.dfs("chmod", 751, "/tenant/file")
    cluster.dfs("set", "--chunk-size", "1GiB", "--versions", 1000, "/tenant/file")
    cluster.dfs(*tenant, "rm", "/file")
    cluster.dfs(*tenant, "trash", "restore", "/file")
    assert (top / "file").stat().st_mode & 0o777 == 0o751


def test_snapshots_and_schedules_from_outside_stay(cluster):
    tenant = identity(cluster, "tenant", "--path", "/tenant")
    inner = identity(cluster, "inner", "--path", "/tenant/sub")
    today = time.strftime("daily-%Y-%m-%d", time.gmtime())
    cluster.dfs(*tenant, "snapshot", "create", "/", today)
    cluster.dfs(*tenant, "snapshot", "schedule", "/sub", "--daily", 1)
    cluster.dfs("snapshot", "create", "/tenant", "kept")
    cluster.dfs("snapshot", "schedule", "/tenant", "--daily", 7)
    cluster.wait_for("the schedule has run", lambda: len(cluster.json("snapshot", "ls", "/tenant")) >= 3)

    cluster.dfs(*tenant, "snapshot", "rm", "/", today)
    for snapshot in cluster.json("snapshot", "ls", "/tenant"):
        cluster.refused(1, "admin", *tenant, "snapshot", "rm", "/", snapshot["name"])
    for caller in (tenant, inner):
        cluster.refused(1, "admin", *caller, "snapshot", "schedule", "/", "--off")
        cluster.refused(1, "admin", *caller, "snapshot", "schedule", "/", "--hourly", 1)
    cluster.refused(1, "alerts", *tenant, "snapshot", "create", "/", "alert-0123456789ab")

    cluster.dfs(*inner, "snapshot", "create", "/", "inner")
    cluster.dfs(*tenant, "snapshot", "rm", "/sub", "inner")
    cluster.dfs(*tenant, "snapshot", "schedule", "/sub", "--off")


def test_a_hard_link_needs_access_to_the_file(cluster):
    user = identity(cluster, "user", "--user", "1001:1001")
    top = cluster.mount(options=f"credential={user[1]}")
    cluster.dfs("chmod", 777, "/tenant")
    cluster.dfs("put", "-", "/file", input="text")
    for mode in (600, 644, 4777):
        cluster.dfs("chmod", mode, "/file")
        cluster.refused(1, "not permitted", *user, "ln", "/file", "/tenant/link")
        with pytest.raises(PermissionError):
            os.link(top / "file", top / "tenant/link")

    cluster.dfs("chmod", 666, "/file")
    cluster.dfs(*user, "ln", "/file", "/tenant/link")


def test_a_user_sees_only_the_names_in_a_directory_without_search_permission(cluster):
    names = [str(number) for number in range(300)]
    directory = cluster.mount("admin") / "tenant/sub"
    for name in names:
        (directory / name).touch()
    directory.chmod(0o744)

    user = identity(cluster, "user", "--user", "1000:1000")
    directory = cluster.mount(options=f"credential={user[1]}") / "tenant/sub"
    assert sorted(os.listdir(directory)) == sorted(names)
    with pytest.raises(PermissionError):
        (directory / "0").stat()


def test_history_with_too_much_redundancy_blocks_no_drain(sandbox):
    cluster = Cluster(sandbox, 1, 3, {"replicas": 2, "session_ttl_s": 7, "compact_after_s": 1}).up()
    text = "x" * MIB
    for top, policy in (("/many", ("--replicas", 9)), ("/coded", ("--erasure", "2+1"))):
        cluster.dfs("mkdir", top)
        cluster.dfs("set", *policy, top)
        for name in ("removed", "truncated"):
            cluster.dfs("put", "-", f"{top}/{name}", input=text)
    cluster.dfs("set", "--wait", "/coded")
    cluster.dfs("snapshot", "create", "/", "kept")
    cluster.dfs("rm", "/many/removed", "/coded/removed")
    os.truncate(cluster.mount() / "many/truncated", 0)

    cluster.dfs("set", "-r", "--replicas", "default", "--erasure", "off", "/")
    cluster.dfs("node", "drain", "chunkd-3", "--wait", 90)
    cluster.wait_for("the cluster is healthy", lambda: cluster.succeeds("health"))
    cluster.dfs("fsck")
    cluster.stop("chunkd-3")
    for path in ("many/removed", "many/truncated", "coded/removed"):
        assert cluster.dfs("cat", f"/.snapshots/kept/{path}").stdout == text
