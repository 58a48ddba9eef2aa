"""Planned stops: maintenance defers repair, and `dfs node ok-to-stop` says whether a stop is safe."""

import os
import re
import signal
import time

from harness.basics import MIB, ROOT, size
from harness.calls import write_synced
from harness.loopback import Cluster

UNIT = (ROOT / "deploy/dfs-chunkd.service").read_text()


def put(cluster, directory, *policy):
    """Stores one sealed chunk, and returns the daemons that have a part of it."""
    before = files(cluster)
    source = cluster.home / "source"
    source.write_bytes(os.urandom(MIB))
    cluster.dfs("mkdir", directory)
    if policy:
        cluster.dfs("set", *policy, directory)
    cluster.dfs("put", source, f"{directory}/file")
    cluster.dfs("set", "--wait", directory)
    cluster.wait_for("the chunk is sealed", lambda: not progress(cluster, "sealing")["waiting_chunks"])
    return sorted({path.parents[2].name for path in files(cluster) - before})


def files(cluster):
    return set(cluster.home.glob("data/chunkd-*/chunks/*/*"))


def progress(cluster, job):
    return next(row["progress"] for row in cluster.json("jobs") if row["name"] == job)


def copied(cluster):
    return progress(cluster, "repair")["copied_bytes"]


def node(cluster, name):
    return next(row for row in cluster.json("node", "ls") if row["host"] == name)


def wait_scanned(cluster):
    """Until a scan has seen the current state, and repair has acted on it."""
    enough = progress(cluster, "chunk-scan")["finished_scans"] + 2
    cluster.wait_for("two scans end", lambda: progress(cluster, "chunk-scan")["finished_scans"] >= enough)


def wait_dead(cluster, name):
    cluster.wait_for(f"{name} is dead", lambda: node(cluster, name)["state"] == "dead")


def start_as_unit(cluster, name):
    options = re.search(r"(?m)^ExecStart=\S+ --config \S+(.*)", UNIT)[1].split()
    cluster.spawn(name, cluster.command(name) + options)


def test_a_reboot_of_the_leaders_machine_copies_nothing(sandbox):
    cluster = Cluster(sandbox, 3, 5)
    cluster.start(*cluster.masters, "chunkd-2", "chunkd-3")
    start_as_unit(cluster, "chunkd-1")
    cluster.wait_ready(3)
    put(cluster, "/replicas")
    write_synced(cluster.mount() / "in-an-open-chunk", b"data")
    cluster.start("chunkd-4")
    cluster.wait_ready(4)
    assert "chunkd-1" in put(cluster, "/fragments", "--erasure", "2+2")
    cluster.start("chunkd-5")
    cluster.wait_ready()

    leader = cluster.leader()
    cluster.processes[leader].terminate()
    cluster.stop("chunkd-1")
    assert cluster.processes.pop(leader).wait(60) == 0
    assert "asked the leader for maintenance" in cluster.log("chunkd-1")
    time.sleep(size(120, 0))
    wait_dead(cluster, "chunkd-1")
    wait_scanned(cluster)
    assert "dead, maintenance" in cluster.dfs("node", "ls").stdout
    assert not cluster.succeeds("health")
    assert cluster.dfs("cat", "/fragments/file", text=False).stdout == (cluster.home / "source").read_bytes()

    cluster.start("chunkd-1", leader)
    cluster.wait_for("the return ends it", lambda: not node(cluster, "chunkd-1")["maintenance_s"])
    wait_scanned(cluster)
    assert not any("a replica was created" in cluster.log(master) for master in cluster.masters)
    cluster.fsck()


def test_only_the_last_copy_is_repaired_until_maintenance_ends(sandbox):
    cluster = Cluster(sandbox, 1, 5).up()
    away = put(cluster, "/data")[:2]
    for name in away:
        cluster.dfs("node", "maintenance", name, "--for", "30m")
    cluster.kill(*away, "master-1")
    cluster.start("master-1")
    cluster.wait_ready(3)

    cluster.wait_for("there is a second copy", lambda: copied(cluster))
    wait_scanned(cluster)
    assert copied(cluster) == MIB
    assert node(cluster, away[0])["maintenance_s"] < 1790

    cluster.dfs("node", "maintenance", away[0], "--end")
    cluster.dfs("node", "maintenance", away[1], "--for", "2s")
    cluster.wait_for("there is a third copy", lambda: copied(cluster) == 2 * MIB)


def test_bad_input_a_whole_host_and_drains(sandbox):
    cluster = Cluster(sandbox).up()
    for options in ([], ["--for", "0"], ["--for", "30M"], ["--for", "1m", "--end"]):
        assert cluster.dfs("node", "maintenance", "chunkd-1", *options, check=False).returncode == 2
    cluster.refused(1, "there is no chunk daemon", "node", "maintenance", "missing", "--end")

    cluster.dfs("node", "maintenance", "127.0.0.1", "--for", "1h")
    cluster.dfs("node", "maintenance", "chunkd-2", "--end")
    cluster.restart("master-1")
    assert [bool(node(cluster, name)["maintenance_s"]) for name in cluster.chunkds] == [True, False, True]

    cluster.dfs("node", "drain", "chunkd-1")
    assert not node(cluster, "chunkd-1")["maintenance_s"]
    cluster.refused(1, "is draining", "node", "maintenance", "chunkd-1", "--for", "1m")
    cluster.dfs("node", "drain", "chunkd-2", "--force")
    cluster.wait_shown("lowered the write quorum from 2 to 1")


def test_ok_to_stop_follows_the_data(sandbox):
    cluster = Cluster(sandbox, 1, 4, {"dead_after_s": 600}).up()
    cluster.refused(1, "a write needs 2", "node", "ok-to-stop", *cluster.chunkds[:3])
    cluster.refused(1, "there is no", "node", "ok-to-stop", "missing")
    cluster.refused(1, "a majority needs 1 of 1", "node", "ok-to-stop", "127.0.0.1")
    cluster.refused(1, "a majority needs 1 of 1", "node", "ok-to-stop", os.uname().nodename)

    first, second, _ = put(cluster, "/replicas")
    assert cluster.json("node", "ok-to-stop", first)["notes"] == []
    cluster.freeze(second)
    assert cluster.address[second] in cluster.refused(1, "already lack", "node", "ok-to-stop", first)
    cluster.processes[second].send_signal(signal.SIGCONT)
    cluster.wait_ready()

    put(cluster, "/fragments", "--erasure", "3+1")
    assert "last copy" in cluster.dfs("node", "ok-to-stop", first).stdout
    cluster.refused(1, ": 1 chunks would be unreadable", "node", "ok-to-stop", first, second)


def test_ok_to_stop_follows_the_write_quorum_of_each_file_and_directory(sandbox):
    cluster = Cluster(sandbox).up()
    question = ("node", "ok-to-stop", "chunkd-1")
    cluster.dfs("mkdir", "/strict")
    cluster.dfs("set", "--min-replicas", 3, "/strict")
    cluster.refused(1, "needs 3 chunk daemons", *question)

    cluster.dfs("put", cluster.config("chunkd-1"), "/strict/file")
    cluster.dfs("set", "--min-replicas", 2, "/strict")
    cluster.refused(1, "needs 3 chunk daemons", *question)
    cluster.dfs("rm", "/strict/file")
    cluster.dfs(*question)

    cluster.dfs("set", "--replicas", 5, "/")
    cluster.refused(1, "inode 1 needs 3 chunk daemons", *question)

    # The leader waits longer than this for the missing heartbeat.
    cluster.kill("chunkd-3")
    cluster.refused(1, "answer", "--timeout", 1, *question)


def test_ok_to_stop_keeps_a_majority_of_masters(sandbox):
    cluster = Cluster(sandbox, 3, 0).up()
    cluster.wait_replicated()
    leader = cluster.leader()
    one, other = set(cluster.masters) - {leader}
    cluster.wait_for("all masters vote", lambda: cluster.succeeds("node", "ok-to-stop", leader))
    cluster.refused(1, "a majority needs 2 of 3", "node", "ok-to-stop", one, other)

    cluster.kill(one)
    cluster.refused(1, f"{cluster.address[one]} is down", "node", "ok-to-stop", cluster.address[other])
    cluster.dfs("node", "ok-to-stop", one)


def test_a_full_daemon_does_not_count_for_the_write_quorum(sandbox):
    cluster = Cluster(sandbox)
    cluster.configure("chunkd-3", {"capacity": "4KiB"})
    cluster.up()
    cluster.refused(1, "1 with space would be left", "node", "ok-to-stop", "chunkd-1")
    cluster.dfs("node", "ok-to-stop", "chunkd-3")

    assert cluster.dfs("health", check=False).stdout == "degraded (no free space for all replicas)\n"
    cluster.configure("chunkd-2", {"capacity": "4KiB"})
    cluster.restart("chunkd-2")
    cluster.wait_shown("needs 2 chunk daemons with free space, and 1 have any")
    assert cluster.dfs("health", check=False).stdout == "degraded (no free space)\n"
