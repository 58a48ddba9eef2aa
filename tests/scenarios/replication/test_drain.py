"""When a draining chunk daemon counts as empty, and what a stalled drain says."""

from harness.basics import PROGRAMS
from harness.calls import write_synced
from harness.loopback import Cluster


def put(cluster):
    source = cluster.home / "contents"
    source.write_text("kept")
    cluster.dfs("put", source, "/file")


def test_a_daemon_whose_heartbeats_stall_is_not_called_empty(sandbox):
    check_stalled_heartbeats(sandbox)


def check_stalled_heartbeats(sandbox, servers=PROGRAMS, command=PROGRAMS):
    cluster = Cluster(sandbox, 1, 1, {"replicas": 1}, programs=servers).up()
    put(cluster)
    cluster.freeze("chunkd-1")

    node = cluster.node_id("chunkd-1")
    done = cluster.dfs("node", "drain", node, "--wait", 0, programs=command, check=False)
    assert done.returncode == 1, done
    assert "chunks after" in done.stderr


def test_a_stalled_drain_names_its_cause_and_ends_without_it(sandbox):
    cluster = Cluster(sandbox, 1, 3, {"replicas": 2}).up()
    cluster.dfs("node", "drain", "chunkd-3", "--wait", 0)
    put(cluster)

    cause = "too few chunk daemons are up and not draining"
    cluster.dfs("node", "drain", "chunkd-1")
    cluster.wait_shown(cause)
    cluster.refused(1, f"{cause} (a chunk needs 2)", "node", "drain", "chunkd-1", "--wait", 0)
    cluster.wait_for("the job names the cause", lambda: cause in cluster.dfs("jobs").stdout)

    cluster.dfs("node", "undrain", "chunkd-3")
    cluster.dfs("node", "drain", "chunkd-1", "--wait", 60)
    assert "the drain of" not in cluster.dfs("status").stdout


def test_an_idle_mount_keeps_no_spare_chunk_on_an_emptied_daemon(sandbox):
    cluster = Cluster(sandbox, 1, 2, {"replicas": 1, "session_ttl_s": 5}).up()
    cluster.dfs("node", "drain", "chunkd-2")
    top = cluster.mount()
    write_synced(top / "before", b"before")
    cluster.dfs("node", "undrain", "chunkd-2")
    cluster.dfs("node", "drain", "chunkd-1", "--wait", 60)

    cluster.kill("chunkd-1")
    cluster.wait_for("no chunk lists it", lambda: cluster.succeeds("node", "remove", "chunkd-1"), 40)
    write_synced(top / "after", b"after")


def test_a_drained_daemon_can_be_removed_as_soon_as_it_is_dead(sandbox):
    cluster = Cluster(sandbox, 1, 2, {"replicas": 1, "session_ttl_s": 600}).up()
    cluster.dfs("node", "drain", "chunkd-2")
    put(cluster)
    cluster.dfs("node", "undrain", "chunkd-2")
    cluster.dfs("node", "drain", "chunkd-1", "--wait", 60)
    assert cluster.status()["chunks"] > 1, "the writer left no empty chunk"

    cluster.stop("chunkd-1", "master-1")
    cluster.start("master-1")
    cluster.wait_shown("dead, drained")
    cluster.dfs("node", "remove", "chunkd-1")
    cluster.fsck()


def test_only_force_lowers_the_write_quorum(sandbox):
    cluster = Cluster(sandbox, 1, 2).up()
    refusal = "the write quorum falls from 2 to 1"
    cluster.refused(1, refusal, "node", "drain", "chunkd-2")

    cluster.kill("chunkd-2")
    cluster.wait_shown("dead")
    cluster.refused(1, refusal, "node", "remove", "chunkd-2")
    assert [node["draining"] for node in cluster.status()["nodes"]] == [False, False]

    cluster.dfs("node", "drain", "chunkd-2", "--force")
    cluster.dfs("node", "drain", "chunkd-2")
    cluster.dfs("node", "remove", "chunkd-2")


def test_only_force_lowers_the_write_quorum_of_a_directory(sandbox):
    cluster = Cluster(sandbox).up()
    cluster.dfs("mkdir", "/strict")
    cluster.dfs("set", "--min-replicas", 3, "/strict")
    cluster.refused(1, "falls from 3 to 2", "node", "drain", "chunkd-1")

    cluster.dfs("set", "--min-replicas", 2, "/strict")
    cluster.dfs("node", "drain", "chunkd-1")
