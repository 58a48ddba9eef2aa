"""NFS-Ganesha with deploy/ganesha.conf."""

import os

import pytest

from harness.basics import MIB, run, size
from harness.calls import EXCLUSIVE, can_lock, lock

from . import nfs
from .nfs import Ganesha, Handle, OpenFile, status_of, url

pytestmark = pytest.mark.needs("ganesha.nfsd", "nfs-cp")
WRITE_BYTES = 500_000


@pytest.fixture
def ganesha(sandbox):
    return Ganesha(sandbox).start_server()


def listing():
    rows = map(str.split, run("nfs-ls", url()).stdout.splitlines())
    return {row[-1]: int(row[-2]) for row in rows}


def test_data_is_right_in_both_directions(ganesha):
    source = ganesha.work / "source"
    data = os.urandom(size(64, 3) * MIB + 1)
    source.write_bytes(data)
    ganesha.put("down", data)
    run("nfs-cp", url("down"), ganesha.work / "copy")
    run("cmp", source, ganesha.work / "copy")

    # libnfs 4.0 cannot send large writes in version 4, so it only creates the file.
    run("nfs-cp", ganesha.put("small", b"x"), url("up"))
    file = OpenFile("up")
    for offset in range(0, len(data), WRITE_BYTES):
        file.write(data[offset : offset + WRITE_BYTES], offset)
    run("cmp", source, ganesha.other / "up")
    assert (ganesha.other / "up").stat().st_uid == nfs.USER


def test_changes_on_another_mount_show_at_once(ganesha):
    assert listing() == {}
    assert status_of(Handle, "file") == nfs.NOENT
    path = ganesha.put("file", b"")
    file = OpenFile("file")
    for data in (b"first", b"other", b"much longer", b"cut"):
        path.write_bytes(data)
        assert listing() == {"file": len(data)}
        assert file.read() == data
        file.write(data.upper())
        assert path.read_bytes() == data.upper()

    ganesha.put("new", b"replaced").rename(path)
    assert Handle("file").read() == b"replaced"
    path.chmod(0o660)
    assert status_of(Handle("file").read) == nfs.ACCESS
    os.chown(path, 0, nfs.GROUP)
    OpenFile("file").write(b"by group")
    path.unlink()
    assert status_of(Handle, "file") == nfs.NOENT


@pytest.mark.parametrize("event", ["restart_server", "mount_again", "take_over", "crash_mount"])
def test_handles_survive(ganesha, event):
    ganesha.put("a/b/file", b"")
    removed = ganesha.put("removed", b"")
    top, directory, file, gone = map(Handle, ["", "a/b", "a/b/file", "removed"])
    identity = file.identity()
    removed.unlink()
    (ganesha.other / "a").rename(ganesha.other / "moved")
    assert file.write(b"before") == nfs.FILE_SYNC

    getattr(ganesha, event)()

    assert file.read() == b"before"
    assert file.identity() == identity
    assert Handle("file", directory).select == file.select
    assert Handle("moved/b", top).select == directory.select
    assert status_of(gone.read) == nfs.STALE
    file.write(b"afterwards")
    assert (ganesha.other / "moved/b/file").read_bytes() == b"afterwards"


def test_locks_exclude_those_of_another_mount_also_after_a_takeover(ganesha):
    path = ganesha.put("file", bytes(100))
    file = OpenFile("file")
    with open(path, "r+b") as local:
        lock(local.fileno(), "ofd", EXCLUSIVE, 0, 10)
        assert status_of(file.lock, 9, 2) == nfs.DENIED
        held = file.lock(10, 10)
    assert not can_lock(path, "fcntl", EXCLUSIVE, 19, 1)
    assert can_lock(path, "fcntl", EXCLUSIVE, 20, 1)

    ganesha.take_over()
    assert not can_lock(path, "fcntl", EXCLUSIVE, 19, 1)
    file.unlock(held, 10, 10)
    assert can_lock(path, "fcntl")


def test_a_crash_of_the_mount_fails_a_locked_file_until_it_is_opened_again(ganesha):
    ganesha.put("file", b"")
    file = OpenFile("file")
    held = file.lock(0, 10)
    file.write(b"locked")

    ganesha.crash_mount()

    assert status_of(file.write, b"unsafe") == nfs.IO
    file.unlock(held, 0, 10)
    status_of(file.close)
    again = OpenFile("file")
    assert again.read() == b"locked"
    again.write(b"opened")


@pytest.mark.parametrize("cause", ["outage", "crash"])
def test_one_clients_lost_lock_stops_no_other_client(ganesha, cause):
    for name in ("locked", "written", "removed"):
        ganesha.put(name, b"")
    locked = OpenFile("locked")
    locked.lock(0, 10)

    if cause == "outage":
        ganesha.take_lock_away("locked")
    else:
        ganesha.crash_mount()

    assert status_of(locked.write, b"unsafe") == nfs.IO
    OpenFile("written").write(b"fine")
    Handle("").remove("removed")
    assert {path.name: path.read_bytes() for path in ganesha.other.iterdir()} == {"locked": b"", "written": b"fine"}


def test_nothing_is_exported_without_the_mount(ganesha):
    ganesha.put("file", b"")
    top = Handle("")
    ganesha.unmount()
    assert status_of(Handle, "file", top) not in (0, nfs.NOENT)

    ganesha.restart_server()
    assert status_of(Handle, "") == nfs.NOENT
    assert os.listdir(ganesha.point) == []
