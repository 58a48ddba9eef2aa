"""Samba with deploy/smb.conf."""

import contextlib
import os
import sys
import time
from datetime import datetime

import pytest

from harness.basics import MIB, run, size, wait_for
from harness.calls import EXCLUSIVE, can_lock, lock, sync

from .smb import LOCK_NOT_GRANTED, PASSWORD, UNLOCK, USER, Samba, SmbError

pytestmark = pytest.mark.needs("smbd", "smbclient")


@pytest.fixture
def samba(sandbox):
    """It also admits `OpenFile`, which cannot encrypt."""
    return Samba(sandbox, "--option=server smb encrypt=desired").start_server()


def test_every_client_gets_encryption_or_is_refused(sandbox):
    Samba(sandbox).start_server()
    command = ["smbclient", "//127.0.0.1/share", f"-U{USER}%{PASSWORD}", "-c", "ls"]
    client = run(*command, "--debuglevel=5")
    assert "Decrypted SMB2 message" in client.stderr + client.stdout

    old = run(*command, "--max-protocol=SMB2_10", check=False)
    assert old.returncode == 1 and "NT_STATUS_ACCESS_DENIED" in old.stderr + old.stdout, old


def test_data_is_right_in_both_directions(samba):
    source = samba.work / "source"
    source.write_bytes(os.urandom(size(64, 3) * MIB + 1))
    samba.put("down", source.read_bytes())
    samba.client("get down copy; put source up")
    run("cmp", source, samba.work / "copy")
    run("cmp", source, samba.other / "up")


def test_changes_on_another_mount_show_at_once(samba):
    assert samba.listing() == {}
    path = samba.put("file", b"")
    file = samba.open("file")
    assert not file.has_oplock
    for data in (b"first", b"other", b"much longer", b"cut"):
        path.write_bytes(data)
        assert samba.listing() == {"file": len(data)}
        assert file.read() == data
        file.write(data.upper())
        assert path.read_bytes() == data.upper()

    samba.put("new", b"replaced").rename(path)
    assert samba.get("file") == b"replaced"


def test_locks_exclude_those_of_another_mount_also_after_a_takeover(samba):
    path = samba.put("file", b"data")
    file = samba.open("file")
    with open(path, "r+b") as local:
        lock(local.fileno(), "ofd", EXCLUSIVE, 0, 10)
        with pytest.raises(SmbError, match=LOCK_NOT_GRANTED):
            file.lock(9, 2)
        file.lock(10, 10)
    assert not can_lock(path, "fcntl", EXCLUSIVE, 19, 1)
    assert can_lock(path, "fcntl", EXCLUSIVE, 20, 1)

    file.write(b"unsynced")
    samba.take_over()
    assert file.read() == b"unsynced"
    assert not can_lock(path, "fcntl", EXCLUSIVE, 19, 1)
    file.lock(10, 10, UNLOCK)
    assert can_lock(path, "fcntl")


@pytest.mark.parametrize("event", ["restart_server", "mount_again"])
def test_a_restart_ends_connections_and_locks_but_keeps_data(samba, event):
    path = samba.put("file", b"")
    file = samba.open("file")
    file.lock(0, 10)
    file.write(b"unsynced")

    getattr(samba, event)()

    with pytest.raises(ConnectionError):
        file.read()
    wait_for("the lock is free", lambda: can_lock(path, "fcntl"))
    assert samba.get("file") == b"unsynced"


def test_a_lost_lock_stops_only_its_client_until_that_closes_the_file(samba):
    for name in ("lock", "guarded", "plain"):
        samba.put(name, b"old")
    held = samba.open("lock")
    held.lock(0, 10)
    guarded = held.open_beside("guarded")
    samba.take_lock_away("lock")

    with pytest.raises(SmbError):
        guarded.write(b"bad")
    samba.open("plain").write(b"new")
    assert [(samba.other / name).read_bytes() for name in ("guarded", "plain")] == [b"old", b"new"]

    with contextlib.suppress(SmbError):
        held.close()
    guarded.write(b"new")
    assert (samba.other / "guarded").read_bytes() == b"new"


def test_a_crash_of_the_mount_fails_only_the_client_that_lost_a_lock(samba):
    samba.put("locked", b"old")
    samba.put("plain", b"")
    locked = samba.open("locked")
    locked.lock(0, 10)
    plain = samba.open("plain")
    plain.write(b"synced")
    plain.flush()
    # Samba sets the file's times after its own fsync.
    sync(samba.share / "plain")

    samba.crash_mount()

    assert plain.read() == b"synced"
    plain.write(b"continued")
    assert (samba.other / "plain").read_bytes() == b"continued"
    with pytest.raises(SmbError):
        locked.write(b"unsafe")
    with contextlib.suppress(SmbError):
        locked.close()
    assert samba.get("locked") == b"old"


def test_nothing_is_shared_without_the_mount(samba):
    samba.put("file", b"data")
    file = samba.open("file")
    samba.unmount()
    with pytest.raises(SmbError):
        file.write(b"lost")
    assert "tree connect failed" in samba.client("mkdir lost", check=False)
    assert os.listdir(samba.point) == []

    samba.mount()
    assert samba.get("file") == b"data"


@pytest.mark.parametrize(("setting", "calls_per_file"), [("", 1), ("ea support = yes", 2)])
def test_only_the_first_listing_asks_the_master_about_each_file(samba, setting, calls_per_file):
    count = size(1000, 100)
    for number in range(count):
        samba.put(f"plain/{number}", b"")
    samba.client(f"lcd {samba.other}/plain; mkdir own; cd own; prompt; mput *")
    assert os.listxattr(samba.other / "own/0") == ["user.DOSATTRIB"]
    samba.config.write_text(f"{samba.config.read_text()}{setting}\n")
    samba.mount_again()

    def requests_for(folder):
        before = samba.master_requests()
        assert len(samba.listing(f"{folder}/*")) == count
        return samba.master_requests() - before

    overhead = count * 0.75
    assert requests_for("plain") < overhead
    assert count <= requests_for("own") < count * calls_per_file + overhead
    # On a busy machine the leases can end between two listings.
    assert any(requests_for("own") < overhead for _ in range(3))


def test_a_changed_xattr_shows_at_once(samba):
    there = samba.put("file", b"")
    here = samba.share / "file"

    def is_cached(expected):
        before = samba.master_requests()
        here.stat()
        assert {name: os.getxattr(here, name) for name in os.listxattr(here)} == expected
        if not expected:
            with pytest.raises(OSError, match="No data"):
                os.getxattr(here, "user.a")
        return samba.master_requests() == before

    def check(expected):
        """Even the first reading must be right. The next change then finds the cache filled."""
        wait_for("the xattrs are cached", lambda: is_cached(expected))

    for path in (here, there, here):
        for value in (b"one", b"two"):
            os.setxattr(path, "user.a", value)
            check({"user.a": value})
        os.removexattr(path, "user.a")
        check({})

    os.setxattr(there, "trusted.a", b"")
    here.stat()
    assert os.listxattr(here) == ["trusted.a"]
    as_user = f"import os; os.setuid(1000); print(os.listxattr('{here}'))"
    assert run(sys.executable, "-Sc", as_user).stdout == "[]\n"


def snapshot_times(samba, directory):
    """As Windows names them, by the snapshots' names."""
    rows = samba.cluster.json("snapshot", "ls", directory)
    return {row["name"]: f"{datetime.fromisoformat(row['created']):@GMT-%Y.%m.%d-%H.%M.%S}" for row in rows}


def take_snapshot(samba, directory, name):
    """Returns its time, once no later snapshot can have the same."""
    samba.cluster.dfs("snapshot", "create", directory, name)
    time.sleep(1.1)
    return snapshot_times(samba, directory)[name]


@pytest.mark.parametrize("directory", ["/", "/share", "/share/folder"])
def test_snapshots_are_previous_versions(samba, directory):
    path = "folder/deep/file"
    samba.put(path, b"by hand")
    removed = samba.put("folder/deep/removed", b"gone")
    assert samba.previous_versions(path) == []
    manual = take_snapshot(samba, directory, "before the audit")
    assert samba.previous_versions(path) == [manual]

    removed.unlink()
    samba.put(path, b"scheduled")
    samba.cluster.dfs("snapshot", "schedule", directory, "--daily", 2, "--weekly", 2)
    wait_for("the schedule runs", lambda: len(snapshot_times(samba, directory)) >= 3)
    samba.put(path, b"live")

    times = snapshot_times(samba, directory)
    versions = samba.previous_versions(path)
    assert versions == sorted(set(times.values()), reverse=True)
    assert samba.get(f"{versions[-2]}/{path}") == b"scheduled"
    assert samba.listing(f"{manual}/folder/deep/*") == {"file": 7, "removed": 4}
    assert samba.listing(f"{manual}/folder/*") == {}
    assert samba.get(f"{manual}/folder/deep/removed") == b"gone"
    assert "NT_STATUS_" in samba.client(f"put copy {manual}/{path}", check=False)
    assert samba.get(f"{manual}/{path}") == b"by hand"
    assert samba.get(path) == b"live"
    assert set(os.listdir(f"{samba.other.parent}{directory}/.snapshots")) == set(times)

    samba.cluster.dfs("snapshot", "rm", directory, "before the audit")
    assert manual not in samba.previous_versions(path)


def test_the_nearest_directory_with_snapshots_provides_the_versions(samba):
    samba.put("top", b"old")
    samba.put("folder/file", b"outer")
    outer = take_snapshot(samba, "/share", "outer")
    samba.put("folder/file", b"inner")
    inner = take_snapshot(samba, "/share/folder", "inner")

    assert samba.previous_versions("top") == [outer]
    assert samba.previous_versions("folder/file") == [inner]
    assert samba.listing(f"{outer}/*") == {"top": 3}
    assert samba.get(f"{outer}/folder/file") == b"outer"
