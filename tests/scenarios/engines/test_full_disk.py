"""Full disks with fjall, in a mixed group, and during a change of engine."""

import errno
import os

import pytest

from harness.basics import MIB, run, size
from harness.calls import sync, write_synced

from .tree import Tree, cluster_with, engine_on_disk


def on_small_disks(sandbox, engines):
    cluster = cluster_with(sandbox, engines)
    for name in cluster.masters:
        cluster.data(name).mkdir()
        run("mount", "-t", "tmpfs", "-o", "size=128m", "dfs-test", cluster.data(name))
    return cluster.up()


def fill(cluster, name, leaving=0):
    disk = os.statvfs(cluster.data(name))
    filler = cluster.data(name) / "filler"
    count = (disk.f_bavail * disk.f_frsize - leaving) // 4096
    run("dd", "if=/dev/zero", f"of={filler}", "bs=4096", f"count={count}", check=False)
    return filler


def accepts_changes(tree):
    try:
        write_synced(tree.top.parent / "probe", b"data")
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        return False
    return True


def add_metadata(tree, files, length):
    """Rows that do not compress."""
    tree.grow(files)
    for name in tree.files:
        os.setxattr(tree.top / name, "user.value", os.urandom(length))
    sync(tree.top)


@pytest.mark.parametrize("group", ["fjall-sled-fjall", *size(["fjall"], [])])
def test_masters_wait_for_space_and_go_on(sandbox, group):
    cluster = on_small_disks(sandbox, group.split("-"))
    tree = Tree(cluster)
    add_metadata(tree, 128, MIB // 32)

    fillers = [fill(cluster, name) for name in cluster.masters]
    cluster.wait_for("changes are refused", lambda: not accepts_changes(tree))
    cluster.kill("master-1")
    cluster.start("master-1")
    cluster.wait_ready()
    assert (tree.top / "0").read_bytes() == tree.files["0"]

    for filler in fillers:
        filler.unlink()
    cluster.wait_for("changes are accepted", lambda: accepts_changes(tree))
    tree.grow()
    cluster.wait_replicated()
    tree.verify()


def test_one_full_master_degrades_the_cluster(sandbox):
    cluster = on_small_disks(sandbox, ["fjall", "sled", "fjall"])
    filler = fill(cluster, "master-3")
    cluster.wait_for("it is reported", lambda: "masters with a full disk: 1" in cluster.dfs("health", check=False).stdout)
    assert "the disk of master 3 is full" in cluster.dfs("status").stdout

    filler.unlink()
    cluster.wait_for("it is healthy", lambda: cluster.succeeds("health"))


def test_a_change_without_space_keeps_the_old_store(sandbox):
    cluster = on_small_disks(sandbox, ["sled"])
    tree = Tree(cluster)
    add_metadata(tree, 256, MIB // 32)

    for old, new in [("sled", "fjall"), ("fjall", "sled")]:
        cluster.stop("master-1")
        filler = fill(cluster, "master-1", leaving=3 * MIB)
        cluster.configure("master-1", {"state_engine": new})
        done = run(*cluster.command("master-1"), check=False, timeout=60)
        assert done.returncode == 1
        assert f'free disk space, or set `state_engine = "{old}"` again' in done.stderr
        assert engine_on_disk(cluster, "master-1") == old

        filler.unlink()
        cluster.start("master-1")
        cluster.wait_ready()
        assert engine_on_disk(cluster, "master-1") == new
    tree.verify()
