"""All mounts add entries to one list, under a lock on another file. Each addition replaces the whole list."""

import fcntl
import os

from harness import calls

from .program import Program, double_winners, losses


class LockFile(Program):
    name = "lockfile"
    takes_locks = True
    rest_seconds = 2

    def prepare(self):
        for name in ("lock", "list"):
            (self.directory / name).touch()

    def step(self):
        with open(self.directory / "lock", "r+b") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            self.add_entry()

    def add_entry(self):
        entry = next(self.ids)
        entries = [*(self.directory / "list").read_text().split(), entry]
        self.record.busy()

        draft = self.directory / f"draft-{self.writer}"
        calls.write_synced(draft, "\n".join(entries).encode())
        directory = os.open(self.directory, os.O_RDONLY)
        try:
            os.rename(draft, self.directory / "list")
            os.fsync(directory)
        finally:
            os.close(directory)

        self.record.acknowledged(entry)
        self.record.add("won", len(entries))
        self.record.synced()

    def check(self, events):
        yield from double_winners(events)
        yield from losses(events, set((self.directory / "list").read_text().split()))
