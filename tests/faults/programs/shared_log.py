"""All mounts append lines to one file that they keep open. A line is acknowledged when its write returns."""

import os
import time
import zlib
from collections import defaultdict

from ..record import promised
from .program import Program, losses


def line_of(name):
    return f"{name} {'x' * (zlib.crc32(name.encode()) % 200)}\n".encode()


class SharedLog(Program):
    name = "log"
    fd = None

    def prepare(self):
        (self.directory / "log").touch()

    def step(self):
        if self.fd is None:
            self.fd = os.open(self.directory / "log", os.O_WRONLY | os.O_APPEND)

        # A burst lets the mount keep the lease and buffer.
        for _ in range(self.random.randint(1, 12)):
            name = next(self.ids)
            assert os.write(self.fd, line_of(name)) == len(line_of(name)), f"{name} was written in part"
            self.record.acknowledged(name)
            self.record.busy()
            time.sleep(0.02)

        if self.random.random() < 0.2:
            os.fsync(self.fd)
            self.record.synced()

    def check(self, events):
        positions = {}
        for position, line in enumerate((self.directory / "log").read_bytes().splitlines(keepends=True)):
            name = line.partition(b" ")[0].decode(errors="replace")
            if line != line_of(name):
                yield f"damaged: line {position} is {line[:80]}"
            elif positions.setdefault(name, position) != position:
                yield f"duplicate: {name}"
        yield from losses(events, positions)

        previous = defaultdict(int)
        for event in promised(events):
            position = positions.get(event.value, previous[event.writer])
            if position < previous[event.writer]:
                yield f"out of order: {event.value}"
            previous[event.writer] = position
