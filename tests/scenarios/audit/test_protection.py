"""What a mass-change alert keeps, where, and for how long."""

import itertools
import os
import shutil

import pytest

from harness.calls import sync
from harness.loopback import Cluster

from .audited import identity, populate

FILES = 30
SETTINGS = {
    "replicas": 1,
    "authentication": "optional",
    "audit.mass_change_files": FILES,
    "audit.new_file_s": 0,
}


@pytest.fixture
def cluster(sandbox):
    cluster = Cluster(sandbox, 1, 1, SETTINGS).up()
    yield cluster
    cluster.dfs("fsck")


def encrypt(directory, count=FILES):
    for number in range(count):
        with open(directory / f"f{number}", "r+b", buffering=0) as file:
            file.write(b"encrypted!!")
            os.fsync(file)


def snapshots(cluster, path):
    return [one["name"] for one in cluster.json("snapshot", "ls", path)]


def await_snapshot(cluster, path):
    cluster.wait_for(f"{path} has a snapshot", lambda: snapshots(cluster, path))
    return snapshots(cluster, path)[0]


def await_expiry(cluster, path):
    """A new file that is removed at this path leaves the trash."""
    cluster.dfs("put", "-", path, input="new")
    cluster.dfs("rm", path)
    cluster.wait_for(f"{path} has expired", lambda: not cluster.json("trash", "ls", path))


def test_distant_directories_are_protected_apart_and_a_spreading_change_at_the_parent(cluster, top):
    for name in ("a", "b", "c", "d"):
        populate(top / name, FILES // 2)
    encrypt(top / "a", FILES // 2)
    encrypt(top / "b", FILES // 2)

    name = await_snapshot(cluster, "/work/a")
    assert await_snapshot(cluster, "/work/b") == name
    assert cluster.json("alerts")[0]["directories"] == ["/work/a", "/work/b"]
    assert snapshots(cluster, "/work") == []

    encrypt(top / "c", FILES // 10)
    await_snapshot(cluster, "/work")
    encrypt(top / "d", 1)
    assert (top / ".snapshots" / name / "d/f0").read_text() == "contents 0"
    assert snapshots(cluster, "/") == []


def test_directories_without_a_snapshot_count_as_reached(cluster, top):
    for name in ("a", "b", "c"):
        populate(top / name, FILES // 2)
    shutil.rmtree(top / "a")
    shutil.rmtree(top / "b")
    cluster.wait_for("an alert is raised", lambda: cluster.json("alerts"))

    encrypt(top / "c", FILES // 10)
    await_snapshot(cluster, "/work")


def test_a_removal_is_kept_by_the_trash_alone_and_nothing_else_is(cluster, top):
    populate(top / "victim", FILES)
    populate(top / "other", 1)
    cluster.dfs("set", "--trash", "3s", "/")
    attacker = identity(cluster, "attacker")
    cluster.dfs(*attacker, "rm", "-r", "/work/victim")
    cluster.wait_for("an alert is raised", lambda: cluster.json("alerts"))

    cluster.refused(1, "alert", *attacker, "trash", "empty", "/work/victim", may_print=True)
    cluster.dfs("rm", "/work/other/f0")
    cluster.dfs("mkdir", "/work/victim")
    await_expiry(cluster, "/work/victim/new")
    assert cluster.json("trash", "ls", "/work/other") == []
    assert cluster.json("alerts")[0]["snapshot"] is None

    cluster.dfs(*attacker, "trash", "restore", "/work/victim")
    assert len(os.listdir(top / "victim")) == FILES


def test_a_restore_that_replaces_files_raises_no_alert(cluster, top):
    populate(top / "restored", FILES)
    populate(top / "removed", FILES)
    cluster.dfs("snapshot", "create", "/work/restored", "before")
    for path in (top / "restored").iterdir():
        with path.open("a") as file:
            file.write("more")
    sync(top)
    cluster.dfs(*identity(cluster, "restorer"), "snapshot", "restore", "/work/restored", "before")
    assert (top / "restored/f0").read_text() == "contents 0"

    # The log is examined in order.
    cluster.dfs("rm", "-r", "/work/removed")
    cluster.wait_for("an alert is raised", lambda: cluster.json("alerts"))
    assert [alert["directories"] for alert in cluster.json("alerts")] == [["/work/removed"]]


def test_later_alerts_in_one_directory_do_not_keep_earlier_removals(sandbox):
    cluster = Cluster(sandbox, 1, 1, SETTINGS | {"audit.hold_s": 4}).up()
    cluster.dfs("set", "--trash", "1s", "/")
    cluster.dfs("mkdir", "/logs")
    nights = itertools.count()
    top = cluster.mount()

    def clean_up():
        night = next(nights)
        for number in range(FILES):
            (top / f"logs/{night}-{number}").touch()
        sync(top)
        cluster.dfs("rm", *(f"/logs/{night}-{number}" for number in range(FILES)))
        return not cluster.json("trash", "ls", "/logs/0-0")

    cluster.wait_for("the first night's files have expired", clean_up, interval=0.5)
    assert len(cluster.json("alerts")) > 1


def test_the_last_good_version_stays_only_in_the_affected_directory(cluster, top):
    cluster.dfs("set", "--versions", 2, "/work")
    populate(top / "victim", FILES)
    populate(top / "other", 1)
    encrypt(top / "victim")
    await_snapshot(cluster, "/work/victim")

    for name in 3 * ("victim", "other"):
        encrypt(top / name, 1)
    cluster.refused(1, "alert", *identity(cluster, "attacker"), "set", "--versions", 0, "/work/victim/f0")
    assert cluster.dfs("versions", "cat", "/work/victim/f0", 1).stdout == "contents 0"
    assert len(cluster.json("versions", "ls", "/work/other/f0")) == 2

    (top / "victim/f0").rename(top / "f0")
    encrypt(top, 1)
    assert cluster.dfs("versions", "cat", "/work/f0", 1).stdout == "contents 0"


def test_a_protected_directory_can_be_removed_and_its_snapshot_stays(cluster, top):
    cluster.dfs("set", "--trash", "off", "/")
    populate(top / "victim", FILES + 1)
    encrypt(top / "victim")
    await_snapshot(cluster, "/work/victim")
    shutil.rmtree(top)
    sync(top.parent)
    cluster.restart("master-1")

    [name] = snapshots(cluster, "/")
    assert (top.parent / ".snapshots" / name).stat().st_mode & 0o077 == 0
    cluster.refused(1, "locked", "snapshot", "rm", "/", name)
    cluster.refused(2, "--to", "snapshot", "restore", "/", name)
    cluster.dfs("snapshot", "restore", "/", name, "--to", "/back")
    assert cluster.dfs("cat", f"/back/f{FILES}").stdout == f"contents {FILES}"
    cluster.dfs("fsck")

    cluster.dfs("alerts", "clear", 1, "--delete-snapshot")
    assert snapshots(cluster, "/") == []
