"""A lost lock stops its holders from changing the files that it guards, and stops nobody else."""

import contextlib
import os
import subprocess
import time
from signal import SIGCONT

import pytest

from harness import calls
from harness.basics import wait_for
from harness.calls import LOCK_KINDS, UNLOCK, can_lock, create, lock, read_file, write_file, write_synced
from harness.faults import cut

from . import name_locks

OLD = b"o" * 8192
# How often a test tries to make its calls in the 0.2 s after a cut in which they return early.
ATTEMPTS = 10


def assert_stopped(holder, directory, fd):
    data = f"{directory}/data"
    errors = {
        "write": holder.error_of(os.pwrite, fd, b"late", 0),
        "ftruncate": holder.error_of(os.ftruncate, fd, 0),
        "fallocate": holder.error_of(os.posix_fallocate, fd, 0, 65536),
        "overwrite": holder.error_of(write_file, data, b"late"),
        "create": holder.error_of(write_file, f"{directory}/new", b"late"),
        "mkdir": holder.error_of(os.mkdir, f"{directory}/new"),
        "link": holder.error_of(os.link, data, f"{directory}/new"),
        "rename": holder.error_of(os.rename, data, f"{directory}/new"),
        "chmod": holder.error_of(os.chmod, data, 0o600),
        "setxattr": holder.error_of(os.setxattr, data, "user.late", b""),
        "unlink": holder.error_of(os.unlink, data),
    }
    assert errors == dict.fromkeys(errors, "EIO"), directory


def holder_of(mount, directory, kind):
    """An actor that has locked `lock`, with that descriptor and one of `data`."""
    holder = mount.actor()
    holder(os.mkdir, directory)
    data = holder(create, f"{directory}/data", OLD)
    held = holder(create, f"{directory}/lock")
    holder(lock, held, kind)
    return holder, held, data


@pytest.mark.parametrize("took_over", [False, True])
def test_a_lock_file_guards_other_files(cluster, took_over):
    cluster.start()
    mount = cluster.mount()
    other = cluster.mount().actor()
    holders = {kind: holder_of(mount, kind, kind) for kind in LOCK_KINDS}
    bystander = mount.actor()
    log = bystander(create, "flock/log")
    if took_over:
        mount.take_over()

    # After these, a write needs no request.
    for actor, fd in [(bystander, log), *((holder, data) for holder, _, data in holders.values())]:
        actor(os.pwrite, fd, b"o", 0)
        actor(os.fsync, fd)

    with cut(mount):
        # Nobody else writes this range, so only the lost lock keeps it out of the file.
        for holder, _, data in holders.values():
            holder(os.pwrite, data, b"stale", 4096)
        bystander(os.pwrite, log, b"buffered", 0)
        for kind, (holder, _, _) in holders.items():
            holder.begin(write_synced, f"{kind}/blocked", b"stale")
        for kind in LOCK_KINDS:
            wait_for("the lock is free", lambda kind=kind: other(can_lock, f"{kind}/lock", kind))
    mount.wait_reconnected()

    for kind, (holder, _, data) in holders.items():
        with pytest.raises(OSError, match="Input/output error"):
            holder.result()
        assert_stopped(holder, kind, data)
        assert holder.error_of(os.fsync, data) == "EIO"
        assert holder(read_file, f"{kind}/data") == OLD
        bystander(write_synced, f"{kind}/unrelated", b"fine")
        assert other(read_file, f"{kind}/data") == OLD
        assert not other(os.path.exists, f"{kind}/blocked") or other(read_file, f"{kind}/blocked") == b""
    bystander(os.fsync, log)
    assert other(read_file, "flock/log") == b"buffered"

    for kind, (holder, held, _) in holders.items():
        if kind == "fcntl":
            holder(lock, held, kind, UNLOCK)
        else:
            holder.error_of(os.close, held)
        holder(write_synced, f"{kind}/data", b"again")
        assert other(read_file, f"{kind}/data") == b"again"


def test_a_lock_file_guards_a_mapped_file(cluster):
    cluster.start()
    mount = cluster.mount()
    other = cluster.mount().actor()
    holder, _, data = holder_of(mount, "dir", "flock")
    holder(calls.map_shared, data)

    with cut(mount):
        holder(calls.write_mapped, data, b"stale")
        wait_for("the lock is free", lambda: other(can_lock, "dir/lock", "flock"))
    mount.wait_reconnected()

    holder(calls.write_mapped, data, b"later")
    assert holder.error_of(calls.msync, data) == "EIO"
    assert other(read_file, "dir/data") == OLD


# All of it runs in one process group, but for timeout(1) and setsid(1). SIGNALS is outside the mount.
SCRIPT = """
guarded() {
    touch "$SIGNALS/$1"
    until [ -e "$SIGNALS/${2:-go}" ]; do sleep 0.2; done
    echo stale >"$1.data" || echo stale | tee "$1.new" || rm "$1.data" || echo "$1 is stopped" >&3
}
export -f guarded
exec 3>&1 >/dev/null

flock command bash -c 'guarded command' &
flock --close closed bash -c 'guarded closed' &
flock timeout timeout 170 bash -c 'guarded timeout' &
(flock 9; guarded subshell) 9>subshell &
(flock 9; setsid --fork bash -c 'guarded daemon') 9>daemon
(flock 9; setsid --fork bash -c 'guarded waiting cut') 9>waiting

read -r
echo fine >by-the-script && cp by-the-script by-a-command && echo "the script goes on" >&3
touch "$SIGNALS/go"
wait
flock command sh -c 'echo again >command.data' && echo "the next holder goes on" >&3
"""


def test_only_the_commands_under_a_lock_are_stopped(cluster):
    cluster.start()
    mount = cluster.mount()
    other = cluster.mount().actor()
    names = ["command", "closed", "timeout", "subshell", "daemon", "waiting"]
    for name in names:
        other(write_file, f"{name}.data", b"kept\n")

    signals = cluster.work / "signals"
    signals.mkdir()
    for signal in ("cut", "go"):
        cluster.cleanup.callback((signals / signal).touch)
    command = ["timeout", "-s", "KILL", "180", "env", f"SIGNALS={signals}", "bash", "-c", SCRIPT]
    with subprocess.Popen(command, cwd=mount.path, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as script:
        wait_for("all have their locks", lambda: len(os.listdir(signals)) == len(names))
        with cut(mount):
            # This one's call waits while the lock is lost.
            time.sleep(2)
            (signals / "cut").touch()
            wait_for("the locks are free", lambda: all(other(can_lock, name, "flock") for name in names))
        mount.wait_reconnected()
        lines = script.communicate("\n")[0].splitlines()

    assert set(lines) == {"the script goes on", "the next holder goes on", *(f"{name} is stopped" for name in names)}
    assert [other(read_file, f"{name}.data") for name in names] == [b"again\n"] + [b"kept\n"] * 5


@contextlib.contextmanager
def cut_while_taking(mount, kind):
    """Cuts a mount off just before an actor takes a name. Yields it, the directory and a descriptor of `data`."""
    holder = mount.actor()
    for attempt in range(ATTEMPTS):
        directory = str(attempt)
        holder(os.mkdir, directory)
        holder(os.mkdir, f"{directory}/busy")
        data = holder(create, f"{directory}/data", OLD)
        for _ in range(3):
            take_and_release(holder, kind, directory)

        signal = mount.cluster.work / f"cut-{attempt}"
        holder.begin(name_locks.take_at, signal, kind, directory)
        time.sleep(0.5)
        with cut(mount):
            signal.touch()
            if holder.has_returned(1):
                holder.result()
                yield holder, directory, data
                return
        holder.result()
    pytest.fail("no call returned early")


def take_and_release(actor, kind, directory):
    actor(name_locks.take, kind, directory)
    actor(name_locks.release, kind, directory)


@pytest.mark.parametrize(("kind", "next_holder"), [*((kind, "holds") for kind in name_locks.KINDS), ("O_EXCL", "done")])
def test_a_name_guards_other_files(cluster, kind, next_holder):
    cluster.start()
    mount = cluster.mount()
    other = cluster.mount().actor()
    bystander = mount.actor()

    with cut_while_taking(mount, kind) as (holder, directory, data):
        holder(os.pwrite, data, b"stale", 4096)
        other(name_locks.take, kind, directory)
        if next_holder == "done":
            other(name_locks.release, kind, directory)
    mount.wait_reconnected()

    assert_stopped(holder, directory, data)
    assert holder.error_of(os.fsync, data) == "EIO"
    bystander(write_synced, f"{directory}/unrelated", b"fine")
    assert other(read_file, f"{directory}/data") == OLD

    if next_holder == "holds":
        assert holder.error_of(name_locks.release, kind, directory) == "EIO"
        other(name_locks.release, kind, directory)
    holder(name_locks.take, kind, directory)
    holder(write_synced, f"{directory}/data", b"again")
    assert other(read_file, f"{directory}/data") == b"again"


def test_a_name_that_no_other_client_can_have_had_is_kept(cluster):
    cluster.start()
    mount = cluster.mount()
    other = cluster.mount().actor()

    with cut_while_taking(mount, "O_EXCL") as (holder, directory, data):
        holder(os.pwrite, data, b"valid", 0)
        for number in range(5):
            other(write_file, f"{directory}/other-{number}", b"")
    mount.wait_reconnected()

    holder(os.fsync, data)
    holder(name_locks.release, "O_EXCL", directory)
    assert other(read_file, f"{directory}/data") == b"valid" + OLD[5:]


def test_a_name_that_waits_behind_data_is_lost_with_the_revoked_lease(cluster):
    cluster.start()
    mount = cluster.mount("soft")
    other = cluster.mount().actor()
    holder = mount.actor()
    daemons = [daemon.process.pid for daemon in cluster.chunkds]

    def resume_daemons():
        for pid in daemons:
            os.kill(pid, SIGCONT)

    for attempt in range(ATTEMPTS):
        directory = str(attempt)
        holder(os.mkdir, directory)
        data = holder(create, f"{directory}/data", OLD)
        for _ in range(3):
            take_and_release(holder, "mkdir", directory)

        holder.begin(name_locks.take_behind_data, "mkdir", directory, data, daemons)
        if holder.has_returned(2):
            holder.result()
            with cut(mount, cluster.chunkds):
                resume_daemons()
                take_and_release(other, "mkdir", directory)
            break

        while not holder.has_returned(0.2):
            resume_daemons()
        holder.result()
        resume_daemons()
    else:
        pytest.fail("no call returned early")

    wait_for("the name is lost", lambda: "a lock was lost" in mount.log.read_text())
    assert_stopped(holder, directory, data)
    assert other(read_file, f"{directory}/published") == b"earlier"
