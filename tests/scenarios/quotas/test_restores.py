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
