"""Each worker writes small files, renames some and removes others, and never syncs.

What `close`, `rename` and `unlink` have acknowledged must survive even a kill of the mount.
"""

import os

from ..record import of_kind, promised
from .program import Program, losses


def body_of(file):
    return f"{file}\n".encode() * 100


class ClosedFiles(Program):
    name = "closed"
    meets_every_kill = True

    def prepare(self):
        pass

    def step(self):
        # A directory that no other mount uses lets all these calls return early.
        own = self.directory / self.writer
        own.mkdir(exist_ok=True)
        for _ in range(self.random.randint(1, 5)):
            self.write(own, next(self.ids))
        self.record.busy(lambda: self.write(own, next(self.ids)))

    def write(self, directory, file):
        (directory / file).write_bytes(body_of(file))
        self.record.acknowledged(file)
        self.record.synced()

        fate = self.random.random()
        if fate < 0.4:
            os.rename(directory / file, directory / f"{file}~")
            self.record.add("renamed", file)
        elif fate < 0.5:
            self.record.add("removing", file)
            os.unlink(directory / file)
            self.record.add("removed", file)

    def check(self, events):
        paths = {path.name: path for path in self.directory.glob("*/*")}
        files = {name.removesuffix("~"): path for name, path in paths.items()}
        yield from losses(events, files.keys() | {event.value for event in of_kind(events, "removing")})
        yield from (f"lost rename: {event}" for event in of_kind(events, "renamed") if event.value in paths)
        yield from (f"lost removal: {event}" for event in of_kind(events, "removed") if event.value in files)

        for event in promised(events):
            if event.value in files and files[event.value].read_bytes() != body_of(event.value):
                yield f"damaged: {event.value}"
