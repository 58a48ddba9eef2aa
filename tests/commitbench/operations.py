"""The measured operations. Each finds the files that those before it have left."""

import contextlib
import os
import sqlite3
from collections.abc import Iterator
from pathlib import Path

BLOCK = b"x" * 4096
# A synced operation is a log entry of its own, so fewer of them suffice.
SYNCED_SHARE = 10


def sync(directory: Path) -> None:
    """Waits for all asynchronous operations of the mount."""
    descriptor = os.open(directory, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


@contextlib.contextmanager
def operations(top: Path, count: int) -> Iterator[list]:
    """The name of each operation, how often it runs, and a function of the run's number."""
    top.mkdir()
    few = max(count // SYNCED_SHARE, 1)
    with (
        (top / "image").open("wb", buffering=0) as image,
        contextlib.closing(sqlite3.connect(top / "database", isolation_level=None)) as database,
    ):
        image.write(BLOCK * 1024)
        os.fsync(image.fileno())
        database.execute("pragma synchronous=full")
        database.execute("create table t(a integer primary key, b text)")

        def write_synced(number: int) -> None:
            os.pwrite(image.fileno(), BLOCK, number * 37 % 1024 * len(BLOCK))
            os.fsync(image.fileno())

        yield [
            ("mkdir", count, lambda number: (top / f"d{number}").mkdir()),
            ("create", count, lambda number: (top / f"f{number}").write_bytes(BLOCK)),
            ("rename", count, lambda number: (top / f"f{number}").rename(top / f"r{number}")),
            ("unlink", count, lambda number: (top / f"r{number}").unlink()),
            ("rmdir", count, lambda number: (top / f"d{number}").rmdir()),
            ("synced_write", few, write_synced),
            ("sqlite_commit", few, lambda _: database.execute("insert into t(b) values(?)", ("x" * 100,))),
        ]
