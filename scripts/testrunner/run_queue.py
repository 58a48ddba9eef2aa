"""Holds parts back while the machine is overloaded.

The recorded loads are too low on a slower machine. More parts would end no sooner there, and would miss their timers.
"""

import contextlib
import os
import time
from pathlib import Path

# Runnable threads for each processor.
THREADS_MAX = 4
# What a part is taken to add until the samples show it.
THREADS_OF_PART = 2
SAMPLE_SECONDS = 0.25
SAMPLE_WEIGHT = 0.05


def runnable_threads() -> int:
    """Those of the whole machine, without the background parts, which delay nothing."""
    count = int(Path("/proc/loadavg").read_text().split()[3].partition("/")[0])
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        # It may end meanwhile.
        with contextlib.suppress(OSError):
            if os.sched_getscheduler(int(pid)) == os.SCHED_IDLE:
                count -= sum(stat.read_bytes().rpartition(b") ")[2].startswith(b"R") for stat in Path("/proc", pid).glob("task/*/stat"))
    return count


class RunQueue:
    """A moving average of the runnable threads."""

    def __init__(self) -> None:
        self.length = 0.0
        self.limit = THREADS_MAX * (os.cpu_count() or 1)
        self.sampled_at = time.monotonic()

    def sample(self) -> None:
        if time.monotonic() >= self.sampled_at + SAMPLE_SECONDS:
            self.sampled_at = time.monotonic()
            self.length += SAMPLE_WEIGHT * (runnable_threads() - self.length)

    def add_part(self) -> None:
        self.length += THREADS_OF_PART

    def is_long(self) -> bool:
        return self.length > self.limit
