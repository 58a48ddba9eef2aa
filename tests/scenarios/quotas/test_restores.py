"""What fitted its quota fits again when it is restored, and a refusal says what is left."""

import os
import re

import pytest

from harness.calls import write_synced

from .test_accounting import start

RESTORES = {"trash": ["trash", "restore", "/top/old"], "snapshot": ["snapshot", "restore", "/top", "before", "old"]}


def fill(directory, count):
    directory.mkdir()
    for name in range(count):
        write_synced(directory / str(name), bytes(100))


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
