"""Direct I/O with many requests in flight. Frozen servers hold the requests up."""

import errno
import fcntl
import os
import random
import shutil
import signal
from types import SimpleNamespace

import pytest

from harness import calls
from harness.actor import Actor
from harness.basics import run, size, wait_for
from harness.local import frozen
from harness.loopback import Cluster

from . import aio
from .aio import PAGE

MIB = 1 << 20
DAEMON = "chunkd-1"
MASTER = "master-1"
DIRECT = os.O_RDWR | os.O_DIRECT
OLD = b"o" * PAGE
NEW = b"n" * PAGE
# How long a call that must wait gets to return by mistake.
GRACE = 0.3


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    cluster = Cluster(module_sandbox, chunkds=1, settings={"replicas": 1})
    cluster.up()
    cluster.mount("own", options="hard,noatime,suid", settings={"local_reads": False})
    cluster.mount("other", options="hard,noatime,sync_dio")
    cluster.mount("replaced", options="hard,noatime")
    cluster.mount("confined", options="hard,noatime", wrapper=["setpriv", "--bounding-set=-dac_read_search"])
    return cluster


@pytest.fixture
def file(cluster, request):
    return SimpleNamespace(**{name: cluster.place(name) / request.node.name for name in ("own", "other")})


@pytest.fixture
def program(cluster):
    actor = Actor({})
    yield actor
    actor.kill()


@pytest.fixture
def peer(cluster):
    actor = Actor({})
    yield actor
    actor.kill()


def freeze(cluster, name):
    return frozen(cluster.processes[name].pid)


def open_without_write_lease(program, file, data=OLD * 4):
    """The mount can answer reads and stats, but a write needs the master."""
    program(calls.write_synced, file.other, data)
    fd = program(os.open, file.own, DIRECT)
    program(os.pwrite, fd, data[:PAGE], 0)
    program(os.fsync, fd)
    assert program(calls.read_file, file.other) == data
    assert program(calls.read_file, file.own) == data
    program(os.fstat, fd)
    return fd


def test_sixteen_reads_are_sent_before_one_is_answered(cluster, file, program):
    data = random.randbytes(34 * MIB)
    program(calls.write_synced, file.other, data)
    fd = program(os.open, file.own, DIRECT)
    program(os.pread, fd, PAGE, 0)
    offsets = range(32 * MIB, 0, -2 * MIB)

    def fetches():
        return cluster.metric("own", 'dfs_mount_block_cache_lookups_total{result="miss"}')

    before = fetches()
    with freeze(cluster, DAEMON):
        program.begin(aio.read, fd, offsets)
        wait_for("all reads have begun", lambda: fetches() >= before + 16, 20)
        program.result()
    assert program(aio.reap) == [data[offset : offset + PAGE] for offset in offsets]


def test_sync_dio_makes_the_submission_wait(cluster, file, program):
    fd = program(calls.create, file.other, OLD, os.O_CREAT | os.O_DIRECT)
    with freeze(cluster, "other"):
        program.begin(aio.read, fd, [0])
        assert not program.has_returned(GRACE)
    program.result()
    assert program(aio.reap) == [OLD]


def test_a_write_with_dsync_waits_for_the_disks(cluster, file, program):
    fd = program(calls.create, file.own, OLD, os.O_CREAT | os.O_DIRECT)
    with freeze(cluster, DAEMON):
        program(aio.write, fd, NEW, 0, os.RWF_DSYNC)
        program.begin(aio.reap)
        assert not program.has_returned(GRACE)
    assert program.result() == [PAGE]


def test_what_is_cached_during_a_write_is_invalidated(cluster, file, program):
    fd = open_without_write_lease(program, file)
    cached = program(os.open, file.own, os.O_RDONLY)
    with freeze(cluster, MASTER):
        program(aio.write, fd, NEW, 0)
        assert program(os.pread, cached, PAGE, 0) == OLD
        before = program(os.fstat, fd).st_mtime_ns

    assert program(aio.reap) == [PAGE]
    assert program(os.fstat, fd).st_mtime_ns > before
    assert program(os.pread, cached, PAGE, 0) == NEW


@pytest.mark.parametrize("call", ["truncate", "write", "fsync", "unlock"])
def test_no_call_overtakes_submitted_writes(cluster, file, program, call):
    fd = open_without_write_lease(program, file, OLD)
    cached = program(os.open, file.own, os.O_RDWR)
    program(fcntl.flock, fd, fcntl.LOCK_EX)
    later, expected = {
        "truncate": ((os.ftruncate, fd, 1), b"n"),
        "write": ((os.pwrite, cached, b"x", 0), b"x" + NEW[1:]),
        "fsync": ((os.fsync, fd), NEW),
        "unlock": ((fcntl.flock, fd, fcntl.LOCK_UN), NEW),
    }[call]

    with freeze(cluster, MASTER):
        for data in [bytes(PAGE)] * 31 + [NEW]:
            program(aio.write, fd, data, 0)
        program.begin(*later)
        assert not program.has_returned(GRACE)
    program.result()

    assert program(aio.reap) == [PAGE] * 32
    assert [program(calls.read_file, path) for path in (file.own, file.other)] == [expected] * 2


@pytest.mark.parametrize("flags", [0, os.O_APPEND], ids=["offset", "append"])
def test_the_parts_of_a_long_write_take_effect_in_order(file, program, peer, flags):
    data = b"".join(bytes([number]) * MIB for number in range(1, 5)) + NEW
    rounds = size(60, 6)
    fd = program(os.open, file.own, DIRECT | os.O_CREAT | flags)
    peer.begin(aio.follow, file.other, rounds * len(data))
    for number in range(rounds):
        program(aio.write, fd, data, number * len(data))
        assert program(aio.reap) == [len(data)]

    assert peer.result() == []
    assert peer(calls.read_file, file.other).count(data) == rounds


@pytest.mark.parametrize("writer, appender", [("own", "other"), ("other", "own")])
def test_a_failed_part_leaves_no_hole_and_cuts_nothing(file, program, writer, appender):
    elsewhere = getattr(file, appender)
    fd = program(calls.create, getattr(file, writer), OLD, os.O_CREAT | os.O_DIRECT)
    program(calls.create, elsewhere, NEW, os.O_APPEND)

    # An append-only file refuses only the first part.
    run("chattr", "+a", elsewhere)
    program(aio.write, fd, b"x" * 4 * MIB, 0)
    assert program(aio.reap) == [-errno.EPERM]
    run("chattr", "-a", elsewhere)
    assert program(os.stat, elsewhere).st_size == 2 * PAGE

    assert program(os.pwrite, fd, NEW, 4 * MIB) == PAGE
    program(os.ftruncate, fd, 2 * PAGE)
    assert program(calls.read_file, elsewhere) == OLD + NEW


def test_reads_in_flight_do_not_hide_a_new_end(cluster, file, program, peer):
    log = program(calls.create, file.other, OLD, os.O_CREAT | os.O_APPEND)
    fd = program(os.open, file.own, os.O_RDONLY | os.O_DIRECT)
    stop = cluster.home / "stop"
    peer.begin(aio.repeat_until, peer(os.open, file.own, os.O_RDONLY | os.O_DIRECT), stop)
    for page in range(1, size(300, 30)):
        program(os.write, log, NEW)
        assert program(os.pread, fd, PAGE, page * PAGE) == NEW

    stop.touch()
    peer.result()


@pytest.mark.parametrize("call", ["lseek", "read", "access"])
@pytest.mark.parametrize("route", ["handle", "path"])
def test_reads_in_flight_hide_no_truncation_and_no_chmod(cluster, file, program, peer, route, call):
    rounds = size(200, 20)
    path = file.own if route == "handle" else cluster.place("confined") / file.own.name
    other = program(calls.create, file.other, OLD * (rounds + 1))
    fd = program(os.open, path, os.O_RDONLY)
    stop = cluster.home / f"stop-{route}-{call}"
    peer.begin(aio.repeat_until, peer(os.open, path, os.O_RDONLY | os.O_DIRECT), stop)
    if route == "handle":
        program(os.unlink, file.other)

    for page in range(rounds, 0, -1):
        is_executable = page % 2 == 0
        program(os.ftruncate, other, page * PAGE + 1)
        program(os.fchmod, other, 0o755 if is_executable else 0o644)
        if call == "lseek":
            assert program(os.lseek, fd, 0, os.SEEK_END) == page * PAGE + 1
        elif call == "read":
            assert program(os.pread, fd, 2, page * PAGE) == b"o"
        else:
            assert program(os.access, f"/proc/self/fd/{fd}", os.X_OK) == is_executable
        assert "attributes timed out" not in cluster.log("own") + cluster.log("confined")

    stop.touch()
    peer.result()


def test_reads_in_flight_hide_no_chown_on_a_mount_that_has_moved(cluster, file, program, peer):
    moved = cluster.home / "moved"
    moved.mkdir()
    run("mount", "--bind", cluster.mount("moving", options="allow_other"), moved)
    run("umount", "--internal-only", cluster.place("moving"))

    program(calls.write_synced, file.other, OLD)
    stop = cluster.home / "stop-chown"
    peer.begin(aio.repeat_until, peer(os.open, moved / file.own.name, os.O_RDONLY | os.O_DIRECT), stop)
    program(os.chdir, moved)
    for owner in range(1000, 1020):
        os.chown(file.other, owner, -1)
        program(os.seteuid, owner)
        program(os.utime, file.own.name, (owner, owner))
        program(os.seteuid, 0)
        assert file.other.stat().st_mtime == owner

    stop.touch()
    peer.result()


@pytest.mark.parametrize("reads", [0, 64])
def test_writes_in_flight_hide_no_truncation(cluster, file, program, peer, reads):
    other = program(calls.create, file.other, OLD * 30)
    fd = program(os.open, file.own, os.O_RDONLY)
    stop = cluster.home / f"stop-writes-{reads}"
    peer.begin(aio.repeat_until, peer(os.open, file.own, DIRECT), stop, reads, 16)
    for page in range(29, 1, -1):
        program(os.ftruncate, other, page * PAGE)
        assert program(os.lseek, fd, 0, os.SEEK_END) == page * PAGE

    stop.touch()
    peer.result()


def helpers(cluster):
    """Counts helper processes, each of which opens the mount's root."""
    return cluster.metric("own", 'dfs_mount_request_duration_seconds_count{op="opendir"}')


@pytest.mark.parametrize("start", ["open", "fcntl", "takeover"])
@pytest.mark.parametrize("change", ["chmod", "truncate"])
@pytest.mark.parametrize("call", ["read", "write"])
def test_a_change_is_stored_before_the_first_direct_reply(cluster, file, program, call, change, start):
    """That reply makes the kernel discard attributes that another thread has received but not yet stored."""
    path = cluster.place("replaced") / file.own.name
    other = program(calls.create, file.other, OLD * 2)
    access = os.O_RDONLY if call == "read" else os.O_RDWR
    fd = program(os.open, path, access | (0 if start == "fcntl" else os.O_DIRECT))
    if start == "takeover":
        cluster.take_over("replaced")

    if change == "chmod":
        program(os.fchmod, other, 0o755)
    else:
        program(os.ftruncate, other, PAGE)

    if start == "fcntl":
        program(fcntl.fcntl, fd, fcntl.F_SETFL, os.O_DIRECT)

    if call == "read":
        assert program(os.pread, fd, PAGE, 0) == OLD
    else:
        assert program(os.pwrite, fd, NEW, 0) == PAGE

    stored = run("stat", "-L", "--cached=always", "--format=%a %s", f"/proc/{program(os.getpid)}/fd/{fd}")
    wanted = program(os.fstat, other)
    assert stored.stdout.split() == [f"{wanted.st_mode & 0o777:o}", str(wanted.st_size)]


def test_a_chmod_just_before_the_open_needs_one_helper(cluster, file, program):
    """The mount cannot tell whether the kernel has stored the reply to the open's permission check."""
    other = program(calls.create, file.other, OLD)
    program(os.stat, file.own)
    os.listdir(file.own.parent)
    before = helpers(cluster)

    program(os.fchmod, other, 0o755)
    for _ in range(10):
        fd = program(os.open, file.own, os.O_RDONLY | os.O_DIRECT)
        assert program(os.pread, fd, PAGE, 0) == OLD
        program(os.close, fd)
    assert 0 < helpers(cluster) - before < 5


def test_files_of_one_mount_need_no_helper_process(cluster, file, program):
    file.own.mkdir()
    os.listdir(file.own)
    before = helpers(cluster)
    assert before > 0
    for number in range(20):
        fd = program(calls.create, file.own / str(number), OLD, os.O_CREAT | os.O_DIRECT)
        assert program(os.fstat, fd).st_size == PAGE

    # A create brings no lease until the leader has logged a hint.
    assert helpers(cluster) - before < 10


@pytest.mark.parametrize("mode", [0o755, 0o2755])
def test_a_program_that_may_still_seem_setuid_is_not_run(file, program, mode):
    run("install", "-m", "6755", shutil.which("true"), file.other)
    fd = program(os.open, file.own, os.O_RDONLY | os.O_DIRECT)
    program(os.pread, fd, PAGE, 0)
    run("env", file.own)

    program(os.chmod, file.other, mode)
    assert "Text file busy" in run("env", file.own, check=False).stderr
    program(os.close, fd)
    wait_for("it runs again", lambda: run("env", file.own, check=False).returncode == 0)


def test_waiting_reads_do_not_hold_up_the_recall_of_mapped_pages(cluster, file, program, peer):
    program(calls.write_synced, file.other, OLD * 256)
    fd = program(os.open, file.own, DIRECT)
    mapped = peer(calls.create, f"{file.own}-mapped", b"old")
    peer(calls.map_shared, mapped)
    peer(calls.write_mapped, mapped, b"new")

    def written():
        return cluster.metric("own", "dfs_mount_written_bytes_total")

    before = written()
    with freeze(cluster, DAEMON):
        program(aio.read, fd, [0] * 400)
        peer.begin(calls.create, f"{file.other}-mapped", b"+", os.O_APPEND)
        wait_for("the page is written back", lambda: written() > before)
    peer.result()
    assert peer(calls.read_file, f"{file.other}-mapped") == b"new+"
    assert program(aio.reap) == [OLD] * 400


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_a_process_can_be_killed_with_requests_in_flight(cluster, file, program, number):
    program(calls.write_synced, file.other, OLD * 256)
    fd = program(os.open, file.own, DIRECT)
    with freeze(cluster, DAEMON):
        for _ in range(2):
            program(aio.read_in_thread, fd, [0])
        program.begin(os.pread, fd, PAGE, 0)
        assert not program.has_returned(GRACE)
        program.process.send_signal(number)
        assert program.process.wait(60) == -number


def test_a_mapping_of_a_direct_descriptor_is_coherent(file, program):
    fd = program(calls.create, file.own, OLD, os.O_CREAT | os.O_DIRECT)
    program(calls.map_shared, fd)
    program(calls.write_mapped, fd, b"map")
    program(aio.read, fd, [0])
    assert program(aio.reap) == [b"map" + OLD[3:]]

    program(calls.write_mapped, fd, b"map")
    program(aio.write, program(os.open, file.own, os.O_WRONLY | os.O_DIRECT), NEW, 0)
    assert program(aio.reap) == [PAGE]
    assert program(calls.read_file, file.own) == NEW
