"""Data that cannot be flushed costs no session, and is stored when the cluster returns."""

import os
import shutil
import time
from contextlib import ExitStack

import pytest

from harness.basics import wait_for
from harness.calls import can_lock, create, lock, read_file, sync
from harness.faults import cut, pause

from .writers import append_until_error, copy_until_error, mkdir_until_error

# Longer than a session or a recall lasts, and shorter than the timeout.
STALL_SECONDS = 35
# Longer than the default timeout of 60 s.
OUTAGE_SECONDS = 75


@pytest.mark.parametrize("daemons", ["hung", "unreachable"])
def test_a_stalled_flush_costs_no_session(cluster, daemons):
    cluster.start()
    mount = cluster.mount()
    second = cluster.mount()
    holder = mount.actor()
    reader = second.actor()
    other = second.actor()

    locked = holder(create, "locked")
    holder(lock, locked, "flock")
    unnamed = holder(create, ".", b"data", os.O_TMPFILE)
    log = holder(create, "log")
    holder(lock, log, "flock")
    [session] = mount.sessions()

    with ExitStack() as faults:
        if daemons == "hung":
            for daemon in cluster.chunkds[:2]:
                faults.enter_context(pause(daemon))
        else:
            faults.enter_context(cut(mount, cluster.chunkds))
        holder(os.write, log, b"a line\n")
        reader.begin(read_file, "log")

        # Only the users of that file wait.
        end = time.monotonic() + STALL_SECONDS
        while time.monotonic() < end:
            other.begin(can_lock, "locked", "flock")
            assert not other.result(seconds=10), "the lock has two holders"
            time.sleep(1)
        if daemons == "unreachable":
            assert reader.has_returned(), "one client's bad network blocks another client"

    seen = reader.result()
    if daemons == "hung":
        assert seen == b"a line\n"
    holder(os.fsync, log)
    assert other(read_file, "log") == b"a line\n"
    assert holder(os.pread, unnamed, 10, 0) == b"data"
    assert not other(can_lock, "locked", "flock")
    assert not other(can_lock, "log", "flock")
    assert mount.sessions() == [session]


def test_accepted_data_outlasts_the_timeout(cluster):
    cluster.start()
    mount = cluster.mount("soft")
    other = cluster.mount().actor()
    copier, logger, writer, syncer = (mount.actor() for _ in range(4))

    for directory in ("copies", "logs"):
        copier(os.mkdir, directory)
    written = writer(create, "written")
    second_descriptor = syncer(os.open, "written", os.O_RDONLY)
    log = logger(create, "logs/shared", b"", os.O_CREAT | os.O_APPEND)
    copier.begin(copy_until_error, "copies")
    logger.begin(append_until_error, log, 15)
    time.sleep(2)
    writer(os.write, written, b"before ")

    with cut(mount):
        end = time.monotonic() + OUTAGE_SECONDS
        writer(os.write, written, b"during")
        syncer.begin(os.fsync, second_descriptor)
        other(os.close, other(create, "logs/shared", b"other\n", os.O_APPEND))

        with pytest.raises(OSError, match="Input/output error|timed out"):
            syncer.result()
        # An error that was reported once does not make the next fsync succeed.
        assert writer.error_of(os.fsync, written) in ("EIO", "ETIMEDOUT")
        assert syncer.error_of(os.fsync, second_descriptor) in ("EIO", "ETIMEDOUT")
        closed = copier.result()
        lines = logger.result()
        time.sleep(max(0, end - time.monotonic()))
    mount.wait_reconnected()

    wait_for("the data is stored without an fsync", lambda: other(read_file, "written") == b"before during")
    writer(os.fsync, written)
    writer(sync, ".")
    print(f"{len(closed)} files were closed and {len(lines)} lines appended")
    assert closed and [name for name, data in closed.items() if other(read_file, name) != data] == []

    stored = other(read_file, "logs/shared").splitlines()
    assert stored[-1] != b"other", "no line was buffered during the cut"
    stored.remove(b"other")
    # A write that failed may have taken effect.
    assert lines in (stored, stored[:-1])


def test_every_descriptor_of_a_directory_learns_of_a_refusal_across_a_takeover(cluster):
    cluster.start()
    mount = cluster.mount("soft")
    other = cluster.mount().actor()
    maker = mount.actor()
    syncer = mount.actor()

    # After a slow response the next mkdir is synchronous. A cut at that moment leaves nothing to refuse.
    for directory in "abcde":
        syncer(os.mkdir, directory)
        first, second = (syncer(os.open, directory, os.O_RDONLY) for _ in range(2))
        maker.begin(mkdir_until_error, directory)
        time.sleep(1)

        with cut(mount):
            applied = len(other(os.listdir, directory))
            other(shutil.rmtree, directory)
        if maker.result() > applied:
            break
    else:
        pytest.fail("no mkdir was acknowledged during a cut")

    refusal = syncer.error_of(os.fsync, first)
    assert refusal in ("ENOENT", "ESTALE")
    wait_for("every deferred error is reported", lambda: not syncer.error_of(os.fsync, first))

    mount.take_over()
    assert syncer.error_of(os.fsync, second) == refusal
    syncer(os.fsync, second)
