"""What the actors of test_guarded_files.py do to use a name as a lock."""

import ctypes
import os
import subprocess
import time
from signal import SIGSTOP

AT_FDCWD = -100
RENAME_NOREPLACE = 1
KINDS = ["O_EXCL", "mkdir", "mkdir(1)", "link", "symlink", "RENAME_NOREPLACE"]


def take(kind, directory):
    lock = f"{directory}/lock"
    draft = f"{directory}/draft-{time.monotonic_ns()}"
    if kind in ("link", "RENAME_NOREPLACE"):
        os.close(os.open(draft, os.O_WRONLY | os.O_CREAT))

    if kind == "O_EXCL":
        os.close(os.open(lock, os.O_WRONLY | os.O_CREAT | os.O_EXCL))
    elif kind == "mkdir":
        os.mkdir(lock)
    elif kind == "mkdir(1)":
        subprocess.run(["mkdir", lock], check=True)
    elif kind == "link":
        os.link(draft, lock)
    elif kind == "symlink":
        os.symlink("holder", lock)
    else:
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.renameat2(AT_FDCWD, draft.encode(), AT_FDCWD, lock.encode(), RENAME_NOREPLACE):
            raise OSError(ctypes.get_errno(), "renameat2")


def release(kind, directory):
    remove = os.rmdir if kind.startswith("mkdir") else os.unlink
    remove(f"{directory}/lock")


def take_at(signal, kind, directory):
    """Keeps the mount talking to the leader until the file `signal` exists, so that the call returns early."""
    while not os.path.exists(signal):
        os.utime(f"{directory}/busy")
        time.sleep(0.01)
    take(kind, directory)


def take_behind_data(kind, directory, fd, daemons):
    """The rename waits for the file's data, and the lock's name behind it.

    Both return early only within 0.2 s of a commit. A firewall rule can take longer, so this stops the daemons.
    """
    os.pwrite(fd, os.pread(fd, 1, 0), 0)
    os.fsync(fd)
    for pid in daemons:
        os.kill(pid, SIGSTOP)

    draft = os.open(f"{directory}/draft", os.O_WRONLY | os.O_CREAT)
    os.write(draft, b"earlier")
    os.rename(f"{directory}/draft", f"{directory}/published")
    take(kind, directory)
