"""File operations for tests, actors and programs."""

import fcntl
import mmap
import os
import struct

LOCK_KINDS = ["flock", "fcntl", "ofd"]
EXCLUSIVE = fcntl.F_WRLCK
SHARED = fcntl.F_RDLCK
UNLOCK = fcntl.F_UNLCK
mappings = {}


def read_file(path):
    with open(path, "rb") as file:
        return file.read()


def write_file(path, data):
    """Writes and closes, without fsync."""
    with open(path, "wb") as file:
        file.write(data)


def write_synced(path, data):
    with open(path, "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def create(path, data=b"", flags=os.O_CREAT):
    """Returns a descriptor of a new, durable file."""
    fd = os.open(path, os.O_RDWR | flags, 0o644)
    assert os.write(fd, data) == len(data)
    os.fsync(fd)
    return fd


def sync(path):
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def lock(fd, kind, mode=EXCLUSIVE, start=0, length=0):
    """Fails with EAGAIN if another process has a conflicting lock."""
    if kind == "flock":
        operation = {EXCLUSIVE: fcntl.LOCK_EX, SHARED: fcntl.LOCK_SH, UNLOCK: fcntl.LOCK_UN}[mode]
        fcntl.flock(fd, operation | fcntl.LOCK_NB)
    else:
        command = {"fcntl": fcntl.F_SETLK, "ofd": fcntl.F_OFD_SETLK}[kind]
        fcntl.fcntl(fd, command, struct.pack("hhqqi4x", mode, os.SEEK_SET, start, length, 0))


def can_lock(path, *request):
    """Tries a lock, and releases it."""
    with open(path, "r+b") as file:
        try:
            lock(file.fileno(), *request)
        except BlockingIOError:
            return False
    return True


def map_shared(fd):
    """Maps the whole file, and reads its pages."""
    mappings[fd] = mmap.mmap(fd, 0)
    return mappings[fd][:]


def write_mapped(fd, data):
    mappings[fd][: len(data)] = data


def msync(fd):
    mappings[fd].flush()


def unmap(fd):
    mappings.pop(fd).close()
