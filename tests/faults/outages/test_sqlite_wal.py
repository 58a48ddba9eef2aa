"""A mount fails with unstored changes in the index that SQLite's connections in WAL mode share through a mapping."""

import sqlite3
from pathlib import Path

import pytest

from harness import faults

from .sqlite_calls import INSERT, close, create, execute

HEADER_BYTES = 48
# Each has its own database. They are named after the state of the other mount's connection.
CASES = ["unopened", "idle", "reading", "closing", "unsynced", "checkpointed"]


def create_in_wal_mode(actor, name):
    actor(create, name)
    assert actor(execute, name, "pragma journal_mode = wal") == ["wal"]
    actor(execute, name, "create table untouched as select 1")
    actor(execute, name, INSERT, "first")


def has_valid_index(actor, name):
    """The index begins with two copies of its header. The actor must have no connection, whose locks it would end."""
    index = actor(Path.read_bytes, Path(name, "shop.db-shm"))
    return any(index[:HEADER_BYTES]) and index[:HEADER_BYTES] == index[HEADER_BYTES : 2 * HEADER_BYTES]


def writers_of(actor, name):
    return actor(execute, name, "select who from orders")


def contents_of(actor, name):
    queries = ["select who from orders", "select * from untouched", "pragma integrity_check"]
    return [value for query in queries for value in actor(execute, name, query)]


@pytest.mark.parametrize("fault", [faults.kill, faults.cut])
def test_commits_survive_the_loss_of_the_index(cluster, fault):
    cluster.start()
    mount, other_mount = cluster.mount(), cluster.mount()
    writer, other, inspector = mount.actor(), other_mount.actor(), other_mount.actor()
    for name in CASES:
        create_in_wal_mode(writer, name)
        assert has_valid_index(inspector, name), "an ordinary hand-over needs no recovery"
    for name in CASES[1:]:
        assert writers_of(other, name) == ["early", "first"]
    for name in ("reading", "checkpointed"):
        other(execute, name, "begin")
        writers_of(other, name)

    writer(execute, "unsynced", "pragma synchronous = normal")
    for name in CASES:
        writer(execute, name, INSERT, "last")
    assert has_valid_index(mount.actor(), "idle")
    # The reader keeps the checkpoint partial, and SQLite does not sync such a one.
    writer(execute, "checkpointed", "pragma wal_checkpoint(passive)")
    # These indexes now rely on data that was still buffered.
    assert has_valid_index(inspector, "unsynced")
    assert has_valid_index(inspector, "checkpointed")

    with fault(mount):
        other(execute, "unopened", "pragma busy_timeout = 60000")
        writers_of(other, "unopened")
        mount.wait_expired()

        with pytest.raises(sqlite3.OperationalError, match="locked"):
            other(execute, "reading", INSERT, "from an old snapshot")
        for name in ("reading", "checkpointed"):
            other(execute, name, "rollback")
        other(close, "closing")

        found = {}
        for name in CASES:
            other(execute, name, INSERT, "other")
            found[name] = contents_of(other, name)
    assert found == {name: ["early", "first", "last", "other", 1, "ok"] for name in CASES}


@pytest.mark.parametrize("fault", [faults.pause, faults.cut])
def test_a_connection_goes_on_with_the_newer_index(cluster, fault):
    cluster.start()
    mount = cluster.mount()
    writer, other = mount.actor(), cluster.mount().actor()
    create_in_wal_mode(writer, "shop")
    writers_of(other, "shop")
    writer(execute, "shop", INSERT, "last")

    with fault(mount):
        mount.wait_expired()
        other(execute, "shop", INSERT, "other")
        writer.begin(execute, "shop", INSERT, "returned")
    writer.result()
    assert contents_of(other, "shop") == ["early", "first", "last", "other", "returned", 1, "ok"]
