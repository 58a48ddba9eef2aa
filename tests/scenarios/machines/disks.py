"""File systems of their own, for data directories."""

import contextlib
import fcntl
import os
import struct

from harness.basics import run

EXT4_IOC_SHUTDOWN = 0x8004587D
WITHOUT_FLUSH = 2


def mount_disk(directory, kind="ext4"):
    image = directory.with_suffix(".image")
    run("truncate", "-s", "400M", image)
    run(f"mkfs.{kind}", "-q", image)
    directory.mkdir()
    run("mount", "-o", "loop", image, directory)
    return directory


def kill_disk(directory):
    descriptor = os.open(directory, os.O_RDONLY)
    fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", WITHOUT_FLUSH))
    os.close(descriptor)


@contextlib.contextmanager
def frozen(directory):
    """Every write to the disk waits."""
    run("fsfreeze", "--freeze", directory)
    try:
        yield
    finally:
        run("fsfreeze", "--unfreeze", directory)
