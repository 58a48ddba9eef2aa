"""All mounts draw consecutive numbers from one SQLite database: with default settings, and in WAL mode."""

import itertools
import sqlite3
import time
from contextlib import closing

from .program import CommandError, Program, double_winners, losses


class Sqlite(Program):
    name = "sqlite"
    # SQLite reports EIO from a read as "malformed". Real damage remains for the check to find.
    errors = (sqlite3.DatabaseError,)
    takes_locks = True
    rest_seconds = 2

    def connect(self):
        return closing(sqlite3.connect(self.directory / "tickets.db", isolation_level=None, timeout=30))

    def prepare(self):
        with self.connect() as database:
            database.execute("create table tickets (number integer primary key, id unique, body)")

    def step(self):
        with self.connect() as database:
            for _ in range(self.random.randint(1, 3)):
                self.draw(database)

    def draw(self, database):
        ticket = next(self.ids)
        database.execute("begin immediate")
        [[number]] = database.execute("select coalesce(max(number), 0) + 1 from tickets")
        self.record.busy()
        time.sleep(self.random.uniform(0, 0.1))
        database.execute("insert into tickets values (?, ?, randomblob(700))", (number, ticket))
        database.execute("commit")
        self.record_commit(ticket, number)

    def record_commit(self, ticket, number):
        # SQLite commits by removing its journal, and does not sync that. Only the next commit does.
        self.record.synced()
        self.record.acknowledged(ticket)
        self.record.add("won", number)

    def check(self, events):
        yield from double_winners(events)
        with self.connect() as database:
            yield from losses(events, {row[0] for row in database.execute("select id, body from tickets")})
            for [line] in database.execute("pragma integrity_check"):
                if line != "ok":
                    yield f"damaged: {line}"


class SqliteWal(Sqlite):
    """All mounts map the same index. A lost lock ends a process by SIGBUS, so each step has its own."""

    name = "wal"
    errors = (CommandError,)

    def prepare(self):
        super().prepare()
        with self.connect() as database:
            assert database.execute("pragma journal_mode = wal").fetchall() == [("wal",)]

    def step(self):
        step = next(self.ids)
        self.in_child(lambda: self.draw_some(step), Sqlite.errors)

    def draw_some(self, step):
        self.ids = (f"{step}.{number}" for number in itertools.count())
        self.random.seed(step)
        super().step()

    def record_commit(self, ticket, number):
        """A commit syncs the log."""
        self.record.acknowledged(ticket)
        self.record.add("won", number)
        self.record.synced()
