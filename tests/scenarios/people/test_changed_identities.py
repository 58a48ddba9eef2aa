"""`dfs access set` reaches running mounts, and outlives a restore."""

import fcntl
import os
from pathlib import Path

import pytest

from harness.basics import MIB, run, wait_for
from scenarios.access.joined_cluster import JoinedCluster

LARGE = 48 * MIB


@pytest.fixture
def cluster(sandbox):
    cluster = JoinedCluster(sandbox)
    cluster.start(cluster.join("chunkd"))
    cluster.wait_ready()
    cluster.dfs("set", "--replicas", 1, "/")
    return cluster


def succeeds(call, *arguments):
    try:
        call(*arguments)
    except OSError:
        return False
    return True


def test_a_running_mount_gains_and_loses_a_group(cluster):
    cluster.dfs("user", "add", "bob", "--team", "physics")
    cluster.dfs("user", "add", "ann")
    for name, path in [("bob", "/teams/physics/large"), ("bob", "/public"), ("ann", "/home/ann/large")]:
        cluster.dfs("put", "-", path, input=name[0] * LARGE)
    gid = cluster.json("stat", "/teams/physics")[0]["gid"]
    cluster.dfs("chown", f":{gid}", "/public")
    cluster.dfs("chmod", "640", "/public")

    top = cluster.mount_as("ann.credential")
    team = top / "teams/physics"
    assert not succeeds(os.listdir, team)

    # A further group costs the mount nothing.
    with open(top / "home/ann/locked", "wb", buffering=0) as locked:
        fcntl.flock(locked, fcntl.LOCK_EX)
        cluster.dfs("access", "set", "ann", "--add-group", "physics")
        wait_for("the group is there", lambda: succeeds(os.listdir, team))
        locked.write(b"kept")
    assert "the session expired" not in cluster.log("mount")
    (team / "small").write_text("cached")

    with (
        open(team / "large", "r+b", buffering=0) as in_team,
        open(top / "public", "rb", buffering=0) as of_group,
        open(top / "home/ann/large", "rb", buffering=0) as own,
        open(top / "home/ann/draft", "wb", buffering=0) as draft,
    ):
        assert [file.read(1) for file in (in_team, of_group, own)] == [b"b", b"b", b"a"]
        draft.write(b"buffered")
        cluster.dfs("access", "set", "ann", "--remove-group", "physics")

        wait_for("the group is gone", lambda: not succeeds(os.listdir, team))
        assert not succeeds(Path.read_text, team / "small")
        assert not succeeds(open, top / "public")
        assert not succeeds(os.pread, in_team.fileno(), 1, LARGE - 1)
        assert not succeeds(os.pread, of_group.fileno(), 1, LARGE - 1)
        assert not (succeeds(in_team.write, b"x") and succeeds(os.fsync, in_team))
        assert os.pread(own.fileno(), 1, LARGE - 1) == b"a"
        os.fsync(draft)

    assert cluster.dfs("cat", "/home/ann/draft").stdout == "buffered"
    assert "x" not in cluster.dfs("cat", "/teams/physics/large").stdout


def test_a_running_mount_follows_to_another_root(cluster):
    for name in ("old", "new"):
        cluster.dfs("mkdir", "-p", f"/{name}/in-{name}")
        cluster.dfs("put", "-", f"/{name}/file", input=name)
    cluster.create_identity("web", "--path", "/old")
    top = cluster.mount_as("web")
    assert (top / "file").read_text() == "old"
    below = os.open(top / "in-old", os.O_RDONLY)

    assert cluster.json("access", "set", "web", "--path", "/new")["path"] == "/new"
    wait_for("the mount follows", lambda: sorted(os.listdir(top)) == ["file", "in-new"])
    assert (top / "file").read_text() == "new"
    assert not succeeds(lambda: os.mkdir("x", dir_fd=below))
    os.close(below)

    cluster.dfs("access", "set", "web", "--path", "/")
    wait_for("the mount follows", lambda: sorted(os.listdir(top)) == ["new", "old"])
    assert run("cat", top / "old/file", top / "new/file").stdout == "oldnew"

    cluster.refused(1, "has no groups", "access", "set", "web", "--add-group", 7)
    cluster.refused(2, "does not fit the role", "access", "set", "admin", "--path", "/new")


def test_a_restore_brings_back_no_group_and_no_root(cluster):
    cluster.dfs("user", "add", "ann", "--team", "physics")
    cluster.create_identity("web")
    master = ("dfs-master", "--config", cluster.config("master-1"))
    cluster.run(*master, "backup", "backup")

    cluster.dfs("access", "set", "ann", "--remove-group", "physics")
    cluster.dfs("mkdir", "/later")
    cluster.dfs("access", "set", "web", "--path", "/later")
    cluster.kill("master-1")
    cluster.wipe("master-1")
    cluster.run(*master, "restore", "backup")
    cluster.start("master-1")

    cluster.dfs("--credential", "ann.credential", "ls", "/home/ann")
    cluster.refused(1, "Permission denied", "--credential", "ann.credential", "ls", "/teams/physics")
    assert not cluster.succeeds("--credential", "web", "ls", "/")

    cluster.wait_ready()
    cluster.dfs("access", "set", "web", "--path", "/home")
    assert cluster.dfs("--credential", "web", "ls", "/").stdout == "ann\n"
