"""What fitted its quota fits again when it is restored, and a refusal says what is left."""

import os
import re

import pytest

from harness.basics import UNPRIVILEGED, run
from harness.calls import write_synced

from .test_accounting import start, used

RESTORES = {"trash": ["trash", "restore", "/top/old"], "snapshot": ["snapshot", "restore", "/top", "before", "old"]}


def fill(directory, count):
    directory.mkdir()
    for name in range(count):
        write_synced(directory / str(name), bytes(100))


def remove_backup(cluster, top):
    """Links the files of `old` in `new`, and removes `old` after a snapshot."""
    run("cp", "-al", top / "old", top / "new")
    cluster.dfs("snapshot", "create", "/top", "before")
    cluster.dfs("rm", "-r", "/top/old")


def shared(top):
    return [path.name for path in sorted(top.glob("old/*")) if path.samefile(top / "new" / path.name)]


@pytest.mark.parametrize("source", RESTORES)
def test_a_backup_shares_its_files_again(sandbox, source):
    cluster, top = start(sandbox)
    fill(top / "old", 3)
    os.link(top / "old/0", top / "old/twice")
    remove_backup(cluster, top)
    cluster.dfs("quota", "set", "/top", "--bytes", "350", "--history", "1GiB")

    cluster.dfs(*RESTORES[source])
    assert shared(top) == ["0", "1", "2", "twice"]
    assert used(cluster) == [300]
    cluster.dfs("fsck")


@pytest.mark.parametrize("source", RESTORES)
def test_a_restored_name_lets_nobody_into_a_file_that_remains(sandbox, source):
    cluster, top = start(sandbox)
    fill(top / "old", 3)
    (top / "old/0").chmod(0o600)
    (top / "old/1").chmod(0o644)
    os.chown(top / "old/2", UNPRIVILEGED["user"], -1)
    (top / "old/2").chmod(0o600)
    os.link(top / "old/1", top / "old/twice")
    remove_backup(cluster, top)
    (top / "new").chmod(0o700)

    cluster.dfs(*RESTORES[source])
    assert shared(top) == ["0"]
    assert (top / "old/1").samefile(top / "old/twice")


@pytest.mark.parametrize("source", RESTORES)
def test_a_restored_name_lets_no_identity_out_of_its_directory(sandbox, source):
    cluster, top = start(sandbox, authentication="optional")
    fill(top / "old", 1)
    cluster.as_admin("access", "create", "tenant", "--path", "/top/old", "--out", cluster.home / "tenant.credential")
    remove_backup(cluster, top)

    cluster.dfs(*RESTORES[source])
    assert os.listdir(top / "old") == ["0"]
    assert shared(top) == []


def test_a_snapshot_links_no_changed_file_and_makes_independent_copies(sandbox):
    cluster, top = start(sandbox)
    fill(top / "old", 2)
    remove_backup(cluster, top)
    before = (top / "new/1").stat()
    write_synced(top / "new/1", b"x" * 100)
    os.utime(top / "new/1", ns=(before.st_atime_ns, before.st_mtime_ns))

    cluster.dfs(*RESTORES["snapshot"], "--to", "/top/copy")
    assert (top / "copy/0").stat().st_nlink == 1
    cluster.dfs(*RESTORES["snapshot"], "--reopen")
    assert shared(top) == ["0"]
    assert (top / "old/1").read_bytes() == bytes(100)


@pytest.mark.parametrize("source", RESTORES)
def test_a_refusal_says_what_is_left(sandbox, source):
    cluster, top = start(sandbox)
    fill(top / "old", 20)
    cluster.dfs("snapshot", "create", "/top", "before")
    cluster.dfs("rm", "-r", "/top/old")
    write_synced(top / "new", bytes(250))
    cluster.dfs("quota", "set", "/top", "--bytes", "1000", "--history", "1GiB")

    errors = cluster.dfs(*RESTORES[source], check=False).stderr
    assert re.findall(r"the quota of 1000 bytes on /top has (.*)\)", errors) == ["50 bytes left"] * 13
    assert len(os.listdir(top / "old")) == 7


def test_a_refused_restore_leaves_a_file_whose_removal_would_free_nothing(sandbox):
    cluster, top = start(sandbox)
    write_synced(top / "old", bytes(600))
    cluster.dfs("snapshot", "create", "/top", "before")
    write_synced(top / "old", b"x" * 600)
    os.link(top / "old", top / "link")
    cluster.dfs("quota", "set", "/top", "--bytes", "1000", "--history", "1GiB")

    assert "400 bytes left" in cluster.dfs(*RESTORES["snapshot"], check=False).stderr
    assert (top / "old").samefile(top / "link")


@pytest.mark.parametrize("source", RESTORES)
def test_a_private_name_does_not_become_a_link_of_a_public_one(sandbox, source):
    cluster, top = start(sandbox)
    fill(top / "old", 1)
    (top / "old/0").chmod(0o644)
    (top / "old").chmod(0o700)
    remove_backup(cluster, top)
    (top / "new").chmod(0o755)

    cluster.dfs(*RESTORES[source])
    assert os.listdir(top / "old") == ["0"]
    assert shared(top) == []


def test_the_trash_restores_an_independent_copy_elsewhere(sandbox):
    cluster, top = start(sandbox)
    fill(top / "old", 1)
    remove_backup(cluster, top)

    cluster.dfs(*RESTORES["trash"], "--to", "/top/copy")
    assert (top / "copy/0").stat().st_nlink == 1
