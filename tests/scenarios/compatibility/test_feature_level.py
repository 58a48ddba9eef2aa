"""The feature level beside release 0.1.0: what prevents an upgrade, and what is refused after it."""

import fcntl
import hashlib
import os
import struct

import pytest

from harness.basics import refused, released, run
from harness.loopback import Cluster
from harness.samples import Samples, files_below

NEWEST = 7
UNKNOWN_FORMAT = f"format {NEWEST}, this program knows 1"
LEVEL_TOO_LOW = f"supports feature level 1, the cluster is at level {NEWEST}"
LOCKS = {
    "flock": fcntl.flock,
    "fcntl to the end": fcntl.lockf,
    "fcntl of ten bytes": lambda file, operation: fcntl.lockf(file, operation, 10, 5),
}
WHOLE_FILE = struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0)


@pytest.fixture
def old():
    return released("0.1.0")


@pytest.fixture
def cluster(old, sandbox):
    """A new cluster in which master-3 and chunkd-2 are old."""
    cluster = Cluster(sandbox, masters=3, chunkds=2, settings={"replicas": 2})
    cluster.start("master-1", "master-2", "chunkd-1")
    cluster.start("master-3", "chunkd-2", programs=old)
    cluster.wait_replicated()

    def all_vote():
        one_is_joining = any("JOINING" in os.listdir(cluster.data(name)) for name in cluster.masters)
        return not one_is_joining and "does not answer" not in cluster.dfs("status").stdout

    cluster.wait_for("all masters vote", all_vote)
    return cluster


@pytest.fixture(autouse=True)
def samples(cluster):
    return Samples(cluster).put("a", "b")


def replace_old_programs(cluster):
    cluster.restart("master-3", "chunkd-2")
    cluster.wait_shown(f"level {NEWEST} is available")


def upgrade(cluster):
    replace_old_programs(cluster)
    cluster.dfs("cluster", "upgrade")
    identity = cluster.data("master-3") / "IDENTITY"
    cluster.wait_for("master 3 has recorded the level", lambda: f"format = {NEWEST}" in identity.read_text())


def assert_no_upgrade_from(cluster, level):
    status = cluster.status()
    assert status["level"] == level
    assert status["upgrade_available"] is False


def back_up(cluster):
    run(*cluster.command("master-1"), "backup", cluster.home / "backup")
    return cluster.home / "backup"


def checksums(directory):
    files = (path for path in files_below(directory) if path.name != "LOCK")
    return {path: hashlib.sha256(path.read_bytes()).digest() for path in files}


def is_granted(lock, file):
    try:
        lock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def test_old_servers_keep_a_new_cluster_at_level_1(cluster):
    assert_no_upgrade_from(cluster, 1)

    master = f"master 3 at {cluster.address['master-3']}"
    daemon = f"{cluster.node_id('chunkd-2')} at {cluster.address['chunkd-2']}"
    message = cluster.refused(1, f"{master} supports only level 1", "cluster", "upgrade")
    assert f"{daemon} supports only level 1" in message


def test_going_back_works_until_the_level_is_raised(cluster, samples, old):
    replace_old_programs(cluster)
    samples.put("c")
    for name in cluster.chunkds:
        assert (cluster.data(name) / "HISTORY").read_text()
    backup = back_up(cluster)

    cluster.restart(*cluster.masters, *cluster.chunkds, programs=old)
    samples.verify()
    cluster.dfs("fsck", "--deep", programs=old)
    cluster.refused(1, "supports only level 1", "cluster", "upgrade")
    cluster.configure_extra_master("master-5")
    run(*cluster.command("master-5", old), "restore", backup)

    cluster.restart(*cluster.chunkds, *cluster.masters)
    cluster.wait_shown(f"level {NEWEST} is available")
    assert cluster.json("cluster", "upgrade")["raised"] is True
    samples.verify()


def test_locks_of_an_old_and_a_new_mount_exclude_each_other(cluster, old):
    replace_old_programs(cluster)
    old_top = cluster.mount("old", programs=old)
    new_top = cluster.mount("new")

    with open(old_top / "locks", "w") as old_file, open(new_top / "locks", "w") as new_file:
        for holder, other in ((old_file, new_file), (new_file, old_file)):
            for name, lock in LOCKS.items():
                assert is_granted(lock, holder), name
                assert not is_granted(lock, other), name
                # The kernel fails this with EIO if the reported range begins beyond the largest offset.
                (found,) = struct.unpack_from("h", fcntl.fcntl(other, fcntl.F_GETLK, WHOLE_FILE))
                assert found == fcntl.F_WRLCK, name
                lock(holder, fcntl.LOCK_UN)


def test_the_level_is_raised_once_and_old_clients_go_on(cluster, samples, old):
    replace_old_programs(cluster)
    top = cluster.mount(programs=old)
    cluster.wait_shown(f"level {NEWEST} is available")

    assert cluster.json("cluster", "upgrade")["raised"] is True
    assert cluster.json("cluster", "upgrade")["raised"] is False
    assert_no_upgrade_from(cluster, NEWEST)

    run("cp", samples.create("copy"), top)
    cluster.stop("mount")
    samples.verify(programs=old)


def test_an_old_master_refuses_an_upgraded_directory_and_leaves_it_unchanged(cluster, old):
    upgrade(cluster)
    cluster.stop("master-3")
    before = checksums(cluster.data("master-3"))

    master = cluster.command("master-3", old)
    refused(2, f"it has {UNKNOWN_FORMAT}", *master)
    refused(2, f"it has {UNKNOWN_FORMAT}", *master, "recover", "--others-are-lost")
    assert checksums(cluster.data("master-3")) == before


def test_an_old_master_refuses_the_backup_of_an_upgraded_cluster(cluster, old):
    upgrade(cluster)
    backup = back_up(cluster)
    cluster.configure_extra_master("master-5")

    # It does not know the compressed format.
    refused(2, "not a snapshot file", *cluster.command("master-5", old), "restore", backup)
    assert not cluster.data("master-5").exists()

    run(*cluster.command("master-5"), "restore", backup)
    refused(2, f"it has {UNKNOWN_FORMAT}", *cluster.command("master-5", old))


def test_an_old_master_on_an_empty_directory_receives_nothing(cluster, old):
    upgrade(cluster)
    cluster.stop("master-3")
    cluster.wipe("master-3")
    logged = len(cluster.log("master-3"))

    cluster.start("master-3", programs=old)
    cluster.wait_logged("master-3", f"protocol version {NEWEST}, this master speaks 1", logged)
    cluster.wait_shown(f"master 3 at {cluster.address['master-3']} does not answer")
    assert (cluster.data("master-3") / "JOINING").exists()
    assert os.listdir(cluster.data("master-3") / "snapshots") == []


def test_an_old_master_cannot_be_added(cluster, old):
    upgrade(cluster)
    cluster.configure_extra_master("master-4", {"join": True})
    cluster.start("master-4", programs=old)
    cluster.wait_logged("master-4", "serving")

    cluster.refused(1, LEVEL_TOO_LOW, "master", "add", cluster.address["master-4"])


def test_an_old_chunk_daemon_is_refused_until_it_is_upgraded(cluster, samples, old):
    upgrade(cluster)
    cluster.stop("chunkd-2")
    cluster.start("chunkd-2", programs=old)
    cluster.wait_logged("chunkd-2", f"{LEVEL_TOO_LOW}: upgrade its dfs-chunkd")

    cluster.restart("chunkd-2")
    samples.verify()
    cluster.fsck()


def test_chunk_daemons_refuse_an_old_master_on_an_empty_directory(cluster, old):
    upgrade(cluster)
    record = cluster.data("chunkd-1") / "HISTORY"
    cluster.wait_for("the daemon has recorded the level", lambda: f"level = {NEWEST}" in record.read_text())
    cluster.stop(*cluster.masters)
    cluster.wipe("master-1")

    cluster.configure("master-1", {"peers": None})
    cluster.start("master-1", programs=old)
    refusal = f"the master supports only feature level 1, but this daemon's cluster is at level {NEWEST}"
    cluster.wait_logged("chunkd-1", refusal)
