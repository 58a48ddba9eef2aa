"""Reads of whole files and ranges, which open no file if they are small."""

import os
import random
import shutil

import fsspec
import pytest

from harness.basics import MIB, size
from harness.calls import write_synced
from harness.local import LocalCluster

# Above this length a range is read from an open file.
SMALL_MAX = 4 * MIB


@pytest.fixture(params=["true", "false"], ids=["short-circuit", "network"])
def reader(cluster, request):
    config = cluster.work / f"local-reads-{request.param}.toml"
    config.write_text(f"local_reads = {request.param}\n")
    return fsspec.filesystem("dfs", config=config)


def check_ranges(reader, path, data, ranges):
    starts, ends = map(list, zip(*ranges, strict=True))
    found = reader.cat_ranges([path] * len(ranges), starts, ends, on_error="raise")
    assert [span for span, part in zip(ranges, found, strict=True) if part != data[slice(*span)]] == []


def test_ranges_are_slices(reader, top, mnt):
    offsets = [None, 0, 3, 10, 11, -1, -10, -11]
    for data in (b"", b"0123456789"):
        write_synced(mnt / "file", data)
        check_ranges(reader, f"{top}/file", data, [(start, end) for start in offsets for end in offsets])

    assert (reader.head(f"{top}/file", 2), reader.tail(f"{top}/file", 2), reader.cat(f"{top}/file", start=2, end=4)) == (b"01", b"89", b"23")


def test_many_files_keep_their_order(fs, reader, top, mnt):
    rng = random.Random(1)
    files = {f"{top}/{number % 3}/{number}": rng.randbytes(rng.choice([0, 1, 5000, 100_000])) for number in range(size(1000, 80))}
    fs.pipe(files)
    assert {path: (mnt.parent / path[1:]).read_bytes() for path in files} == files

    paths = rng.choices(list(files), k=len(files))
    assert reader.cat_ranges(paths, None, None) == [files[path] for path in paths]
    assert reader.cat(list(files)) == reader.cat(f"{top}/*/*") == reader.cat(top, recursive=True) == files


def test_one_failure_hides_no_other_file(fs, top):
    fs.pipe({f"{top}/a": b"a", f"{top}/z": b"z"})
    paths = [f"{top}/a", f"{top}/absent", top, f"{top}/z"]

    first, absent, directory, last = fs.cat_ranges(paths, 0, None)
    assert (first, type(absent), absent.filename, type(directory), last) == (b"a", FileNotFoundError, paths[1], IsADirectoryError, b"z")
    assert fs.cat(paths, on_error="omit") == {paths[0]: b"a", paths[3]: b"z"}
    with pytest.raises(FileNotFoundError):
        fs.cat_ranges(paths, 0, None, on_error="raise")


def test_a_large_file(reader, top, mnt):
    data = random.Random(1).randbytes(size(200, 10) * MIB + 1)
    write_synced(mnt / "file", data)

    around_the_limit = [(1, 1 + SMALL_MAX), (1, 2 + SMALL_MAX), (MIB - 1, MIB + 1)]
    check_ranges(reader, f"{top}/file", data, [(None, None), (-100, None), *around_the_limit])
    with reader.open(f"{top}/file") as file:
        assert b"".join(iter(lambda: file.read(MIB + 7), b"")) == data


def test_a_sparse_file_of_many_slices(reader, top, mnt):
    """The answer to one query has at most 4,096 slices."""
    data = bytearray(6 * MIB)
    with open(mnt / "file", "wb", buffering=0) as file:
        for offset in range(100, 3 * MIB, 640):
            data[offset : offset + 4] = offset.to_bytes(4)
            os.pwrite(file.fileno(), offset.to_bytes(4), offset)
        file.truncate(len(data))
        os.fsync(file.fileno())

    ranges = [(None, None), (0, 100), (0, 5000), (0, SMALL_MAX), (3 * MIB - 5000, 3 * MIB + 5000), (-5000, None)]
    check_ranges(reader, f"{top}/file", data, ranges)


def test_each_write_of_a_mount_is_read_while_its_file_is_open(reader, top, mnt):
    with open(mnt / "file", "wb", buffering=0) as file:
        for offset, data, expected in [(0, b"first", b"first"), (5, b" more", b"first more"), (0, b"FI", b"FIrst more")]:
            os.pwrite(file.fileno(), data, offset)
            assert reader.cat(f"{top}/file") == expected

        file.truncate(2)
        assert reader.cat(f"{top}/file") == b"FI"

        with reader.open(f"{top}/file") as following:
            assert following.read() == b"FI"
            os.pwrite(file.fileno(), b"n", 2)
            assert following.read() == b"n"


def test_its_own_buffered_writes_are_read(fs, top):
    fs.pipe(f"{top}/file", b"stored")
    with fs.open(f"{top}/file", "r+b") as file:
        file.write(b"buffered")
        file.flush()
        assert fs.cat(f"{top}/file") == b"buffered"
        assert [entry["size"] for entry in (fs.info(f"{top}/file"), *fs.ls(top))] == [8, 8]


def test_encrypted_files_pass_both_ways(sandbox, child):
    cluster = LocalCluster(sandbox).up("--encrypt", "--chunkds", 1)
    local = sandbox.work / "local"
    local.mkdir()
    for length in (1, 100_000, SMALL_MAX + MIB):
        (local / str(length)).write_bytes(random.Random(length).randbytes(length))
        shutil.copy(local / str(length), cluster.top)

    for local_reads in ("true", "false"):
        child("exchange_encrypted", local, env=os.environ | {"DFS_CLIENT__LOCAL_READS": local_reads}).succeeds()
        for path in local.iterdir():
            assert (cluster.top / "back" / path.name).read_bytes() == path.read_bytes()
