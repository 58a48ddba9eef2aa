"""Bytes that die inside an extent are freed, however they die and however they are stored."""

import os

from harness.basics import MIB, run
from harness.calls import sync, write_synced
from harness.forms import digest

LENGTH = 2 * MIB
KEPT = 20_000
NAMES = ("truncated", "punched", "overwritten", "cloned")
# On each daemon. One whole extent would exceed it.
LEFT = 3 * MIB // 4


def write(cluster):
    data = os.urandom(LENGTH)
    for name in NAMES:
        write_synced(cluster.top / name, data)
    return data


def cut(cluster, data):
    """Leaves a few unaligned bytes of each file's data in use."""
    top = cluster.top
    os.truncate(top / "truncated", KEPT)
    cluster.expect("truncated", data[:KEPT])

    run("fallocate", "--punch-hole", "--offset", KEPT, "--length", LENGTH - 2 * KEPT, top / "punched")
    cluster.expect("punched", data[:KEPT] + bytes(LENGTH - 2 * KEPT) + data[-KEPT:])

    with open(top / "overwritten", "r+b", buffering=0) as file:
        file.write(bytes(LENGTH - KEPT))
        os.fsync(file.fileno())
    run("fallocate", "--punch-hole", "--length", LENGTH - KEPT, top / "overwritten")
    cluster.expect("overwritten", bytes(LENGTH - KEPT) + data[-KEPT:])

    for offset in (MIB + 1, MIB + KEPT // 2):
        with open(top / "cloned", "rb") as source, open(top / str(offset), "wb") as clone:
            assert os.copy_file_range(source.fileno(), clone.fileno(), KEPT, offset) == KEPT
        cluster.expect(str(offset), data[offset : offset + KEPT])
    (top / "cloned").unlink()
    sync(top)


def check_freed(cluster, copies=3):
    cluster.wait_for("it is freed", lambda: cluster.dfs("gc") and cluster.used() <= copies * LEFT, 90, 1)
    assert {name: digest(cluster.top / name) for name in cluster.digests} == cluster.digests
    cluster.compare()
    cluster.fsck(10)


def test_an_open_chunk_is_freed_without_a_command(start):
    cluster = start({"chunk_size": "64MiB"})
    cut(cluster, write(cluster))
    cluster.wait_used(3 * LEFT)
    check_freed(cluster)


def test_encrypted_and_coded_data_is_freed_once_its_snapshot_is_gone(start):
    cluster = start()
    cluster.dfs("keys", "enable")
    data = write(cluster)
    cluster.set("-r", "--erasure", "2+1", "--after", 0, "/")
    cluster.dfs("snapshot", "create", "/", "before")
    cut(cluster, data)
    cluster.dfs("gc")
    assert all((cluster.top / ".snapshots/before" / name).read_bytes() == data for name in NAMES)

    forms = cluster.forms("/truncated")
    cluster.dfs("snapshot", "rm", "/", "before")
    check_freed(cluster, 1.5)
    assert cluster.forms("/truncated") == forms


def test_data_that_was_cut_earlier_is_freed_after_a_new_key(start):
    # The chunk is still open at the change.
    cluster = start({"compact_after_s": 3600, "chunk_size": "64MiB"})
    cluster.dfs("keys", "enable")
    cut(cluster, write(cluster))
    cluster.dfs("keys", "rotate")
    check_freed(cluster)
