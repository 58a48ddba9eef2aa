"""A master whose machine fails in part: nobody can connect to it, or its data directory is frozen, full or removed."""

import itertools
import os
import shutil
import time

import pytest

from harness.basics import run
from harness.calls import write_synced
from harness.loopback import Cluster

from .disks import frozen, mount_disk
from .firewall import drop_packets

# Five rounds of call backs, and the pause before them.
RESIGNATION_SECONDS = 30


@pytest.mark.needs("nft")
@pytest.mark.parametrize("packets", ["tcp dport {port}", "tcp dport {port} ip length > 1400"])
def test_a_leader_that_nobody_can_reach_resigns(sandbox, packets):
    cluster = Cluster(sandbox, 3, 3).up()
    cluster.wait_replicated()
    leader = cluster.leader()
    (sandbox.work / "file").write_text("data")

    drop_packets(packets.format(port=cluster.address[leader].rpartition(":")[2]))
    cluster.wait_logged(leader, "so it resigns")
    cluster.wait_for("a file is stored", lambda: cluster.succeeds("--timeout", 5, "put", sandbox.work / "file", "/file"))
    assert cluster.leader() != leader
    assert cluster.dfs("cat", "/file").stdout == "data"


def test_an_idle_leader_without_chunk_daemons_keeps_its_place_beside_a_frozen_follower(sandbox):
    cluster = Cluster(sandbox, 3, 1).up()
    cluster.wait_replicated()
    leader = cluster.leader()

    cluster.kill("chunkd-1")
    cluster.freeze(next(master for master in cluster.masters if master != leader))
    time.sleep(RESIGNATION_SECONDS + 15)
    assert "resigns" not in cluster.log(leader)


@pytest.mark.needs("nft")
def test_a_leader_keeps_its_place_if_no_master_takes_new_connections(sandbox):
    cluster = Cluster(sandbox, 3, 1).up()
    cluster.wait_replicated()
    leader = cluster.leader()

    drop_packets("tcp dport 7101-7103 tcp flags == syn")
    time.sleep(RESIGNATION_SECONDS + 15)
    assert "resigns" not in cluster.log(leader)


def test_an_idle_leader_with_rare_heartbeats_keeps_its_place(sandbox):
    cluster = Cluster(sandbox, 3, 1, {"raft_heartbeat_ms": 3000, "raft_election_ms": 9000}).up()
    leader = cluster.leader()

    time.sleep(20)
    assert "no longer leads" not in cluster.log(leader)


def test_writes_go_on_while_the_disk_of_the_leader_is_frozen(sandbox):
    cluster = Cluster(sandbox, 3, 3)
    for master in cluster.masters:
        cluster.configure(master, {"data": mount_disk(cluster.data(f"disk-of-{master}")) / "master"})
    place = cluster.up().mount()
    cluster.wait_replicated()
    write_synced(place / "before", b"data")

    leader = cluster.leader()
    with frozen(cluster.data(f"disk-of-{leader}")):
        write_synced(place / "during", b"data")
        assert cluster.leader() != leader

        # Otherwise it keeps the chunk daemons, and writes stall once they need a new chunk.
        cluster.wait_logged(leader, "no majority of masters answers")
        cluster.dfs("put", place / "before", "/copy")

    cluster.wait_replicated()
    assert cluster.dfs("cat", "/before", "/during").stdout == "datadata"


def test_the_only_master_takes_no_changes_without_its_directory_and_can_be_rescued(sandbox):
    cluster = Cluster(sandbox, 1, 3).up()
    (sandbox.work / "file").write_text("data")
    cluster.dfs("put", sandbox.work / "file", "/file")

    shutil.rmtree(cluster.data("master-1"))
    cluster.wait_shown("the data directory of master 1 was removed")
    assert "data directory was removed" in cluster.dfs("health", check=False).stdout
    assert not cluster.succeeds("mkdir", "/lost")
    # Longer than the state store waits between its flushes.
    time.sleep(12)
    assert cluster.dfs("cat", "/file").stdout == "data"

    settings = ("--config", cluster.config("master-1"))
    cluster.run("dfs-master", "backup", sandbox.work / "rescue", *settings)
    cluster.stop("master-1")
    cluster.run("dfs-master", "restore", sandbox.work / "rescue", *settings)
    cluster.start("master-1")
    cluster.wait_ready()
    assert cluster.dfs("cat", "/file").stdout == "data"


def test_a_leader_without_its_directory_hands_over_and_rejoins(sandbox):
    cluster = Cluster(sandbox, 3, 1).up()
    cluster.wait_replicated()
    leader = cluster.leader()

    shutil.rmtree(cluster.data(leader))
    cluster.wait_logged(leader, "handed over")
    cluster.wait_shown(f"the data directory of master {leader.removeprefix('master-')} was removed")
    cluster.dfs("mkdir", "/kept")

    cluster.stop(leader)
    cluster.start(leader)
    cluster.wait_replicated()
    cluster.wait_for("the warning ends", lambda: not any("removed" in line for line in cluster.status()["warnings"]))


@pytest.mark.needs("mkfs.btrfs")
def test_a_master_on_btrfs_outlasts_a_full_disk(sandbox):
    cluster = Cluster(sandbox, 1, 1, {"replicas": 1, "reserve": "64MiB"})
    disk = mount_disk(cluster.data("disk"), "btrfs")
    cluster.configure("master-1", {"data": disk / "master"})
    place = cluster.up().mount(options="soft")
    names = itertools.count()

    # Such a file needs a new block for its next write.
    [store] = disk.glob("master/state-*/db")
    assert "inline" not in run("filefrag", "-sv", store).stdout

    def change():
        """Whether a few changes are accepted."""
        try:
            for path in (place / str(name) for name in itertools.islice(names, 50)):
                path.mkdir()
                os.setxattr(path, "user.value", os.urandom(3000))
            run("sync", place, check=False)
        except OSError:
            return False
        return True

    assert change()
    stored = [path for path in (disk / "master").rglob("*") if path.is_file() and path.stat().st_size > 100_000]
    assert stored
    assert [path for path in stored if "C" not in run("lsattr", path).stdout.split()[0]] == []

    def is_refused_on_a_full_disk():
        run("dd", "if=/dev/zero", f"of={disk / 'filler'}", "bs=1M", "oflag=append", "conv=notrunc", check=False)
        return not change()

    cluster.wait_for("changes are refused", is_refused_on_a_full_disk)
    (disk / "filler").unlink()
    run("sync", "-f", disk)
    cluster.wait_for("changes are accepted", change)
    cluster.fsck()
