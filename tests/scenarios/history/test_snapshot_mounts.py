"""Inode numbers in snapshots, and incremental backups from a snapshot that is mounted by itself."""

import json
import os

import pytest

from harness.basics import run
from harness.local import LocalCluster
from harness.loopback import Cluster

pytestmark = pytest.mark.needs("restic")

FILES = ("changed", "same", "sub/same")


@pytest.fixture
def cluster(sandbox):
    cluster = LocalCluster(sandbox).up()
    (cluster.top / "d/sub").mkdir(parents=True)
    for name in FILES:
        (cluster.top / "d" / name).write_text(name)
    return cluster


def identities(top):
    """The inode number and change time of everything below a directory. readdir must agree with stat."""
    found = {}
    for directory, _, _ in os.walk(top):
        for entry in os.scandir(directory):
            info = os.lstat(entry.path)
            assert info.st_ino == entry.inode(), entry
            found[os.path.relpath(entry.path, top)] = (info.st_ino, info.st_ctime_ns)
    return found


def test_inode_numbers_are_small_and_distinct_across_a_takeover(cluster):
    for name in "ab":
        cluster.dfs("snapshot", "create", "/d", name)
    listing = cluster.top / "d/.snapshots"

    def numbers():
        found = [*identities(cluster.top).values(), *identities(listing).values()]
        return [listing.stat().st_ino, *(number for number, _ in found)]

    before = numbers()
    assert len(set(before)) == len(before) == 16
    assert max(before) < 2**53

    held = os.open(listing, os.O_RDONLY)
    try:
        cluster.run("dfs-mount", "--takeover", cluster.top)
        assert os.stat("a/same", dir_fd=held).st_ino in before
    finally:
        os.close(held)
    assert numbers() == before


def test_backup_programs_read_only_what_has_changed(cluster):
    def restic(*arguments):
        environment = os.environ | {"RESTIC_PASSWORD": "test"}
        return run("restic", "--no-cache", "-r", cluster.work / "repository", *arguments, env=environment)

    def back_up(name):
        cluster.dfs("snapshot", "create", "/d", name)
        place = cluster.mount("backup", f"subdir=/d,snapshot={name},rw")
        assert os.statvfs(place).f_flag & os.ST_RDONLY
        assert identities(place) == identities(cluster.top / "d")
        cluster.run("dfs-mount", "--takeover", place)
        assert identities(place) == identities(cluster.top / "d")

        tar = ["tar", "-g", cluster.work / "tar-state", "--no-check-device", "-cvf", cluster.work / "archive"]
        archived = [path for path in run(*tar, "-C", place, ".").stdout.split() if not path.endswith("/")]
        summary = json.loads(restic("backup", "--json", place).stdout.splitlines()[-1])
        cluster.run("dfs-mount", "--unmount", place)
        return sorted(archived), summary["files_unmodified"]

    restic("init")
    assert back_up("first") == ([f"./{name}" for name in FILES], 0)
    (cluster.top / "d/changed").write_text("again")
    assert back_up("second") == (["./changed"], 2)

    missing = cluster.run("dfs-mount", "-o", "subdir=/d,snapshot=third", cluster.work / "backup", check=False)
    assert missing.returncode == 1
    assert "no snapshot of this name" in missing.stderr


def test_a_relative_path_in_a_snapshots_mount_is_refused(cluster):
    (cluster.top / "same").write_text("live")
    assert not cluster.dfs("cat", "same", cwd=cluster.top).stderr

    cluster.dfs("snapshot", "create", "/", "s")
    place = cluster.mount("backup", "snapshot=s")
    for shell in (place, place / "d"):
        for command in ("cat", "rm"):
            cluster.refused(2, "cannot find", command, "same", cwd=shell)


def test_the_numbers_hold_after_a_restore_from_a_backup(sandbox):
    """A restore skips far ahead, both in inode numbers and in snapshot ids."""
    cluster = Cluster(sandbox, 1, 1, {"replicas": 1}).up()
    cluster.dfs("mkdir", "/before")
    cluster.dfs("backup", "now")
    cluster.kill("master-1")
    cluster.wipe("master-1")
    run(*cluster.command("master-1"), "restore")
    cluster.start("master-1")
    cluster.wait_ready()

    cluster.dfs("mkdir", "/after")
    cluster.dfs("snapshot", "create", "/", "s")
    top = cluster.mount()
    live = identities(top)
    assert live["before"][0] < 2**32 < live["after"][0]
    assert identities(cluster.mount("snapshot", options="snapshot=s")) == live

    numbers = {number for number, _ in [*live.values(), *identities(top / ".snapshots/s").values()]}
    assert len(numbers) == 4
    assert max(numbers) < 2**53
