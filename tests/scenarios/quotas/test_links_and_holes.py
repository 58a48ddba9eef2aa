"""A quota counts each file once, and only its allocated bytes."""

import contextlib
import mmap
import os
import random
import shutil

import pytest

from harness.basics import MIB, UNPRIVILEGED, run
from harness.calls import create, write_synced
from harness.local import frozen

from .test_accounting import exceeds, start, used

BLOCK = 64 << 10


def test_backups_share_their_files_and_a_link_from_outside_counts(sandbox):
    cluster, top = start(sandbox)
    (top / "backups/0").mkdir(parents=True)
    cluster.dfs("quota", "set", "/top/backups", "--bytes", "1000000", "--files", "20")
    for name in range(9):
        write_synced(top / f"backups/0/{name}", bytes(100_000))
    for day in range(1, 7):
        run("cp", "-al", top / "backups/0", top / f"backups/{day}")

    [quota] = cluster.json("quota", "ls")
    assert (quota["counted_bytes"], quota["counted_files"]) == (900_000, 16)
    assert (quota["bytes"], quota["used_bytes"], quota["files"]) == (6_300_000, 6_300_000, 63)
    assert abs(shutil.disk_usage(top / "backups").used - 900_000) < 4096

    write_synced(top / "outside", bytes(100_001))
    exceeds(os.link, top / "outside", top / "backups/link")
    os.rename(top / "backups/0", top / "moved")
    assert used(cluster) == [900_000]
    with open(top / "moved/0", "ab", buffering=0) as file:
        exceeds(file.write, bytes(100_001))
    cluster.dfs("fsck")


def test_a_large_tree_with_outside_links_is_counted_in_the_background(sandbox):
    cluster, top = start(sandbox)
    for name in ("outside", "inside"):
        (top / name).mkdir()
    write_synced(top / "outside/file", bytes(1000))
    for number in range(4200):
        os.link(top / "outside/file", top / f"inside/{number}")

    cluster.dfs("quota", "set", "/top/inside", "--bytes", "1500")
    cluster.wait_for("the file counts once", lambda: used(cluster) == [1000])
    cluster.dfs("fsck")


def test_the_write_that_fills_one_hole_too_many_fails(sandbox):
    cluster, top = start(sandbox)
    # The smaller quota has no write window.
    for limit in (4 * MIB, 40 * MIB):
        cluster.dfs("quota", "set", "/top", "--bytes", limit)
        fd = create(top / "image")
        os.ftruncate(fd, 1 << 40)

        *offsets, last = (block * BLOCK for block in random.sample(range(1 << 24), limit // BLOCK + 1))
        for offset in offsets:
            assert os.pwrite(fd, bytes(BLOCK), offset) == BLOCK
        exceeds(os.pwrite, fd, b"x", last)
        for offset in offsets[::8]:
            os.pwrite(fd, b"overwritten", offset)

        os.fsync(fd)
        os.close(fd)
        assert used(cluster) == [limit]
        (top / "image").unlink()


def test_preallocated_space_can_be_written_in_a_full_quota(sandbox):
    cluster, top = start(sandbox)
    cluster.dfs("quota", "set", "/top", "--bytes", "1MiB")
    fd = create(top / "file", b"x")
    os.posix_fallocate(fd, 8 * MIB, MIB - 1)
    exceeds(os.pwrite, fd, b"x", 1)
    os.pwrite(fd, bytes(MIB - 1), 8 * MIB)
    os.fsync(fd)
    os.close(fd)


def test_preallocation_beyond_the_end_hides_no_hole(sandbox):
    cluster, top = start(sandbox)
    cluster.dfs("quota", "set", "/top", "--bytes", "64MiB")
    fd = create(top / "file")
    os.ftruncate(fd, 36 * MIB)
    run("fallocate", "--keep-size", "--offset", 36 * MIB, "--length", 36 * MIB, top / "file")

    for offset in range(0, 28 * MIB, MIB):
        os.pwrite(fd, bytes(MIB), offset)
    exceeds(os.pwrite, fd, b"x", 28 * MIB)
    os.fsync(fd)
    os.close(fd)
    assert used(cluster) == [64 * MIB]


@pytest.mark.parametrize("is_on_one_mount", [False, True])
@pytest.mark.parametrize("has_write_lease", [False, True])
def test_a_mapping_takes_no_space_that_is_promised_to_a_write(sandbox, is_on_one_mount, has_write_lease):
    cluster, top = start(sandbox)
    other = top if is_on_one_mount else cluster.mount("other") / "top"
    cluster.dfs("quota", "set", "/top", "--bytes", "24MiB")
    mapped = create(top / "map")
    os.ftruncate(mapped, 1 << 30)
    if not has_write_lease:
        # This recalls it.
        cluster.dfs("quota", "set", "/top", "--bytes", "24MiB")

    with mmap.mmap(mapped, 0) as pages:
        # The kernel may write these back at any time, so they leave room for the write.
        pages[: 24 * MIB - BLOCK] = b"a" * (24 * MIB - BLOCK)
        written = create(other / "written")
        os.write(written, b"acknowledged")
        pages[24 * MIB - BLOCK : 24 * MIB] = b"a" * BLOCK
        with contextlib.nullcontext() if is_on_one_mount else frozen(cluster.processes["other"].pid):
            exceeds(pages.flush)
        os.fsync(written)
    os.close(written)
    os.close(mapped)

    assert (top / "written").read_bytes() == b"acknowledged"
    assert used(cluster)[0] > 16 * MIB


def test_a_mapping_fills_holes_only_up_to_the_quota(sandbox):
    cluster, top = start(sandbox)
    cluster.dfs("quota", "set", "/top", "--bytes", "1MiB")
    fd = create(top / "map")
    os.ftruncate(fd, 1 << 30)

    with mmap.mmap(fd, 0) as pages:
        pages[:MIB] = b"a" * MIB
        pages.flush()
        pages[0:1] = b"b"
        pages[512 * MIB : 513 * MIB] = b"c" * MIB
        exceeds(pages.flush)
    os.close(fd)

    assert used(cluster) == [MIB]
    with open(cluster.mount("other") / "top/map", "rb") as file:
        assert file.read(2) == b"ba"


def test_a_default_quota_applies_to_users_without_their_own(sandbox):
    cluster, top = start(sandbox)
    cluster.dfs("quota", "set", "/top", "--each-user", "--bytes", "1000")
    cluster.dfs("quota", "set", "/top", "--user", "root", "--bytes", "1MiB")
    write_synced(top / "roots", bytes(5000))

    def write(name, size):
        return run("dd", "if=/dev/zero", f"of={top / name}", f"bs={size}", "count=1", check=False, **UNPRIVILEGED)

    assert write("fits", 600).returncode == 0
    assert "quota exceeded" in write("too large", 401).stderr

    refusal = "'s default quota of 1000 bytes on /top has 400 bytes left"
    assert f"user 1000{refusal}" in cluster.log("mount")
    cluster.refused(1, refusal, "put", "-", "/top/put", input=401 * "x", **UNPRIVILEGED)

    lines = [(line.get("uid"), line.get("each_user"), line.get("default_quota"), line["counted_bytes"]) for line in cluster.json("quota", "ls")]
    assert lines == [(0, None, None, 5000), (1000, None, True, 600), (None, True, None, 0)]
    assert all(owner in cluster.dfs("quota", "ls").stdout for owner in ("user:root", "(default)", "each user"))
    assert [line.get("uid") for line in cluster.json("quota", "ls", **UNPRIVILEGED)] == [1000, None]
    cluster.refused(2, "no history", "quota", "set", "/top", "--each-user", "--history", "1")

    cluster.dfs("quota", "rm", "/top", "--each-user")
    assert write("large", 5000).returncode == 0
    cluster.dfs("fsck")
