"""Several mounts write one file at the same time, under range leases."""

import contextlib
import fcntl
import os
import random
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.basics import MIB
from harness.loopback import Cluster

RECORD = 47008
PAGE = 4096
MOUNTS = 3
ROUNDS = 100
CONTENT = random.Random(1).randbytes(MOUNTS * ROUNDS * RECORD)
RECALLS = "dfs_master_lease_recalls_total"
GRANTS = "dfs_master_range_leases_total"


@pytest.fixture(scope="module", params=["exact", "kernel"])
def tops(cluster, request):
    return [cluster.mount(f"{request.param}-{number}", options=f"cache={request.param}") for number in range(MOUNTS)]


@pytest.fixture
def paths(tops, request):
    (tops[0] / request.node.name).mkdir()
    return [top / request.node.name / "file" for top in tops]


@pytest.fixture
def files(paths):
    files = [os.open(path, os.O_RDWR | os.O_CREAT) for path in paths]
    yield files
    for file in files:
        os.close(file)


def write_record(file, number):
    offset, end = number * RECORD, (number + 1) * RECORD
    while offset < end:
        offset += os.pwrite(file, CONTENT[offset:end], offset)


def write_in_turns(files, rounds):
    """With whole leases, each write would need a recall."""
    for number in range(rounds * len(files)):
        write_record(files[number % len(files)], number)
    return CONTENT[: rounds * len(files) * RECORD]


def share(cluster, files):
    """Leaves buffered data under a range lease on each mount. Returns the file's contents."""
    granted = cluster.metric(cluster.leader(), GRANTS)
    contents = write_in_turns(files, 4)
    assert cluster.metric(cluster.leader(), GRANTS) > granted
    return contents


def test_interleaved_writers_need_few_recalls(cluster, paths, files):
    recalls = cluster.metric("master-1", RECALLS)
    write_in_turns(files, ROUNDS)
    assert cluster.metric("master-1", RECALLS) - recalls < ROUNDS / 3
    assert [path.read_bytes() == CONTENT for path in paths] == [True] * MOUNTS


def test_writers_of_regions_all_land(paths):
    def write(rank):
        file = os.open(paths[rank], os.O_WRONLY | os.O_CREAT)
        for number in range(rank * ROUNDS, (rank + 1) * ROUNDS):
            write_record(file, number)
        os.close(file)

    list(ThreadPoolExecutor(MOUNTS).map(write, range(MOUNTS)))
    assert paths[0].read_bytes() == CONTENT


def test_stat_shows_every_write_and_time_never_goes_back(cluster, paths, files):
    share(cluster, files)
    times = []
    for number in range(12, 30):
        write_record(files[number % MOUNTS], number)
        status = paths[(number + 1) % MOUNTS].stat()
        assert status.st_size == (number + 1) * RECORD
        times.append(status.st_mtime_ns)

    for file in reversed(files):
        os.fsync(file)
        times.append(paths[0].stat().st_mtime_ns)
    assert times == sorted(times)
    assert len(set(times)) == 18


@pytest.mark.parametrize(("length", "count"), [(MIB, 12), (RECORD, 900)])
def test_stat_counts_every_writers_blocks(paths, length, count):
    files = [os.open(path, os.O_WRONLY | os.O_CREAT) for path in paths]
    for number in range(count):
        os.pwrite(files[number % MOUNTS], CONTENT[:length], number * length)

    for file in files:
        assert [path.stat().st_blocks * 512 >= count * length for path in paths] == [True] * MOUNTS
        os.fsync(file)
        os.close(file)
    assert paths[0].stat().st_blocks * 512 == pytest.approx(count * length, abs=PAGE)


def test_the_last_of_overlapping_writes_wins(cluster, paths, files):
    expected = bytearray(share(cluster, files))
    draw = random.Random(2)
    for number in range(60):
        offset = draw.randrange(len(expected) - RECORD)
        data = bytes([number]) * draw.randrange(1, RECORD)
        os.pwrite(draw.choice(files), data, offset)
        expected[offset : offset + len(data)] = data

    assert paths[1].read_bytes() == expected


def test_a_writer_keeps_no_pages_of_ranges_that_it_has_given_up(cluster, files):
    share(cluster, files)
    offsets = range(MIB, MIB + 3000 * 2 * PAGE, 2 * PAGE)
    for number, offset in enumerate(offsets):
        os.pwrite(files[0], b"a" * PAGE, offset)
        if number % 500 == 0:
            os.fsync(files[0])

    os.pwrite(files[1], b"b" * PAGE, offsets[10])
    assert os.pread(files[0], PAGE, offsets[10]) == b"b" * PAGE


def test_a_truncation_cuts_every_writers_data(cluster, paths, files):
    contents = share(cluster, files)
    os.ftruncate(files[0], RECORD + 5)
    os.pwrite(files[2], b"x", 3 * RECORD)
    assert paths[1].read_bytes() == contents[: RECORD + 5].ljust(3 * RECORD, b"\0") + b"x"


def test_an_append_follows_every_writers_data(cluster, paths, files):
    contents = share(cluster, files)
    with paths[0].open("ab") as file:
        file.write(b"end")
    assert paths[1].read_bytes() == contents + b"end"


def test_locks_exclude_each_other(cluster, files):
    share(cluster, files)
    fcntl.lockf(files[0], fcntl.LOCK_EX, RECORD)
    with pytest.raises(BlockingIOError):
        fcntl.lockf(files[1], fcntl.LOCK_EX | fcntl.LOCK_NB, RECORD)
    fcntl.lockf(files[1], fcntl.LOCK_EX | fcntl.LOCK_NB, RECORD, RECORD)


def test_a_snapshot_has_every_writers_data(cluster, paths, files):
    contents = share(cluster, files)
    cluster.dfs("snapshot", "create", f"/{paths[0].parent.name}", "now")
    os.pwrite(files[1], b"later", RECORD)
    assert (paths[2].parent / ".snapshots/now/file").read_bytes() == contents


def test_a_quota_refuses_the_write_that_exceeds_it(cluster, paths, files):
    share(cluster, files)
    cluster.dfs("quota", "set", f"/{paths[0].parent.name}", "--bytes", "2MiB")
    with pytest.raises(OSError, match="quota"):
        write_in_turns(files, ROUNDS)

    for file in files:
        os.fsync(file)
    # The kernel may send a write in parts, of which the first ones fit.
    stored = paths[0].read_bytes()
    assert 2 * MIB - RECORD < len(stored) <= 2 * MIB
    assert CONTENT.startswith(stored)


def test_writers_go_on_after_a_restart_of_the_leader(cluster, paths, files):
    share(cluster, files)
    cluster.restart("master-1")
    write_in_turns(files, ROUNDS)
    assert paths[2].read_bytes() == CONTENT


def two_writers(sandbox):
    cluster = Cluster(sandbox, chunkds=1, settings={"replicas": 1, "session_ttl_s": 3}).up()
    paths = [cluster.mount(name) / "file" for name in ("lost", "other")]
    return cluster, paths, [os.open(path, os.O_WRONLY | os.O_CREAT) for path in paths]


def test_a_write_under_a_lost_lock_does_not_follow_the_next_holder(sandbox):
    cluster, paths, files = two_writers(sandbox)
    contents = share(cluster, files)
    fcntl.lockf(files[0], fcntl.LOCK_EX, RECORD, 8 * RECORD)
    write_record(files[0], 8)
    fcntl.lockf(files[0], fcntl.LOCK_UN, RECORD, 8 * RECORD)
    fcntl.lockf(files[1], fcntl.LOCK_EX, RECORD, 8 * RECORD)

    cluster.freeze("lost")
    seen = paths[1].read_bytes()[len(contents) :]
    fcntl.lockf(files[1], fcntl.LOCK_UN, RECORD, 8 * RECORD)
    cluster.processes["lost"].send_signal(signal.SIGCONT)

    # The data may have been committed just before the freeze.
    with contextlib.nullcontext() if seen else pytest.raises(OSError, match="Input/output error"):
        os.fsync(files[0])
    assert paths[1].read_bytes()[len(contents) :] == seen


def test_a_writer_that_has_lost_its_session_keeps_its_records(sandbox):
    cluster, paths, files = two_writers(sandbox)
    contents = share(cluster, files)

    cluster.freeze("lost")
    write_record(files[1], 8)
    assert paths[1].read_bytes()[8 * RECORD :] == CONTENT[8 * RECORD : 9 * RECORD]
    cluster.processes["lost"].send_signal(signal.SIGCONT)

    for file in files:
        os.fsync(file)
        os.close(file)
    assert paths[1].read_bytes() == contents + CONTENT[8 * RECORD : 9 * RECORD]
