"""Shared mappings of one file on two mounts."""

import contextlib
import faulthandler
import fcntl
import mmap
import os
import random
import shutil
import sqlite3
import struct
import subprocess

import pytest

from harness import calls
from harness.basics import run, size, wait_for

from .workers import FORK, map_beyond_end, numbers, pause, run_all

PAGE = 4096


@pytest.fixture(scope="module", params=["exact", "kernel"])
def tops(cluster, request):
    return [cluster.mount(f"{request.param}-{name}", options=f"noatime,cache={request.param}") for name in "ab"]


@pytest.fixture
def paths(tops, request):
    return [top / request.node.name for top in tops]


def check(workers, seconds):
    steps, failures = run_all(workers, seconds)
    assert not failures, failures
    assert min(steps.values()) >= 5, steps
    return steps


def test_writes_to_different_bytes_of_a_page_all_survive(paths):
    paths[0].write_bytes(bytes(2 * PAGE))

    def count(mount):
        with open(paths[mount], "r+b") as file:
            counters = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
        while True:
            counters[mount] += 1
            counters[PAGE // 8 + mount] += 1
            yield

    steps = list(check({mount: count(mount) for mount in range(2)}, size(10, 1)).values())
    for path in paths:
        counters = memoryview(path.read_bytes()).cast("q")
        assert list(counters[:2]) == list(counters[PAGE // 8 :][:2]) == steps


def test_two_mounts_that_only_read_a_writable_mapping_make_progress(paths):
    data = random.randbytes(256 * PAGE)
    paths[0].write_bytes(data)

    def scan(path):
        with open(path, "r+b") as file:
            mapping = mmap.mmap(file.fileno(), 0)
        while True:
            is_right = mapping[:] == data
            assert is_right
            yield

    check({path: scan(path) for path in paths}, size(10, 1))


def test_a_write_beside_a_mapping_of_its_page_survives(paths):
    paths[0].write_bytes(bytes(PAGE))

    def store():
        with open(paths[0], "r+b") as file:
            counters = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
        while True:
            counters[0] += 1
            yield

    def write():
        fd = os.open(paths[0], os.O_RDWR)
        while True:
            data = random.randbytes(8)
            os.pwrite(fd, data, 8)
            assert os.pread(fd, 8, 8) == data
            yield

    steps = check({"store": store(), "write": write()}, size(20, 2))
    assert memoryview(paths[1].read_bytes()).cast("q")[0] == steps["store"]


def test_another_mount_reads_what_a_mapping_has_not_synced(paths):
    paths[0].write_bytes(b"old")
    with open(paths[0], "r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
        for data in (b"new", b"end"):
            mapping[:] = data
            assert paths[1].read_bytes() == data


@pytest.mark.parametrize("is_touched", [False, True], ids=["untouched", "touched"])
@pytest.mark.parametrize("call", ["none", "flock", "lockf"])
def test_a_mapping_follows_growth(paths, call, is_touched):
    def has_new_page():
        def load():
            faulthandler.disable()
            os._exit(mapping[PAGE] != ord("b"))

        # SIGBUS ends only the child.
        child = FORK.Process(target=load)
        child.start()
        child.join()
        return child.exitcode == 0

    calls.write_synced(paths[0], b"a" * PAGE)
    with open(paths[1], "rb") as file, open(paths[0], "ab", buffering=0) as writer:
        mapping = map_beyond_end(file.fileno(), 2 * PAGE, mmap.PROT_READ)
        if is_touched:
            assert mapping[0] == ord("a")
        writer.write(b"b" * PAGE)

        if call == "none":
            wait_for("the mapping has the new page", has_new_page, 30)
        else:
            getattr(fcntl, call)(file, fcntl.LOCK_SH)
            assert has_new_page()


def test_a_truncation_beside_a_mapping_leaves_the_exact_size(paths):
    with open(paths[0], "w+b", buffering=0) as file:
        file.write(b"a" * PAGE)
        with mmap.mmap(file.fileno(), 0) as mapping:
            mapping[0] = ord("b")
            file.truncate(100)
            os.pwritev(file.fileno(), [b"c"], 0, os.RWF_APPEND)
    assert paths[1].read_bytes() == b"b" + b"a" * 99 + b"c"


def test_a_write_ends_a_capability_that_another_mount_has_set(paths):
    capability = struct.pack("<5I", 0x02000000, 1 << 10, 0, 0, 0)
    with open(paths[0], "wb", buffering=0) as file:
        file.write(b"old")
        os.setxattr(paths[1], "security.capability", capability)
        file.write(b"new")
    assert os.listxattr(paths[1]) == []


def test_sqlite_in_wal_mode_loses_no_commit(paths):
    committed = numbers(2)

    def connect(mount):
        return sqlite3.connect(paths[mount], isolation_level=None, timeout=60)

    def insert(mount):
        database = connect(mount)
        while True:
            database.execute("insert into t values (?)", [mount])
            committed[mount] += 1

            least = sum(committed)
            assert database.execute("select count(*) from t").fetchone()[0] >= least
            yield pause(0.02)

    with contextlib.closing(connect(0)) as database:
        database.executescript("pragma journal_mode=wal; create table t (mount)")
    check({mount: insert(mount) for mount in range(2)}, size(30, 3))

    with contextlib.closing(connect(1)) as database:
        assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
        assert database.execute("select count(*) from t group by mount").fetchall() == [(count,) for count in committed]


def test_only_files_that_do_not_change_are_read_from_the_kernels_pages(cluster):
    top = cluster.mount("default")

    def is_cached(path):
        def requests():
            return cluster.metric("default", 'dfs_mount_request_duration_seconds_count{op="read"}')

        with open(path, "rb", buffering=0) as file:
            os.pread(file.fileno(), 4, 0)
            before = requests()
            for _ in range(50):
                os.pread(file.fileno(), 4, 0)
            return requests() - before < 25

    for name in ("program", "libreal.so.1", "immutable"):
        shutil.copy(shutil.which("true"), top / name)
    (top / "libtext.so").write_text("INPUT(libreal.so.1)")
    run("chattr", "+i", top / "immutable")
    cluster.dfs("snapshot", "create", "/", "now")
    subprocess.run([top / "program"], check=True)

    cached = ["libreal.so.1", "immutable", ".snapshots/now/program"]
    assert [name for name in [*cached, "program", "libtext.so"] if is_cached(top / name)] == cached


def test_a_read_ends_at_the_end_of_a_file_that_was_truncated_and_has_grown_again(paths):
    """No read reaches the size that the reader's kernel has, so only a short fill can show it the end."""
    rng = random.Random(1)
    with open(paths[0], "a+b", buffering=0) as writer, open(paths[1], "r+b", buffering=0) as reader:
        for turn in range(size(2000, 400)):
            os.pwrite(reader.fileno(), b"x", 16 * PAGE)
            writer.truncate(1)
            length = 1 + writer.write(bytes(rng.randrange(6 * PAGE)))
            assert len(os.pread(reader.fileno(), length + PAGE, 0)) == length, turn
