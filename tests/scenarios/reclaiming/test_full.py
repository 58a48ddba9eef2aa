"""Writes to full chunk daemons wait for compaction, which has space of its own."""

import os
import shutil

import pytest

from harness.basics import MIB, run, size
from harness.calls import sync, write_synced

# Only lack of space starts a compaction.
SETTINGS = {"chunk_size": "4MiB", "compact_after_s": 3600}


def write(cluster, numbers):
    for number in numbers:
        data = os.urandom(MIB)
        write_synced(cluster.top / str(number), data)
        cluster.expect(str(number), data)


def remove(cluster, numbers):
    for number in numbers:
        (cluster.top / str(number)).unlink()
        del cluster.digests[str(number)]
    sync(cluster.top)


@pytest.fixture
def disk(sandbox):
    sandbox.private_mounts()
    disk = sandbox.work / "data/chunkd-1"
    disk.mkdir(parents=True)
    run("mount", "-t", "tmpfs", "-o", "size=64M", "tmpfs", disk)
    sandbox.cleanup.callback(run, "umount", "--lazy", disk)
    return disk


def fill(disk, left):
    """Takes the disk's space, as another program would."""
    (disk / "other").write_bytes(bytes(shutil.disk_usage(disk).free - left))


def test_a_full_disk_with_sparse_chunks_takes_writes(disk, start):
    cluster = start(SETTINGS | {"replicas": 1}, {"reserve": "16MiB"}, chunkds=1)
    write(cluster, range(40))
    remove(cluster, (number for number in range(40) if number % 4))
    write(cluster, range(40, 60))
    cluster.compare()


@pytest.mark.parametrize(("left", "first_kept"), [(4 * MIB, 0), (0, 8)], ids=["nearly", "completely"])
def test_space_comes_back_on_a_disk_that_another_program_has_filled(disk, start, left, first_kept):
    cluster = start(SETTINGS | {"replicas": 1}, {"reserve": "16MiB"}, chunkds=1)
    write(cluster, range(34))
    fill(disk, left)
    cluster.wait_for("the daemon is full", lambda: cluster.json("df")["free_bytes"] == 0)

    remove(cluster, (number for number in range(34) if number % 4 or number < first_kept))
    write(cluster, [34])
    cluster.compare()


def test_a_cluster_that_is_four_fifths_live_keeps_working_until_it_is_full(start):
    cluster = start(SETTINGS, {"capacity": "48MiB"})
    write(cluster, range(38))
    for turn in range(size(8, 2)):
        # Each chunk stays three quarters live.
        numbers = range(turn % 4, 38, 4)[: size(10, 7)]
        remove(cluster, numbers)
        write(cluster, numbers)

    # While one daemon is full, the other two are a write quorum. A file may therefore have only two replicas.
    with pytest.raises(OSError, match="No space left"):
        write(cluster, range(38, 3 * 48 // 2))
    assert len(cluster.digests) >= 43

    def are_within_capacity():
        return all(sum(cluster.chunk_files(name).values()) <= 48 * MIB for name in cluster.chunkds)

    cluster.wait_for("each daemon is within its capacity", are_within_capacity, seconds=240)
    cluster.compare()


def test_coded_chunks_are_compacted_on_daemons_without_any_room(start):
    cluster = start(SETTINGS | {"chunk_size": "8MiB"})
    write(cluster, range(32))
    cluster.set("--erasure", "2+1", "--after", 0, *(f"/{number}" for number in range(32)))
    cluster.wait_used(3 * 17 * MIB)
    for name in cluster.chunkds:
        cluster.configure(name, {"capacity": "16MiB"})
    cluster.restart(*cluster.chunkds)

    remove(cluster, range(0, 32, 3))
    write(cluster, [32])
    cluster.compare()


def test_a_backup_fits_beside_the_copies_whose_old_chunks_it_must_release(disk, start):
    cluster = start(SETTINGS | {"replicas": 1}, {"reserve": "16MiB"}, chunkds=1)
    fill(disk, MIB)
    cluster.dfs("backup", "now")


def test_garbage_that_counts_as_free_does_not_count_as_used(disk, start):
    cluster = start(SETTINGS | {"replicas": 1, "trash_s": 0}, {"reserve": "16MiB"}, chunkds=1)
    write(cluster, range(12))
    remove(cluster, [0, 4])

    def is_counted():
        space = cluster.json("df")
        return space["free_bytes"] // MIB == 37 and space["dfs_bytes"] // MIB == 10

    cluster.wait_for("df is right", is_counted)
