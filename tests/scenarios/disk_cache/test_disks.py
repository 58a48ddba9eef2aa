"""A corrupt, full, missing, hung or unsafe cache disk costs only speed."""

import contextlib
import fcntl
import os
import shutil
import time
from pathlib import Path

import pytest

from harness.basics import MIB, PATIENCE, run, wait_for


def mount_own_disk(cache):
    image = f"{cache.directory}.image"
    run("mkfs.ext4", "-q", image, "32M")
    cache.directory.mkdir()
    run("mount", "-o", "loop", image, cache.directory)


@contextlib.contextmanager
def frozen_disk(cache):
    try:
        run("fsfreeze", "--freeze", cache.directory)
        yield
    finally:
        run("fsfreeze", "--unfreeze", cache.directory)


def flip(paths):
    for path in paths:
        data = bytearray(path.read_bytes())
        data[len(data) // 2] ^= 1
        path.write_bytes(data)


def truncate(paths):
    for path in paths:
        os.truncate(path, path.stat().st_size // 2)


def rotate(paths):
    contents = [path.read_bytes() for path in paths]
    for number, path in enumerate(paths):
        path.write_bytes(contents[number - 1])


def remove(paths):
    for path in paths:
        path.unlink()


@pytest.mark.parametrize("extension", ["data", "index"])
def test_damage_is_fetched_again_and_repaired(cache, extension):
    for damage in (flip, truncate, rotate, remove):
        cache.mount().warm("data")
        cache.unmount()
        damage(sorted(cache.private.glob(f"*.{extension}")))
        assert cache.mount().read("data") > 0, damage
    assert cache.mount().read("data") == 0


def test_warming_finds_damage(cache):
    cache.mount().warm("data")
    flip(cache.private.glob("*.data"))
    assert cache.warm("data")["fetched_bytes"] > 0
    assert cache.metric("errors_total") > 0
    assert cache.mount().read("data") == 0


def test_a_small_full_or_read_only_disk(cache):
    cache.directory.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=4m", "tmpfs", cache.directory)
    (cache.directory / "filler").write_bytes(bytes(4 * MIB))
    assert cache.mount().read("data") > 0
    cache.refuses_warming("its disk is full", "data")

    (cache.directory / "filler").unlink()
    cache.refuses_warming("does not fit", "data")
    assert shutil.disk_usage(cache.directory).free >= 4 * MIB // 20
    cache.warm("data/20")

    cache.unmount()
    run("mount", "-o", "remount,ro", cache.directory)
    assert cache.mount().read("data/20") == 0
    assert cache.read("data") > 0
    cache.refuses_warming("Read-only", "data")


def test_a_directory_that_is_missing_or_removed_is_made_again(cluster, cache):
    cache.directory.touch()
    assert cache.mount(waits=False).read("data/1") > 0
    cache.refuses_warming("Not a directory")

    cache.directory.unlink()
    cache.wait_up()
    cache.warm("data")
    shutil.rmtree(cache.private)
    assert cache.read("data/0") > 0

    cluster.wait_for("the cache is open again", lambda: cluster.log(cache.name).count("cache is open") == 2)
    cache.warm("data")
    assert cache.mount().read("data") == 0


def test_warming_waits_for_a_directory_that_was_just_removed(cache):
    cache.mount().warm("data")
    shutil.rmtree(cache.private)
    cache.warm("data")
    assert cache.mount().read("data") == 0


@pytest.mark.parametrize("flaw", ["owner", "mode", "symlink"])
def test_a_subdirectory_that_is_not_private_stays_unused(cache, flaw):
    cache.private.mkdir(0o755 if flaw == "mode" else 0o700, parents=True)
    if flaw == "owner":
        os.chown(cache.private, 1000, 1000)
    if flaw == "symlink":
        cache.private.symlink_to(cache.private.rename(cache.directory / "elsewhere"))

    assert cache.mount(waits=False).read("data/20") > 0
    cache.refuses_warming("must belong to this user")
    assert not list(cache.private.iterdir())


@pytest.mark.parametrize("is_own", [True, False])
def test_a_symlink_does_not_put_it_into_a_mount(cluster, cache, is_own):
    cache.directory.symlink_to(cache.top if is_own else cluster.top)
    assert cache.mount(waits=False).read("data/20") > 0
    cache.refuses_warming("in the mount itself" if is_own else "needs a local one")
    assert not cache.private.exists()


@pytest.mark.needs("cc")
def test_a_hung_disk_holds_up_no_read_mount_or_unmount(cluster, cache):
    shim = cluster.home / "hung_disk.so"
    hang = cluster.home / "hang"
    run("cc", "-shared", "-fPIC", "-Wall", "-Werror", "-o", shim, Path(__file__).with_name("hung_disk.c"))
    cluster.variables[cache.name] = {"LD_PRELOAD": shim, "HANG": hang}
    cluster.write("long", [40 * MIB])
    cache.mount().warm("data")

    hang.touch()
    assert cache.read("data") >= cluster.written
    cache.read("long")
    assert cache.metric("up") == 0
    assert 16 * MIB < cache.metric("queued_bytes") <= 32 * MIB

    assert cache.mount(waits=False).read("data/1") > 0
    hang.unlink()
    cache.wait_up()
    assert cache.read("data/0") == 0


@pytest.mark.needs("mkfs.ext4", "fsfreeze")
def test_an_unmount_does_not_wait_for_a_thread_that_the_kernel_holds(cluster, cache):
    mount_own_disk(cache)
    cache.mount()

    with frozen_disk(cache):
        assert cache.read("data/1") > 0
        cluster.run("dfs-mount", "--unmount", cache.top, timeout=PATIENCE)
        assert cluster.processes[cache.name].poll() is None


@pytest.mark.needs("mkfs.ext4", "fsfreeze")
def test_a_hang_does_not_delay_the_next_attempt_to_open(cluster, cache):
    mount_own_disk(cache)
    cache.private.mkdir(0o700)
    other_process = os.open(cache.private, os.O_RDONLY)
    fcntl.flock(other_process, fcntl.LOCK_EX)

    with frozen_disk(cache):
        cache.mount(waits=False)
        # After a load of this length, the cache pauses for a minute.
        time.sleep(6)

    wait_for("the attempt fails", lambda: "another process uses it" in cluster.log(cache.name))
    os.close(other_process)
    wait_for("the cache is open", lambda: "cache is open" in cluster.log(cache.name), 45)
