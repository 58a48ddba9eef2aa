"""What the actors of test_sqlite_commit.py do. Each database has its own directory."""

import ctypes
import os
import signal
import sqlite3

INSERT = "insert into orders values (?, randomblob(700))"
connections = {}


def execute(name, sql, *values):
    if name not in connections:
        connections[name] = sqlite3.connect(f"{name}/shop.db", isolation_level=None, timeout=0)
    return [row[0] for row in connections[name].execute(sql, values)]


def close(name):
    connections.pop(name).close()


def create(name):
    os.mkdir(name)
    execute(name, "create table orders as select 'early' as who, randomblob(700) as body")


def commit(name, stop_after):
    """Commits a row under stop_at_call.c. Returns the system calls, or None if SQLite reports an error."""
    shim = ctypes.CDLL(None)
    shim.traced_calls.restype = ctypes.c_char_p
    shim.stop_after(stop_after, signal.SIGSTOP)
    try:
        execute(name, INSERT, "cut")
        return shim.traced_calls().decode().split()
    except sqlite3.DatabaseError:
        # This includes "malformed", which is how SQLite reports EIO from a read.
        return None
    finally:
        close(name)


def journal(name):
    """The journal's inode number and contents, or None."""
    try:
        with open(f"{name}/shop.db-journal", "rb") as file:
            return os.fstat(file.fileno()).st_ino, file.read()
    except FileNotFoundError:
        return None
