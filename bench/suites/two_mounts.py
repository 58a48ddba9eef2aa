"""Two mounts work on the same files.

Each workload gives three rows: its rate, NAME_wrong (stale or otherwise wrong results) and NAME_slowest (its slowest call).
Preparing files and verifying them through the other mount are not timed. Fairness has further rows: NAME_listings is the
watcher's rate, and NAME_share is the slower mount's share of the work, at best 50 %.
"""

import ctypes
import fcntl
import multiprocessing
import os
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import ParamSpec, TypeVar

from .. import table
from ..processes import MIB, in_process, in_processes
from ..turn import Suite, Turn

STRIPES_PER_MOUNT = 256
# The size of the files that are removed or overwritten.
FILE_BYTES = 4096
# watched_create keeps this many files.
WINDOW = 100
# Progress of watched_create's writer, in memory shared with the forked watcher.
CREATED = multiprocessing.RawValue(ctypes.c_long, 0)
REMOVED = multiprocessing.RawValue(ctypes.c_long, 0)

Arguments = ParamSpec("Arguments")
Returned = TypeVar("Returned")


@dataclass
class Limits:
    seconds: float = 4
    # The files that are removed or overwritten.
    files: int = 1000
    # The files that exist before the first `ls -l`.
    listed_files: int = 3000


# Set in each workload's own process, from which its jobs inherit it.
LIMITS = Limits()


@dataclass
class Tally:
    done: int = 0
    wrong: int = 0
    slowest: float = 0
    seconds: float = 0
    done_by_job: list[int] = field(default_factory=list)
    # Further rows: the name's suffix -> value and unit.
    fairness: dict[str, tuple[float, str]] = field(default_factory=dict)

    def call(self, function: Callable[Arguments, Returned], *args: Arguments.args, **kwargs: Arguments.kwargs) -> Returned:
        began = time.monotonic()
        try:
            return function(*args, **kwargs)
        finally:
            self.slowest = max(self.slowest, time.monotonic() - began)

    def write(self, path: str, data: bytes, sync: bool = False) -> None:
        fd = self.call(os.open, path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644)
        self.wrong += self.call(os.write, fd, data) != len(data)
        if sync:
            self.call(os.fsync, fd)
        self.call(os.close, fd)

    def rounds(self, limit: int = sys.maxsize) -> Iterator[int]:
        began, number = time.monotonic(), 0
        while self.seconds < LIMITS.seconds and number < limit:
            yield number
            number += 1
            self.seconds = time.monotonic() - began

    def verify(self, directory: str, expected: dict[str, bytes]) -> None:
        """Counts the files that are missing, unexpected or different."""
        unexpected_or_missing = set(os.listdir(directory)) ^ expected.keys()
        self.wrong += len(unexpected_or_missing | {name for name, data in expected.items() if read(f"{directory}/{name}") != data})

    def report_share(self) -> None:
        self.fairness["share"] = 100 * min(self.done_by_job) / self.done, "%"

    def record(self, turn: Turn, name: str, unit: str) -> None:
        turn.record(name, self.done / self.seconds, unit)
        for suffix, figure in self.fairness.items():
            turn.record(f"{name}_{suffix}", *figure)
        turn.record(f"{name}_wrong", self.wrong, table.WRONG)
        turn.record(f"{name}_slowest", 1000 * self.slowest, "max-ms")


def content(number: int, size: int = 1000, fill: bytes = b"x") -> bytes:
    return (b"%d" % number).ljust(size, fill)


def read(path: str) -> bytes:
    """A missing file reads as empty, which no workload expects."""
    try:
        with open(path, "rb") as file:
            return file.read()
    except FileNotFoundError:
        return b""


def in_parallel(*jobs: Callable[[], Tally]) -> Tally:
    began = time.monotonic()
    tallies = in_processes(jobs)
    done = [each.done for each in tallies]
    return Tally(sum(done), sum(each.wrong for each in tallies), max(each.slowest for each in tallies), time.monotonic() - began, done)


def handoff(first: str, second: str) -> Tally:
    """The first mount writes a file, the second reads and removes it, and the first must see that it is gone."""
    tally = Tally()
    for number in tally.rounds():
        tally.write(f"{first}/f{number}", content(number))
        try:
            with tally.call(open, f"{second}/f{number}", "rb") as file:
                tally.wrong += tally.call(file.read) != content(number)
                tally.call(file.close)
            tally.call(os.unlink, f"{second}/f{number}")
            tally.wrong += tally.call(os.path.exists, f"{first}/f{number}")
        except FileNotFoundError:
            tally.wrong += 1
        tally.done += 1
    return tally


def churn(directory: str, worker: int) -> Tally:
    tally = Tally()
    for number in tally.rounds():
        name = f"{directory}/{worker}.{number}"
        try:
            tally.call(os.close, tally.call(os.open, name, os.O_CREAT | os.O_EXCL | os.O_WRONLY))
            tally.call(os.rename, name, name + "r")
            tally.call(os.unlink, name + "r")
            tally.done += 3
        except (FileExistsError, FileNotFoundError):
            tally.wrong += 1
    return tally


def one_directory(first: str, second: str, processes: int = 2) -> Tally:
    """Some processes on each mount create, rename and remove files in one directory, which must be empty afterwards."""
    tally = in_parallel(*(partial(churn, directory, worker) for worker, directory in enumerate([first, second] * processes)))
    for directory in (first, second):
        tally.verify(directory, {})
    return tally


def create(directory: str) -> Tally:
    tally = Tally()
    for number in tally.rounds():
        tally.write(f"{directory}/f{number}", content(number))
        CREATED.value = tally.done = number + 1
        if number >= WINDOW:
            tally.call(os.unlink, f"{directory}/f{number - WINDOW}")
            REMOVED.value += 1
    return tally


def watch(directory: str) -> Tally:
    """A listing must have every file that existed throughout the call, once, and none that was removed before it."""
    tally = Tally()
    for _ in tally.rounds():
        created, removed = CREATED.value, REMOVED.value
        names = tally.call(os.listdir, directory)
        # The removal of the next file may be under way.
        required = range(REMOVED.value + 1, created)
        listed = {int(name[1:]) for name in names}
        tally.wrong += len(listed) != len(names) or not listed.issuperset(required) or min(listed, default=removed) < removed
        tally.done += 1
        time.sleep(0.01)
    return tally


def watched_create(first: str, second: str) -> Tally:
    """The first mount creates files in a directory that the second lists every 10 ms."""
    tally = in_parallel(partial(create, first), partial(watch, second))
    tally.done, listings = tally.done_by_job
    tally.fairness["listings"] = listings / tally.seconds, "listings/s"
    tally.verify(second, {f"f{number}": content(number) for number in range(tally.done)[-WINDOW:]})
    return tally


def fill(directory: str) -> Tally:
    tally = Tally()
    for number in tally.rounds():
        tally.write(f"{directory}/new{number}", content(number))
        tally.done += 1
        time.sleep(0.005)
    return tally


def list_long(directory: str) -> Tally:
    tally = Tally()
    for _ in tally.rounds():
        lines = tally.call(subprocess.check_output, ["ls", "-l", directory]).count(b"\n")
        tally.wrong += lines <= LIMITS.listed_files
        tally.done += lines - 1
    return tally


def list_while_filled(writer: str, reader: str) -> Tally:
    for number in range(LIMITS.listed_files):
        Tally().write(f"{writer}/f{number}", content(number), sync=number == LIMITS.listed_files - 1)
    tally = in_parallel(partial(fill, writer), partial(list_long, reader))
    created, tally.done = tally.done_by_job
    tally.fairness["creates"] = created / LIMITS.seconds, "files/s"
    return tally


def ls_l_others(first: str, second: str) -> Tally:
    """The second mount repeats `ls -l` of thousands of files, to which the first adds one every 5 ms."""
    return list_while_filled(writer=first, reader=second)


def ls_l_own(first: str, _: str) -> Tally:
    """The same on one mount."""
    return list_while_filled(writer=first, reader=first)


def log_line(worker: int, number: int) -> bytes:
    return b"%d %d %s\n" % (worker, number, b"x" * 80)


def append(directory: str, worker: int) -> Tally:
    tally = Tally()
    fd = tally.call(os.open, f"{directory}/log", os.O_WRONLY | os.O_APPEND)
    for number in tally.rounds():
        tally.call(os.write, fd, log_line(worker, number))
        tally.done += 1
    tally.call(os.close, fd)
    return tally


def wrong_lines(log: bytes, counts: list[int]) -> int:
    """The lines that are lost, torn or duplicated; if there are none, the writers whose lines are out of order."""
    lines = log.splitlines(keepends=True)
    written = [[log_line(worker, number) for number in range(count)] for worker, count in enumerate(counts)]
    found, expected = Counter(lines), Counter(line for own in written for line in own)
    reordered = sum([line for line in lines if line.startswith(b"%d " % worker)] != own for worker, own in enumerate(written))
    return max((expected - found).total(), (found - expected).total()) or reordered


def shared_log(first: str, second: str) -> Tally:
    """Both mounts append lines to one file, and must read the same log afterwards."""
    Tally().write(f"{first}/log", b"")
    tally = in_parallel(partial(append, first, 0), partial(append, second, 1))
    logs = {read(f"{directory}/log") for directory in (first, second)}
    tally.wrong += max(wrong_lines(log, tally.done_by_job) for log in logs) or len(logs) - 1
    tally.report_share()
    return tally


def stamped(block: bytearray, stripe: int) -> bytearray:
    block[:8] = block[-8:] = b"%8d" % stripe
    return block


def write_stripes(directory: str, worker: int, block: bytearray) -> Tally:
    tally = Tally()
    fd = tally.call(os.open, f"{directory}/checkpoint", os.O_WRONLY)
    for number in tally.rounds(STRIPES_PER_MOUNT):
        stripe = 2 * number + worker
        tally.call(os.pwrite, fd, stamped(block, stripe), stripe * MIB)
        tally.done += 1
    tally.call(os.fsync, fd)
    tally.call(os.close, fd)
    return tally


def shared_stripes(first: str, second: str) -> Tally:
    """The mounts write alternating stripes of 1 MiB to one file, and sync it."""
    Tally().write(f"{first}/checkpoint", b"")
    blocks = [bytearray(os.urandom(MIB)) for _ in range(2)]
    tally = in_parallel(partial(write_stripes, first, 0, blocks[0]), partial(write_stripes, second, 1, blocks[1]))
    for worker, other_mount in enumerate((second, first)):
        with open(f"{other_mount}/checkpoint", "rb") as file:
            for stripe in range(worker, 2 * tally.done_by_job[worker], 2):
                tally.wrong += os.pread(file.fileno(), MIB, stripe * MIB) != stamped(blocks[worker], stripe)
    return tally


def counter_value(data: bytes) -> int:
    """A damaged counter restarts at 0, so its updates count as lost."""
    return int(data) if data.strip().isdigit() else 0


def increment(directory: str) -> Tally:
    tally = Tally()
    fd = tally.call(os.open, f"{directory}/counter", os.O_RDWR)
    for _ in tally.rounds():
        tally.call(fcntl.lockf, fd, fcntl.LOCK_EX)
        data = tally.call(os.pread, fd, 12, 0)
        value = counter_value(data)
        tally.wrong += data != b"%12d" % value
        tally.call(os.pwrite, fd, b"%12d" % (value + 1), 0)
        tally.call(fcntl.lockf, fd, fcntl.LOCK_UN)
        tally.done += 1
    tally.call(os.close, fd)
    return tally


def locked_counter(first: str, second: str) -> Tally:
    """Both mounts increment a counter under a POSIX lock. No update may be lost."""
    Tally().write(f"{first}/counter", b"%12d" % 0)
    tally = in_parallel(partial(increment, first), partial(increment, second))
    tally.wrong += max(abs(tally.done - counter_value(read(f"{directory}/counter"))) for directory in (first, second))
    tally.report_share()
    return tally


def populate(directory: str) -> dict[str, bytes]:
    files = {f"f{number}": content(number, FILE_BYTES) for number in range(LIMITS.files)} | {"synced": b"x"}
    for name, data in files.items():
        Tally().write(f"{directory}/{name}", data, sync=name == "synced")
    return files


def remove_others(first: str, second: str) -> Tally:
    """The second mount removes files that the first has written."""
    files, tally = populate(first), Tally()
    for number in tally.rounds(LIMITS.files):
        tally.call(os.unlink, f"{second}/f{number}")
        del files[f"f{number}"]
        tally.done += 1
    tally.wrong += sum(os.path.exists(f"{first}/f{number}") for number in reversed(range(tally.done)))
    tally.verify(first, files)
    return tally


def overwrite(files: dict[str, bytes], writer: str, reader: str) -> Tally:
    tally = Tally()
    for number in tally.rounds(LIMITS.files):
        files[f"f{number}"] = data = content(number, FILE_BYTES, b"y")
        tally.write(f"{writer}/f{number}", data)
        tally.done += 1
    # The latest writes are the most likely to read stale.
    tally.verify(reader, dict(reversed(files.items())))
    return tally


def overwrite_others(first: str, second: str) -> Tally:
    """The second mount overwrites files that the first has written, with O_TRUNC."""
    return overwrite(populate(first), writer=second, reader=first)


def overwrite_own(first: str, second: str) -> Tally:
    """The first mount overwrites its own files, with O_TRUNC."""
    return overwrite(populate(first), writer=first, reader=second)


WORKLOADS: dict[Callable[[str, str], Tally], str] = {
    handoff: "rounds/s",
    one_directory: "calls/s",
    watched_create: "files/s",
    ls_l_others: "files/s",
    ls_l_own: "files/s",
    shared_log: "lines/s",
    shared_stripes: "MiB/s",
    locked_counter: "rounds/s",
    remove_others: "files/s",
    overwrite_others: "files/s",
    overwrite_own: "files/s",
}


def run(workload: Callable[[str, str], Tally], limits: Limits, first: str, second: str) -> Tally:
    vars(LIMITS).update(vars(limits))
    CREATED.value = REMOVED.value = 0

    os.mkdir(first)
    tally = workload(first, second)
    # A mount with a stale cache may also fail to remove the files.
    shutil.rmtree(first, ignore_errors=tally.wrong > 0)
    return tally


def measure(turn: Turn) -> None:
    limits = turn.options.amount(Limits(), Limits(seconds=2), Limits(0.2, 10, 10))
    home = turn.make_home("two-mounts")
    mounts = [turn.system.mount(name).path for name in ("first", "second")]

    for workload, unit in WORKLOADS.items():
        name = workload.__name__
        if not turn.options.wants(name):
            continue

        with turn.attempt(name):
            first, second = (f"{mount}/{home}/{name}" for mount in mounts)
            in_process(partial(run, workload, limits, first, second), turn.user).record(turn, name, unit)


SUITE = Suite(measure, table.by_system, rows=tuple(workload.__name__ for workload in WORKLOADS), needs_new_cluster=True)
