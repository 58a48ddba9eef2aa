"""The network round trips that common operations wait for.

Each operation is timed at two round-trip times. The slope of its median latency is the number of sequential round trips, including
those between servers. Parallel requests count once, and background requests count only if a later operation waits for them.
Operations repeat without pauses, as on a busy mount.
"""

import fcntl
import itertools
import os
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from .. import table
from ..processes import in_process
from ..turn import Suite, Turn

RTTS_US = (2000, 12000)
BLOCK = b"x" * 4096
LARGE_FILE_BYTES = 4 << 20


class Stopwatch:
    """The latencies of all operations at one round-trip time."""

    def __init__(self, samples: int) -> None:
        self.samples = samples
        self.latencies: dict[str, list[float]] = defaultdict(list)

    @contextmanager
    def __call__(self, name: str) -> Iterator[None]:
        began = time.monotonic()
        yield
        self.latencies[name].append(time.monotonic() - began)


@contextmanager
def opened(path: str, flags: int) -> Iterator[int]:
    fd = os.open(path, flags, 0o644)
    try:
        yield fd
    finally:
        os.close(fd)


def write(path: str, content: bytes = BLOCK, sync: bool = False) -> None:
    with opened(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC) as fd:
        os.write(fd, content)
        if sync:
            os.fsync(fd)


def read(path: str) -> None:
    with opened(path, os.O_RDONLY) as fd:
        os.read(fd, len(BLOCK))


def prepare_cold(directory: str) -> None:
    """Each file has its own directory, so that no operation prefetches for another."""
    for name in ("stat", "read", "list", "large"):
        os.makedirs(f"{directory}/{name}")
        write(f"{directory}/{name}/file", os.urandom(LARGE_FILE_BYTES) if name == "large" else BLOCK, sync=True)


def cold(timed: Stopwatch, directory: str) -> None:
    """The mount has looked up the directory, and nothing in it."""
    os.stat(f"{directory}/stat")
    with timed("stat_cold"):
        os.stat(f"{directory}/stat/file")
    os.stat(f"{directory}/read")
    with timed("open_read_cold"):
        read(f"{directory}/read/file")
    with timed("open_read_warm"):
        read(f"{directory}/read/file")
    os.stat(f"{directory}/list")
    with timed("readdir_cold"):
        os.listdir(f"{directory}/list")
    with opened(f"{directory}/large/file", os.O_RDONLY) as fd:
        os.pread(fd, len(BLOCK), LARGE_FILE_BYTES * 3 // 4)
        with timed("rand_read_4k_cold"):
            os.pread(fd, len(BLOCK), LARGE_FILE_BYTES // 4)


def private(timed: Stopwatch, directory: str) -> None:
    """Only one mount uses the directory."""

    def repeat(name: str, operation: Callable[[int], object]) -> None:
        # The first call is not timed: it may wait for the previous operation's background requests.
        operation(timed.samples)
        for number in range(timed.samples):
            with timed(name):
                operation(number)

    def write_fsync(_: int) -> None:
        os.pwrite(fd, BLOCK, 0)
        os.fsync(fd)

    def lock_unlock(_: int) -> None:
        fcntl.lockf(fd, fcntl.LOCK_EX)
        fcntl.lockf(fd, fcntl.LOCK_UN)

    os.mkdir(directory)
    repeat("create_write_fsync", lambda number: write(f"{directory}/synced{number}", sync=True))
    repeat("create_write", lambda number: write(f"{directory}/{number}"))
    repeat("overwrite_own", lambda number: write(f"{directory}/{number}"))
    with opened(f"{directory}/0", os.O_RDWR) as fd:
        repeat("write_fsync", write_fsync)
        repeat("ftruncate", lambda number: os.ftruncate(fd, (number + 2) * len(BLOCK)))
        repeat("lock_unlock", lock_unlock)
    repeat("mkdir", lambda number: os.mkdir(f"{directory}/directory{number}"))
    repeat("rename", lambda number: os.rename(f"{directory}/{number}", f"{directory}/renamed{number}"))
    repeat("unlink", lambda number: os.unlink(f"{directory}/renamed{number}"))


def handoff(timed: Stopwatch, first: str, second: str) -> None:
    """The steps of the row `handoff` of `two_mounts`."""
    for number in range(timed.samples):
        with timed("handoff_write"):
            write(f"{first}/{number}")
        with timed("handoff_read"):
            read(f"{second}/{number}")
        with timed("handoff_unlink"):
            os.unlink(f"{second}/{number}")
        with timed("handoff_stat"):
            os.path.exists(f"{first}/{number}")


def foreign_files(timed: Stopwatch, first: str, second: str) -> None:
    """The second mount uses files that the first has written."""
    for name, operation in (("stat_others", os.stat), ("overwrite_others", write), ("remove_others", os.unlink)):
        os.mkdir(f"{first}/{name}")
        for number in range(timed.samples):
            write(f"{first}/{name}/{number}", sync=number == timed.samples - 1)
        for number in range(timed.samples):
            with timed(name):
                operation(f"{second}/{name}/{number}")


def shared_files(timed: Stopwatch, first: str, second: str) -> None:
    """The mounts take turns on a file that both have open."""
    write(f"{first}/log")
    with opened(f"{first}/log", os.O_WRONLY | os.O_APPEND) as one, opened(f"{second}/log", os.O_WRONLY | os.O_APPEND) as other:
        for fd in (one, other) * timed.samples:
            with timed("shared_append"):
                os.write(fd, BLOCK[:100])
    write(f"{first}/counter", BLOCK[:12])
    with opened(f"{first}/counter", os.O_RDWR) as one, opened(f"{second}/counter", os.O_RDWR) as other:
        for fd in (one, other) * timed.samples:
            with timed("shared_lock"):
                fcntl.lockf(fd, fcntl.LOCK_EX)
            with timed("shared_read_write"):
                os.pwrite(fd, os.pread(fd, 12, 0), 0)
            with timed("shared_unlock"):
                fcntl.lockf(fd, fcntl.LOCK_UN)


def time_all(first: str, second: str, samples: int) -> Stopwatch:
    timed = Stopwatch(samples)
    for number in range(samples):
        cold(timed, f"{first}/cold{number}")
    private(timed, f"{first}/private")

    for scenario in (handoff, foreign_files, shared_files):
        os.mkdir(f"{first}/{scenario.__name__}")
        scenario(timed, f"{first}/{scenario.__name__}", f"{second}/{scenario.__name__}")
    return timed


def measure(turn: Turn) -> None:
    samples = turn.options.amount(5, 3, 1)
    home = turn.make_home("round-trips")
    first, second = (turn.system.mount(name) for name in ("first", "second"))
    for rtt_us, number in itertools.product(RTTS_US, range(samples)):
        in_process(partial(prepare_cold, f"{first.path}/{home}/{rtt_us}/cold{number}"), turn.user)
    first.forget()

    def at(rtt_us: int) -> tuple[float, Stopwatch]:
        rtt_s = turn.system.site.set_round_trip(rtt_us)
        work = partial(time_all, f"{first.path}/{home}/{rtt_us}", f"{second.path}/{home}/{rtt_us}", samples)
        return rtt_s, in_process(work, turn.user)

    (near_s, near), (far_s, far) = map(at, RTTS_US)
    turn.record("network_rtt_low", 1000 * near_s, "rtt-ms")
    turn.record("network_rtt_high", 1000 * far_s, "rtt-ms")
    for operation, latencies in near.latencies.items():
        slope = (statistics.median(far.latencies[operation]) - statistics.median(latencies)) / (far_s - near_s)
        turn.record(operation, round(max(0, slope), 1), "round-trips")


SUITE = Suite(measure, table.by_system, packages={"cc": "gcc"}, rounds=1, needs_new_cluster=True)
