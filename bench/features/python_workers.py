"""The workers of `--python`. They run in the system's interpreter as an ordinary user: `-m THIS JOB`, with a `Job` as JSON."""

import contextlib
import json
import multiprocessing
import os
import random
import re
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import BinaryIO, cast

from ..processes import MIB, Failure, busy_seconds, in_processes

WORKERS = 4
BATCH = 32
FILE_SIZE = 100 << 10
# The worker's first read, which connects and is not timed.
FIRST = "first"
STREAM = "stream"
ONE_BY_ONE = "one by one"
IN_BATCHES = f"in batches of {BATCH}"
# Each file, and each MiB of the stream, is another part of this. So a check costs only a comparison.
POOL = random.Random(0).randbytes(2 * MIB)


@dataclass(frozen=True)
class Job:
    # "write", STREAM, ONE_BY_ONE or IN_BATCHES.
    work: str
    # fsspec's protocol, or None for a mount.
    protocol: str | None
    directory: str
    files: int
    stream_mebibytes: int
    seed: int = 0
    # It reads only every `step`th file of the shuffled ones, from `start` on.
    start: int = 0
    step: int = 1


@dataclass(frozen=True)
class Result:
    mebibytes: float
    seconds: float
    cpu_seconds: float
    # The most private memory of a worker, in MiB: after its first read, and after its work.
    memory_before: float
    memory_after: float


@dataclass(frozen=True)
class Moment:
    seconds: float
    cpu_seconds: float

    @classmethod
    def now(cls) -> "Moment":
        return cls(time.monotonic(), busy_seconds())


@dataclass(frozen=True)
class Share:
    """What one worker has done."""

    size: int
    began: Moment
    ended: Moment
    memory_before: float
    memory_after: float


class Mounted:
    def __init__(self) -> None:
        self.threads = ThreadPoolExecutor(BATCH)

    def open(self, path: str) -> BinaryIO:
        return open(path, "rb")

    def read(self, path: str) -> bytes:
        with self.open(path) as file:
            return file.read()

    def read_all(self, paths: list[str]) -> list[bytes]:
        return list(self.threads.map(self.read, paths))


class Fsspec:
    def __init__(self, protocol: str) -> None:
        self.fs = implementation(protocol)()

    def open(self, path: str) -> BinaryIO:
        return cast(BinaryIO, self.fs.open(path, "rb"))

    def read(self, path: str) -> bytes:
        return cast(bytes, self.fs.cat_file(path))

    def read_all(self, paths: list[str]) -> list[bytes]:
        found = self.fs.cat(paths)
        return [found[path] for path in paths]


Source = Mounted | Fsspec


def implementation(protocol: str) -> type:
    # Only this module's own interpreter has it.
    import fsspec

    return cast(type, fsspec.get_filesystem_class(protocol))


def offset_of(number: int) -> int:
    return number * 4099 % MIB


def checked_size(data: bytes, number: int, size: int) -> int:
    if len(data) != size or not POOL.startswith(data, offset_of(number)):
        raise Failure(f"file or block {number} is wrong")
    return size


def write(job: Job) -> None:
    def part(number: int, size: int) -> bytes:
        return POOL[offset_of(number) : offset_of(number) + size]

    Path(job.directory, FIRST).write_bytes(part(0, FILE_SIZE))
    for number in range(job.files):
        Path(job.directory, str(number)).write_bytes(part(number, FILE_SIZE))

    with Path(job.directory, STREAM).open("wb") as file:
        for number in range(job.stream_mebibytes):
            file.write(part(number, MIB))
        os.fsync(file.fileno())


def read_stream(job: Job, source: Source) -> int:
    with source.open(f"{job.directory}/{STREAM}") as file:
        size = sum(checked_size(file.read(MIB), number, MIB) for number in range(job.stream_mebibytes))
        if file.read(1):
            raise Failure("the stream is too long")
    return size


def read_files(job: Job, numbers: list[int], source: Source) -> int:
    def contents() -> Iterator[bytes]:
        paths = [f"{job.directory}/{number}" for number in numbers]
        if job.work == ONE_BY_ONE:
            yield from map(source.read, paths)
        else:
            for first in range(0, len(paths), BATCH):
                yield from source.read_all(paths[first : first + BATCH])

    return sum(checked_size(data, number, FILE_SIZE) for data, number in zip(contents(), numbers, strict=True))


def private_memory() -> float:
    """The MiB that this process shares with no other, which is what it adds to the machine."""
    sizes = re.findall(r"^Private_\w+: +(\d+) kB", Path("/proc/self/smaps_rollup").read_text(), re.MULTILINE)
    return sum(map(int, sizes)) / 1024


def work(job: Job, read: Callable[[Source], int], barrier: threading.Barrier) -> Share:
    def wait_for_the_others() -> None:
        # The worker that breaks it reports the cause.
        with contextlib.suppress(threading.BrokenBarrierError):
            barrier.wait()

    try:
        source: Source = Fsspec(job.protocol) if job.protocol else Mounted()
        checked_size(source.read(f"{job.directory}/{FIRST}"), 0, FILE_SIZE)
        wait_for_the_others()
        memory_before = private_memory()

        wait_for_the_others()
        began = Moment.now()
        size = read(source)
        ended = Moment.now()

        wait_for_the_others()
        memory_after = private_memory()
        wait_for_the_others()
    except BaseException:
        barrier.abort()
        raise
    return Share(size, began, ended, memory_before, memory_after)


def measure(job: Job) -> Result:
    """As in a data loader, the workers are forked after the imports."""
    if job.protocol:
        implementation(job.protocol)

    numbers = random.Random(job.seed).sample(range(job.files), job.files)[job.start :: job.step]
    reads = [partial(read_files, job, numbers[worker::WORKERS]) for worker in range(WORKERS)]
    if job.work == STREAM:
        reads = [partial(read_stream, job)]

    barrier = multiprocessing.get_context("fork").Barrier(len(reads))
    shares = in_processes([partial(work, job, read, barrier) for read in reads])

    began = min((share.began for share in shares), key=lambda moment: moment.seconds)
    ended = max((share.ended for share in shares), key=lambda moment: moment.seconds)
    return Result(
        mebibytes=sum(share.size for share in shares) / MIB,
        seconds=ended.seconds - began.seconds,
        # The kernel counts in ticks, and a tiny run may see none.
        cpu_seconds=max(ended.cpu_seconds - began.cpu_seconds, 1 / os.sysconf("SC_CLK_TCK")),
        memory_before=max(share.memory_before for share in shares),
        memory_after=max(share.memory_after for share in shares),
    )


if __name__ == "__main__":
    given = Job(**json.loads(sys.argv[1]))
    if given.work == "write":
        write(given)
    else:
        print(json.dumps(asdict(measure(given))))
