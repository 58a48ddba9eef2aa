"""A master's disk that fills up takes no file with it that was closed without an error."""

import contextlib
import errno
import itertools
import os

from harness.basics import MIB, run
from harness.loopback import Cluster


def fill(path, leaving):
    space = os.statvfs(path.parent)
    with path.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, space.f_bavail * space.f_frsize - leaving)


def test_every_file_that_closed_without_an_error_is_stored(sandbox):
    cluster = Cluster(sandbox, chunkds=1)
    disk = cluster.data("master-1")
    disk.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=256m,mode=700", "dfs-test", disk)
    top = cluster.up().mount()
    names = map(str, itertools.count())
    closed = []

    def save():
        """Returns whether the mount has acknowledged anything ahead of the master."""
        before = cluster.metric("mount", "dfs_mount_async_operations_total")
        for name in itertools.islice(names, 20):
            (top / name).write_text(name)
            closed.append(name)
        return cluster.metric("mount", "dfs_mount_async_operations_total") > before

    cluster.wait_for("the mount works ahead", save)
    fill(disk / "most", leaving=32 * MIB)
    cluster.wait_for("the mount waits for the master", lambda: not save())

    fill(disk / "rest", leaving=MIB)
    with contextlib.suppress(OSError):
        save()
    assert cluster.wait_for("a refusal", lambda: refusal(top / "refused")) == errno.ENOSPC

    for name in ("most", "rest"):
        (disk / name).unlink()
    cluster.wait_for("there is room", lambda: not refusal(top / "accepted"))
    other = cluster.mount("other")
    assert [(other / name).read_text() for name in closed] == closed


def refusal(path):
    try:
        path.write_text("data")
    except OSError as error:
        return error.errno
    return None
