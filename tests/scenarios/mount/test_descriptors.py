"""Random calls, one at a time, on descriptors that two mounts keep open, checked against a model.

No path walk or `fstat` comes between the calls unless it is drawn, because either refreshes the kernel's size.
"""

import ctypes
import fcntl
import os
import random
from contextlib import ExitStack

import pytest

from harness.basics import size
from harness.libc import call_libc
from harness.loopback import Cluster

LENGTHS = [1, 100, 4096, 5000, 20000]
KEEP_SIZE = 1
PUNCH_HOLE = 2
ZERO_RANGE = 16
# The flags at the open, and those that fcntl adds.
KINDS = {
    "plain": (0, 0),
    "direct": (os.O_DIRECT, 0),
    "append": (os.O_APPEND, 0),
    "late append": (0, os.O_APPEND),
}


@pytest.fixture(scope="module")
def mounts(module_sandbox):
    cluster = Cluster(module_sandbox, chunkds=1, settings={"replicas": 1}).up()
    return [cluster.mount("first"), cluster.mount("second")]


class Model:
    """Each call takes a descriptor, an offset and a length."""

    def __init__(self, rng):
        self.rng = rng
        self.data = bytearray()

    def put(self, offset, data):
        self.data = self.data.ljust(offset, b"\0")
        self.data[offset : offset + len(data)] = data

    def write(self, fd, offset, length):
        data = self.rng.randbytes(length)
        appends = fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_APPEND
        assert os.pwrite(fd, data, offset) == length
        self.put(len(self.data) if appends else offset, data)

    def truncate(self, fd, offset, _length):
        os.ftruncate(fd, offset)
        self.data = self.data[:offset].ljust(offset, b"\0")

    def allocate(self, fd, offset, length):
        fallocate(fd, 0, offset, length)
        self.put(offset + length, b"")

    def zero(self, fd, offset, length):
        fallocate(fd, ZERO_RANGE, offset, length)
        self.put(offset, bytes(length))

    def punch(self, fd, offset, length):
        fallocate(fd, PUNCH_HOLE | KEEP_SIZE, offset, length)
        hole = slice(offset, offset + length)
        self.data[hole] = bytes(len(self.data[hole]))

    def read(self, fd, offset, length):
        found = os.pread(fd, length, offset)
        expected = self.data[offset : offset + length]
        assert (len(found), found == expected) == (len(expected), True)

    def read_all(self, fd, _offset, length):
        self.read(fd, 0, len(self.data) + length)

    def seek_end(self, fd, _offset, _length):
        assert os.lseek(fd, 0, os.SEEK_END) == len(self.data)

    def stat(self, fd, _offset, _length):
        assert os.fstat(fd).st_size == len(self.data)


CALLS = ["write"] * 6 + ["read", "read_all", "truncate"] * 2 + ["allocate", "zero", "punch", "seek_end", "stat"]


def fallocate(fd, mode, offset, length):
    call_libc("fallocate", fd, mode, ctypes.c_long(offset), ctypes.c_long(length))


def open_as(stack, path, kind):
    at_open, added = KINDS[kind]
    fd = os.open(path, os.O_RDWR | os.O_CREAT | at_open)
    stack.callback(os.close, fd)
    fcntl.fcntl(fd, fcntl.F_SETFL, at_open | added)
    return fd


@pytest.mark.parametrize("seed", range(size(5, 1)))
@pytest.mark.parametrize("kinds", [*KINDS, "plain+append+late append", "+".join(KINDS)])
def test_each_call_sees_all_earlier_ones(mounts, kinds, seed):
    rng = random.Random(seed)
    model = Model(rng)
    with ExitStack() as stack:
        fds = {
            f"{mount.name} {kind}": open_as(stack, mount / f"{kinds}.{seed}", kind)
            for mount in mounts
            for kind in kinds.split("+")
        }

        history = []
        for _ in range(size(1000, 400)):
            where = rng.choice(list(fds))
            call = rng.choice(CALLS)
            offset = rng.randrange(len(model.data) + 5000)
            offset -= offset % rng.choice([1, 4096])
            length = rng.choice(LENGTHS)

            history.append(f"size {len(model.data)}: {where}: {call} {offset} {length}")
            try:
                getattr(model, call)(fds[where], offset, length)
            except (AssertionError, OSError) as error:
                error.add_note("\n".join(history[-8:]))
                raise
