"""A mount keeps an entry for each inode that the kernel references."""

import contextlib
import ctypes
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness.basics import MIB, memory
from harness.libc import call_libc
from harness.loopback import Cluster

FAN_UNLIMITED_MARKS = 0x20
FAN_MARK_ADD = 1
FAN_MODIFY = 2
FILES_PER_DIRECTORY = 10_000
DIRECTORIES = 50


@contextlib.contextmanager
def pinning():
    """Yields a function that keeps the kernel from evicting a descriptor's inode."""
    group = call_libc("fanotify_init", FAN_UNLIMITED_MARKS, os.O_RDONLY)
    mask = ctypes.c_uint64(FAN_MODIFY)
    try:
        yield lambda fd: call_libc("fanotify_mark", group, FAN_MARK_ADD, mask, fd, None)
    finally:
        os.close(group)


def create_tree(top, pin):
    def fill(directory):
        os.makedirs(top / str(directory))
        for number in range(FILES_PER_DIRECTORY):
            fd = os.open(f"{top}/{directory}/file{number}", os.O_CREAT | os.O_EXCL | os.O_WRONLY)
            pin(fd)
            os.close(fd)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(fill, range(DIRECTORIES)))


def test_an_inode_beyond_the_bounded_caches_takes_little_memory(sandbox):
    cluster = Cluster(sandbox).up()
    top = cluster.mount()
    process = Path(f"/proc/{cluster.processes['mount'].pid}")

    with pinning() as pin:
        # This fills the caches of leases, attributes and names.
        create_tree(top / "first", pin)
        before = memory(process, "VmHWM")
        create_tree(top / "second", pin)
        after = memory(process, "VmHWM")

    per_inode = (after - before) // (DIRECTORIES * FILES_PER_DIRECTORY)
    print(f"peaks of {before // MIB} and {after // MIB} MiB: {per_inode} bytes for each further inode")
    assert per_inode < 480
