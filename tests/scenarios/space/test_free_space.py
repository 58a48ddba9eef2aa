"""What counts as free space, and which trash gives way to a write."""

from harness.basics import MIB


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
