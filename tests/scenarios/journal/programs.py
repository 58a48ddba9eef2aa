"""What the tests' programs do on a mount. An `Actor` runs these functions."""

import os
import signal
from pathlib import Path

from harness.calls import read_file, write_file, write_synced

SECRET = b"a line that no disk may show\n"
SECOND = 1_000_000_000


def act_as(user):
    """The real id stays root's, which may stop the servers."""
    os.setgroups([])
    os.setegid(user)
    os.seteuid(user)


def append(path, data):
    with open(path, "ab") as file:
        file.write(data)


def prepare(top):
    top.mkdir()
    for name in ("overwritten", "log", "replaced", "removed"):
        write_synced(top / name, b"old\n")


def copy_files(top, stop):
    """As `cp -p`, tar and git do, and a shell script."""
    logs = [os.open(top / "log", os.O_WRONLY | os.O_APPEND) for _ in range(2)]
    stop()

    write_file(top / "overwritten", b"new\n")
    (top / "dir").mkdir()
    for name in ("a", "b"):
        fd = os.open(top / "dir" / name, os.O_WRONLY | os.O_CREAT, 0o600)
        os.write(fd, SECRET)
        os.utime(fd, ns=(SECOND, 2 * SECOND))
        os.fchmod(fd, 0o640)
        os.close(fd)
    os.chmod(top / "dir/b", 0o604)

    for fd, line in zip(logs, (b"one\n", b"two\n"), strict=True):
        os.write(fd, line)
        os.close(fd)

    fd = os.open(top / "draft", os.O_WRONLY | os.O_CREAT, 0o444)
    os.write(fd, b"final\n")
    os.close(fd)
    os.rename(top / "draft", top / "replaced")
    os.symlink("dir/a", top / "link")
    os.unlink(top / "removed")


def create_file(top, stop):
    stop()
    write_file(top / "new", SECRET)


def copy_with_xattr(top, stop):
    """As `mv` does from another file system: the xattr comes between the data and the times."""
    stop()
    fd = os.open(top / "moved", os.O_WRONLY | os.O_CREAT, 0o600)
    os.write(fd, SECRET)
    os.setxattr(fd, "user.origin", b"elsewhere")
    os.utime(fd, ns=(SECOND, 2 * SECOND))
    os.close(fd)


def after_stopping(pid, work, top):
    """A mount returns early only if the servers have just answered, so the stop follows an answer at once."""
    prepare(top)
    for _ in range(3):
        write_file(top / "warm", b"x")
        os.chmod(top / "warm", 0o644)
        write_synced(top / "warm", b"x")
    os.unlink(top / "warm")
    work(top, lambda: os.kill(pid, signal.SIGSTOP))


def contents(top):
    """The files below a directory with their contents, and the symlinks with their targets."""
    paths = [path for path in Path(top).rglob("*") if not path.is_dir()]
    return {str(path.relative_to(top)): os.readlink(path) if path.is_symlink() else read_file(path) for path in paths}
