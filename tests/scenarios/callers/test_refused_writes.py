"""The bytes of a write that failed are in neither the page cache nor a mapping."""

import contextlib
import errno
import math
import mmap
import os
import time

import pytest

from harness.basics import run, wait_for

from .mounts import FORK, TIMEOUT, Worker

OLD = b"o" * 20000


def open_cached(cleanup, path):
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT)
    cleanup.callback(os.close, descriptor)
    os.write(descriptor, OLD)
    os.fsync(descriptor)
    mapping = cleanup.enter_context(mmap.mmap(descriptor, 0, prot=mmap.PROT_READ))
    assert mapping[:] == OLD
    return descriptor, mapping


def assert_unchanged(descriptor, mapping):
    assert mapping[:].count(b"o") == len(OLD)
    assert os.pread(descriptor, len(OLD), 0).count(b"o") == len(OLD)


def fill_write_memory(cleanup, descriptor):
    """Starts a writer that takes all buffers while the chunk daemon is stopped."""
    written_at = FORK.Value("d", math.inf, lock=False)

    def fill():
        with contextlib.suppress(OSError):
            for _ in range(64):
                os.write(descriptor, b"x" * (1 << 20))
                written_at.value = time.monotonic()

    cleanup.callback(Worker(fill).process.join, TIMEOUT)
    wait_for("the writer is blocked", lambda: time.monotonic() > written_at.value + 1, interval=0.05)


def test_beyond_a_quota(directory, cleanup):
    run("dfs", "-q", "quota", "set", f"/{directory.name}", "--bytes", "100000")
    for offset in (0, 5000, 8192):
        descriptor, mapping = open_cached(cleanup, directory / str(offset))
        with pytest.raises(OSError) as caught:
            os.pwrite(descriptor, b"N" * 120000, offset)
        assert caught.value.errno == errno.EDQUOT
        assert_unchanged(descriptor, mapping)


def test_after_a_timeout(cluster, new_mount, cleanup):
    _, top = new_mount(options="timeout=3,write_memory=16MiB")
    descriptor, mapping = open_cached(cleanup, top / "file")
    other, _ = open_cached(cleanup, top / "other")
    with cluster.frozen("chunkd-1"):
        fill_write_memory(cleanup, other)
        with pytest.raises(OSError):
            os.pwrite(descriptor, b"N" * (1 << 20), 0)
    assert_unchanged(descriptor, mapping)


def test_of_a_killed_program(cluster, new_mount, cleanup):
    _, top = new_mount(options="hard,write_memory=16MiB")
    descriptor, mapping = open_cached(cleanup, top / "file")
    other, _ = open_cached(cleanup, top / "other")
    with cluster.frozen("chunkd-1"):
        fill_write_memory(cleanup, other)
        writer = Worker(os.pwrite, descriptor, b"N" * (1 << 20), 0).process
        writer.join(0.5)
        assert writer.is_alive(), "the write did not wait"
        writer.kill()
        writer.join(TIMEOUT)
    assert_unchanged(descriptor, mapping)
