"""Linux AIO, for an actor. The process has one queue."""

import ctypes
import functools
import mmap
import os
import platform
import struct
import threading
import time

from harness.libc import call_libc

PAGE = 4096
SETUP, GET_EVENTS, SUBMIT = {"x86_64": (206, 208, 209), "aarch64": (0, 4, 2)}[platform.machine()]
READ, WRITE = 0, 1
# The operation and the buffer of each call that has not been reaped.
submitted = []


def syscall(*arguments):
    return call_libc("syscall", *(ctypes.c_long(one) if isinstance(one, int) else one for one in arguments))


@functools.cache
def context():
    handle = ctypes.c_long()
    syscall(SETUP, 512, ctypes.byref(handle))
    return handle


def submit(operation, fd, data, offset, flags=0):
    buffer = mmap.mmap(-1, len(data))
    buffer.write(data)
    address = ctypes.addressof(ctypes.c_char.from_buffer(buffer))
    iocb = struct.pack("QIIHhIQQq16x", len(submitted), 0, flags, operation, 0, fd, address, len(data), offset)
    submitted.append((operation, buffer))
    syscall(SUBMIT, context(), 1, ctypes.byref(ctypes.c_char_p(iocb)))


def read(fd, offsets):
    for offset in offsets:
        submit(READ, fd, bytes(PAGE), offset)


def write(fd, data, offset, flags=0):
    submit(WRITE, fd, data, offset, flags)


def reap():
    """The results in the order of submission: the data of a read, a length, or a negative errno."""
    events = ctypes.create_string_buffer(32 * len(submitted))
    assert syscall(GET_EVENTS, context(), len(submitted), len(submitted), events, 0) == len(submitted)

    results = []
    for index, _, result, _ in sorted(struct.iter_unpack("QQqq", events)):
        operation, buffer = submitted[index]
        results.append(buffer[:result] if operation == READ and result >= 0 else result)
    submitted.clear()
    return results


def read_in_thread(fd, offsets):
    """The thread lives on, but is not the last one of its process to end."""
    has_submitted = threading.Event()

    def work():
        read(fd, offsets)
        has_submitted.set()
        time.sleep(600)

    threading.Thread(target=work, daemon=True).start()
    has_submitted.wait()


def repeat_until(fd, stop, reads=64, writes=0):
    while not os.path.exists(stop):
        read(fd, [0] * reads)
        for _ in range(writes):
            write(fd, bytes(PAGE), 0)
        reap()


def follow(path, length):
    """Reads a growing file's last byte and the last byte of each MiB. Returns those that were zero."""
    fd = os.open(path, os.O_RDONLY)
    zeroes = []
    seen = 0
    while seen < length:
        size = os.fstat(fd).st_size
        zeroes += [at for at in range(size - 1, seen, -(1 << 20)) if os.pread(fd, 1, at) == b"\0"]
        seen = size
    os.close(fd)
    return zeroes
