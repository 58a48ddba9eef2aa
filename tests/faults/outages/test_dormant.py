"""A silent client keeps what no other client needs, until it is evicted or `dormant_s` has passed."""

import os
import time

import pytest

from harness.basics import wait_for
from harness.calls import EXCLUSIVE, LOCK_KINDS, SHARED, UNLOCK, can_lock, create, lock, read_file
from harness.faults import cut, dormant

DATA = bytes(range(256)) * 1024
ELECTIONS = pytest.mark.parametrize("election", [None, "before", "after"])


def take_locks(holder, other, kind):
    """Returns the descriptor of each locked file by its name."""
    uses = ["delegated", "known", "shared"] + ([] if kind == "flock" else ["range", "delegated-range"])
    held = {}
    for use in uses:
        name = f"{kind}-{use}"
        fd = holder(create, name, b"before")
        # The first request fetches the delegation, so the leader does not see the one that counts.
        holder(lock, fd, kind)
        holder(lock, fd, kind, UNLOCK)
        holder(lock, fd, kind, SHARED if use == "shared" else EXCLUSIVE, 0, 100)
        if "delegated" not in use:
            assert not other(can_lock, name, kind)
        held[name] = fd
    return held


@ELECTIONS
def test_uncontested_locks_survive(cluster, election):
    cluster.start(masters=3 if election else 1)
    mount = cluster.mount()
    holder = mount.actor()
    other = cluster.mount().actor()
    held = {kind: take_locks(holder, other, kind) for kind in LOCK_KINDS}

    with dormant(mount, election):
        for kind in LOCK_KINDS:
            assert other(read_file, f"{kind}-known") == b"before"
            assert other(can_lock, f"{kind}-shared", kind, SHARED)
        for kind in ("fcntl", "ofd"):
            assert other(can_lock, f"{kind}-range", kind, EXCLUSIVE, 100, 100)
            assert other(can_lock, f"{kind}-delegated-range", kind, EXCLUSIVE, 100, 100)

    for kind in LOCK_KINDS:
        for name, fd in held[kind].items():
            assert not other(can_lock, name, kind), f"{name} has two holders"
            assert holder.error_of(os.write, fd, b" after") is None, name
            holder(os.fsync, fd)
            assert other(read_file, name) == b"before after"

            holder(lock, fd, kind, UNLOCK)
            assert other(can_lock, name, kind), f"{name} stays locked"


@ELECTIONS
def test_unnamed_files_survive(cluster, election):
    # The trash would keep the files whether or not they are open.
    cluster.start(masters=3 if election else 1, trash_s=0)
    mount = cluster.mount()
    holder = mount.actor()
    other = cluster.mount().actor()

    files = {name: holder(create, name, DATA) for name in ("unlinked", "removed", "replaced")}
    files["tmpfile"] = holder(create, ".", DATA, os.O_TMPFILE)
    holder(os.unlink, "unlinked")
    other(os.close, other(create, "cached", DATA))
    # The second open is served from the cache, so the leader does not know of it.
    assert holder(read_file, "cached") == DATA
    time.sleep(2)
    cached = holder(os.open, "cached", os.O_RDONLY)

    with dormant(mount, election):
        other(os.unlink, "cached")
        other(os.unlink, "removed")
        other(os.close, other(create, "new"))
        other(os.rename, "new", "replaced")
        # Time for the leader to delete orphans.
        time.sleep(10)

    assert holder(os.pread, cached, len(DATA), 0) == DATA
    holder(os.close, cached)
    for name, fd in files.items():
        assert holder.error_of(os.write, fd, b"more") is None, name
        holder(os.fsync, fd)
        assert holder(os.pread, fd, 2 * len(DATA), 0) == DATA + b"more", name
        assert holder(os.fstat, fd).st_nlink == 0, name
        holder(os.close, fd)
    wait_for("the closed files are deleted", lambda: cluster.status()["orphans"] == 0, interval=2)


@pytest.mark.parametrize("end", ["evict", "dormant_s"])
def test_the_end_of_a_dormant_session_releases_everything(cluster, end):
    cluster.start(**({"dormant_s": 40} if end == "dormant_s" else {}))
    mount = cluster.mount()
    holder = mount.actor()
    other = cluster.mount().actor()
    locked = holder(create, "locked", b"before")
    holder(lock, locked, "flock")
    unnamed = holder(create, ".", DATA, os.O_TMPFILE)
    [session] = mount.sessions()

    with cut(mount):
        mount.wait_expired()
        time.sleep(5)
        assert mount.sessions(dormant=True) == [session]
        assert "dormant" in cluster.dfs("status", "--clients").stdout
        assert cluster.status()["orphans"] == 1

        if end == "evict":
            cluster.dfs("client", "evict", str(session))
            assert not mount.sessions(dormant=True)
        wait_for("the session has ended", lambda: not mount.sessions(dormant=True), interval=2)
        wait_for("its unnamed file is deleted", lambda: cluster.status()["orphans"] == 0, interval=2)
        assert other(can_lock, "locked", "flock")
    mount.wait_reconnected()

    assert holder.error_of(os.write, locked, b"late") == "EIO"
    assert holder.error_of(os.pread, unnamed, 1, 0) in ("EIO", "ESTALE")
    assert holder.error_of(os.fsync, unnamed) in ("EIO", "ESTALE")
    assert other(can_lock, "locked", "flock")
    assert other(read_file, "locked") == b"before"
