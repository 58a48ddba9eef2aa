"""Once a lock has gone to another client, its former holder cannot use the file until it closes it."""

import os
import subprocess
import time

import pytest

from harness import calls
from harness.basics import wait_for
from harness.calls import LOCK_KINDS, SHARED, UNLOCK, can_lock, create, lock, read_file
from harness.faults import cut, replace_leader

OLD = b"o" * 16384
NEW = b"new" + OLD[3:]
# The session's 22 s, and some for a busy machine.
HANDOVER_SECONDS = 30


def assert_fenced(holder, fd, kind, name):
    # All of these are outside the range that was locked.
    errors = {
        "read": holder.error_of(os.pread, fd, 10, 12288),
        "write": holder.error_of(os.pwrite, fd, b"late", 8192),
        "ftruncate": holder.error_of(os.ftruncate, fd, 8192),
        "fallocate": holder.error_of(os.posix_fallocate, fd, 8192, 65536),
        "fsync": holder.error_of(os.fsync, fd),
        "fdatasync": holder.error_of(os.fdatasync, fd),
        "msync": holder.error_of(calls.msync, fd),
        "lock": holder.error_of(lock, fd, kind, SHARED, 8192, 1),
    }
    assert errors == dict.fromkeys(errors, "EIO"), name


@pytest.mark.parametrize(("kind", "election"), [*((kind, False) for kind in LOCK_KINDS), ("fcntl", True)])
def test_a_lost_lock_is_fenced(cluster, kind, election):
    cluster.start(masters=3 if election else 1)
    mount = cluster.mount()
    holder = mount.actor()
    neighbour = mount.actor()
    other = cluster.mount().actor()

    # Only one file changes meanwhile: the loss of the lock alone must fence the others.
    expected = {"dir/clean": OLD, "dir/buffered": OLD, "dir/mapped": OLD, "dir/changed": NEW}
    holder(os.mkdir, "dir")
    kept = holder(create, "dir/kept")
    holder(lock, kept, kind)
    files = {name: holder(create, name, OLD) for name in expected}
    for fd in files.values():
        holder(lock, fd, kind, calls.EXCLUSIVE, 0, 8192)
        assert holder(calls.map_shared, fd) == OLD

    with cut(mount):
        began = time.monotonic()
        holder(os.pwrite, files["dir/buffered"], b"stale", 4096)
        holder(os.pwrite, files["dir/changed"], b"stale", 4096)
        holder(calls.write_mapped, files["dir/mapped"], b"stale")

        wait_for("the lock is free", lambda: other(can_lock, "dir/clean", kind))
        assert time.monotonic() - began < HANDOVER_SECONDS
        assert all(other(can_lock, name, kind) for name in files)
        other(os.close, other(create, "dir/changed", b"new"))
        if election:
            replace_leader(cluster)
    mount.wait_reconnected()

    for name, fd in files.items():
        assert_fenced(holder, fd, kind, name)
        # This fills the page cache again.
        assert neighbour(read_file, name) == expected[name], name
        assert_fenced(holder, fd, kind, f"{name}, after another process has read it")

        holder(lock, fd, kind, UNLOCK)
        assert_fenced(holder, fd, kind, f"{name}, after the unlock")
        wait_for(f"the log names {name}", lambda name=name: name in mount.log.read_text(), seconds=20)

    for name, fd in files.items():
        holder(calls.unmap, fd)
        assert holder.error_of(os.close, fd) in (None, "EIO")
        reopened = holder(os.open, name, os.O_RDWR)
        holder(lock, reopened, kind)
        assert holder(os.read, reopened, 65536) == expected[name], name
        holder(os.write, reopened, b"again")
        holder(os.fsync, reopened)
        assert other(read_file, name) == expected[name] + b"again", name

    holder(os.write, kept, b"still locked")
    holder(os.fsync, kept)
    assert not other(can_lock, "dir/kept", kind)


SCRIPT = """
exec 9<counter; flock 9; echo locked; read -r
echo stale >counter || echo refused
for _ in 1 2; do echo stale >>counter || echo refused; done
truncate -s 0 counter || echo refused
sync counter || echo refused
echo stale >new; mv new counter || echo refused
mv counter old || echo refused
rm counter || echo refused
exec 9<&-; flock counter sh -c 'echo again >>counter'
"""


def test_a_script_and_its_commands_cannot_change_the_file_by_name(cluster):
    cluster.start(masters=1)
    mount = cluster.mount()
    other = cluster.mount().actor()
    other(calls.write_file, "counter", b"kept\n")

    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(["timeout", "-s", "KILL", "180", "bash", "-c", SCRIPT], cwd=mount.path, **pipes) as script:
        assert script.stdout.readline() == "locked\n"
        with cut(mount):
            wait_for("the lock is free", lambda: other(can_lock, "counter", "flock"))
        mount.wait_reconnected()
        for bystander in (["sync"], ["flock", "counter", "sync"]):
            subprocess.run([*bystander, "counter"], cwd=mount.path, check=True, timeout=60)
        assert script.communicate("\n")[0].split() == ["refused"] * 8

    assert other(read_file, "counter") == b"kept\nagain\n"


@pytest.mark.parametrize("renames", ["during_cut", "after_cut"])
def test_a_former_holder_cannot_replace_the_next_holders_version(cluster, renames):
    cluster.start()
    mount = cluster.mount()
    holder = mount.actor()
    other = cluster.mount().actor()
    fd = holder(create, "state", b"old")
    holder(lock, fd, "fcntl")
    holder(os.close, holder(create, "ours", b"stale"))
    # Another client has seen the new version, so its rename waits for the masters.
    assert other(read_file, "ours") == b"stale"
    for name in ("ours", "state"):
        holder(os.stat, name)

    with cut(mount):
        if renames == "during_cut":
            holder.begin(os.rename, "ours", "state")
        wait_for("the lock is free", lambda: other(can_lock, "state", "fcntl"))
        other(calls.write_file, "theirs", b"kept")
        other(os.rename, "theirs", "state")
    mount.wait_reconnected()
    if renames == "after_cut":
        holder.begin(os.rename, "ours", "state")

    with pytest.raises(OSError, match="Input/output error"):
        holder.result()
    assert other(read_file, "state") == b"kept"
    holder(os.close, fd)
    holder(os.rename, "ours", "state")
