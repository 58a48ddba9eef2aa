"""Holds parts back while the machine is overloaded.

The recorded loads are too low on a slower machine. More parts would end no sooner there, and would miss their timers.
"""

import os
from pathlib import Path

# Runnable threads for each processor. Background parts count too.
THREADS_MAX = 6
# What a part is taken to add until the samples show it.
THREADS_OF_PART = 2
# The weight of a sample. The scheduler takes twenty in a second.
WEIGHT = 0.01


def runnable_threads() -> int:
    return int(Path("/proc/loadavg").read_text().split()[3].partition("/")[0])


class RunQueue:
    """A moving average of the whole machine's runnable threads."""

    def __init__(self) -> None:
        self.length = 0.0

    def sample(self, threads: int) -> None:
        self.length += WEIGHT * (threads - self.length)

    def add_part(self) -> None:
        self.length += THREADS_OF_PART

    def is_long(self) -> bool:
        return self.length > THREADS_MAX * (os.cpu_count() or 1)
