"""Locks between a mount of release 9fe006f and a current one: mixed_locks.py OLD_MOUNT NEW_MOUNT."""

import fcntl
import struct
import sys

KINDS = {
    "flock": fcntl.flock,
    "fcntl to the end": fcntl.lockf,
    "fcntl of ten bytes": lambda file, how: fcntl.lockf(file, how, 10, 5),
}
WHOLE_FILE = struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0)


def is_granted(lock, file):
    try:
        lock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


with open(f"{sys.argv[1]}/locks", "w") as old, open(f"{sys.argv[2]}/locks", "w") as new:
    for holder, other in ((old, new), (new, old)):
        for name, lock in KINDS.items():
            assert is_granted(lock, holder), name
            assert not is_granted(lock, other), name
            # The kernel fails this with EIO if the reported range begins beyond the largest offset.
            (found,) = struct.unpack_from("h", fcntl.fcntl(other, fcntl.F_GETLK, WHOLE_FILE))
            assert found == fcntl.F_WRLCK, name
            lock(holder, fcntl.LOCK_UN)
