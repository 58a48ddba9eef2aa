"""A disk image that is overwritten at random settles by itself, although nobody reads or closes it."""

import hashlib
import os
import random

from harness.basics import MIB, size
from harness.forms import digest

BLOCK = 4096
LENGTH = size(2048, 8) * MIB
BLOCKS = LENGTH // BLOCK


def block(serial):
    return serial.to_bytes(8) * (BLOCK // 8)


def merged_slices(cluster):
    """0 while a file waits."""
    progress = next(job["progress"] for job in cluster.json("jobs") if job["name"] == "defragmentation")
    return 0 if progress["waiting_files"] else progress["merged_slices"]


def test_an_image_that_is_overwritten_ten_times_settles_in_long_slices(start):
    cluster = start({"replicas": 1, "compact_after_s": size(10, 1), "session_ttl_s": size(20, 4)}, chunkds=1)
    choose = random.Random(1).randrange
    serials = [0] * BLOCKS

    def has_settled():
        held = cluster.json("backup", "status")["reclaimable_bytes"]
        return merged_slices(cluster) and cluster.used() - held <= 2 * LENGTH

    with open(cluster.top / "image", "wb", buffering=0) as image:
        image.writelines([bytes(MIB)] * (LENGTH // MIB))
        for serial in range(10 * BLOCKS):
            if serial % (BLOCKS // 16) == 0:
                os.fsync(image.fileno())
            # The schedule would take one only in a run of more than 15 minutes.
            if serial == 5 * BLOCKS:
                cluster.dfs("backup", "now")

            number = choose(BLOCKS)
            os.pwrite(image.fileno(), block(serial), number * BLOCK)
            serials[number] = serial
        os.fsync(image.fileno())
        cluster.wait_for("the image has settled", has_settled, size(900, 90), 1)

        cluster.dfs("backup", "release", "--all")
        cluster.wait_used(2 * LENGTH)

    assert len(cluster.slices("/image")) <= LENGTH // (32 << 10)
    expected = hashlib.sha1()
    for serial in serials:
        expected.update(block(serial))
    with cluster.reader() as top:
        assert digest(top / "image") == expected.digest()
    cluster.fsck(10)


def test_defragmentation_does_not_double_what_backups_and_snapshots_keep(start):
    cluster = start({"replicas": 1, "compact_after_s": 3600}, chunkds=1)

    def write_backwards(name):
        with open(cluster.top / name, "wb", buffering=0) as file:
            for number in reversed(range(256)):
                os.pwrite(file.fileno(), block(number), number * BLOCK)
                os.fsync(file.fileno())
        cluster.stop("writer")
        cluster.mount("writer")

    write_backwards("backed-up")
    cluster.run("dfs-master", "backup", "--config", cluster.config("master-1"), cluster.home / "backup")
    cluster.dfs("mkdir", "/tenant")
    cluster.dfs("quota", "set", "/tenant", "--bytes", "1GiB")
    write_backwards("tenant/read")
    cluster.dfs("snapshot", "create", "/tenant", "kept")
    digest(cluster.top / "tenant/read")
    write_backwards("free")

    cluster.dfs("gc")
    assert cluster.wait_for("one file is merged", lambda: merged_slices(cluster)) == 256
    assert len(cluster.slices("/free")) == 1
