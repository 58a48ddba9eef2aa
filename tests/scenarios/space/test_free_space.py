"""What counts as free space, and which trash gives way to a write."""

import os

import pytest

from harness.basics import MIB
from harness.calls import write_synced
from harness.settings import write_key


def test_only_trash_that_frees_space_counts_as_free_and_gives_way(start):
    cluster = start()
    cluster.dfs("mkdir", "/kept")
    cluster.put("/kept/file", 6)
    cluster.dfs("snapshot", "create", "/kept", "before")
    cluster.put("/cloned", 4)
    cluster.dfs("cp", "/cloned", "/clone")
    cluster.dfs("rm", "/kept/file", "/cloned")
    cluster.put("/versioned", 2)
    cluster.dfs("set", "--versions", "5", "/versioned")
    cluster.put("/versioned", 1)
    cluster.discard("/plain", 9)

    cluster.wait_for("df is right", lambda: 9 * MIB < cluster.json("df")["free_bytes"] < 11 * MIB)
    expected = {"live": 5, "snapshots": 6, "versions": 2, "trash": 9}
    cluster.wait_for("all bytes are counted", lambda: cluster.uses() == expected)
    assert cluster.metric("master-1", 'dfs_cluster_space_bytes{use="snapshots"}') == 6 * MIB
    cluster.wait_shown("nearly full.*trash would free 9 MiB; deleting snapshots would free 6 MiB")
    cluster.wait_shown("snapshot 'before' of /kept keeps most, 6 MiB")

    shared = [path for path in cluster.trash() if path != "/plain"]
    assert {"/kept/file", "/cloned"} <= set(shared)
    cluster.put("/new", 8)
    assert cluster.trash() == shared

    refused = cluster.put("/too-much", 5, check=False)
    assert "No space left" in refused.stderr
    assert set(shared) <= set(cluster.trash())


def test_nothing_gives_way_for_a_daemon_whose_disk_is_full_of_other_data(start):
    cluster = start(chunkds=2)
    cluster.dfs("set", "--replicas", "2", "--min-replicas", "2", "/")
    cluster.discard("/old", 4)
    cluster.configure("chunkd-2", {"reserve": "1000TiB"})
    cluster.restart("chunkd-2")
    cluster.wait_ready()

    assert "No space left" in cluster.put("/new", 1, check=False).stderr
    assert "/old" in cluster.trash()
    assert cluster.json("df")["free_bytes"] <= 24 * MIB


def test_trash_on_other_daemons_stays(start):
    cluster = start(chunkds=2)
    cluster.configure("chunkd-2", {"capacity": "4KiB"})
    cluster.restart("chunkd-2")
    cluster.wait_ready()
    cluster.discard("/elsewhere", 4)

    cluster.configure("chunkd-2", {"capacity": "6MiB"})
    cluster.restart("chunkd-2")
    cluster.wait_ready()
    cluster.dfs("set", "--replicas", "2", "--min-replicas", "2", "/")
    cluster.discard("/in-the-way", 4)

    cluster.put("/new", 4)
    assert cluster.trash() == ["/elsewhere"]


def test_a_waiting_write_does_not_wait_for_a_session_lifetime(start):
    cluster = start(more={"session_ttl_s": 120})
    cluster.discard("/old", 20)
    cluster.put("/new", 12)
    assert "/old" not in cluster.trash()


def write_files(cluster, count):
    """Files of 1 MiB that share chunks."""
    top = cluster.mount()
    for number in range(count):
        write_synced(top / str(number), b"x" * MIB)
    cluster.stop("mount")


def test_purged_trash_stays_free_and_goes_before_other_trash(start):
    cluster = start(more={"chunk_size": "16MiB", "compact_after_s": 3600})
    write_files(cluster, 22)
    cluster.wait_shown("nearly full")
    cluster.dfs("rm", *(f"/{number}" for number in range(6)))
    cluster.dfs("trash", "empty", "/")
    cluster.wait_for("the purge is counted", lambda: cluster.uses() == {"live": 16, "awaiting_compaction": 6})
    assert 7 < cluster.free() < 8
    assert "nearly full" not in cluster.dfs("status", check=False).stdout
    with open(cluster.mount() / "reserved", "wb") as file, pytest.raises(OSError, match="No space left"):
        os.posix_fallocate(file.fileno(), 0, 11 * MIB)

    # The copy exceeds the capacity by more than it frees. That is no reason for a purge.
    cluster.dfs("rm", "/20", "/21")
    cluster.put("/new", 4)
    assert {"/20", "/21"} <= set(cluster.trash())
    cluster.wait_for("df is right", lambda: 5 < cluster.free() < 6)


@pytest.mark.parametrize("more", [{"encrypt": True}, {}], ids=["encrypted", "plain"])
def test_trash_that_an_explicit_backup_holds_is_not_free_until_its_release(sandbox, start, more):
    cluster = start(more=more | {"wrapping_key_file": write_key(sandbox.work / "wrapping.key")})
    cluster.discard("/held", 10)
    cluster.run("dfs-master", "backup", "--config", cluster.config("master-1"), cluster.home / "backup")

    def unused():
        return cluster.status()["nodes"][0]["free_bytes"] / MIB

    def is_new_data_unheld():
        cluster.dfs("put", cluster.config("chunkd-1"), "/probe")
        cluster.dfs("rm", "/probe")
        before = unused()
        return cluster.free() > max(before, unused())

    cluster.wait_for("the backup's hold has its bound", is_new_data_unheld)
    cluster.discard("/plain", 10)
    cluster.wait_for("df is right", lambda: 13 < cluster.free() < 14 and cluster.uses() == {"trash": 20})

    cluster.put("/new", 10)
    assert set(cluster.trash()) - {"/probe"} == {"/held"}
    cluster.dfs("trash", "empty", "/")
    cluster.wait_for("the purge is counted", lambda: cluster.uses() == {"live": 10, "backups": 10})
    cluster.wait_for("df is right", lambda: 3 < cluster.free() < 4)

    cluster.dfs("backup", "release", 1)
    cluster.wait_for("the release is counted", lambda: 13 < cluster.free() < 14)
    cluster.put("/newer", 10)
