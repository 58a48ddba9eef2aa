"""What a second mount costs the first: in one directory, in separate ones, in one file, and beside a stream."""

import itertools
import os
import statistics
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TypeVar

from .. import table
from ..processes import MIB, busy_seconds, in_processes, seconds_of
from ..shell import Shell
from ..systems.dfs import Dfs
from ..systems.system import Mount
from ..turn import Suite, Turn
from . import two_mounts

Result = TypeVar("Result")


def use_own_files(directory: Path, count: int) -> int:
    """Returns the number of calls."""
    directory.mkdir(exist_ok=True)
    names = [f"{directory}/{number}" for number in range(count)]
    for name in names:
        with open(name, "wb", buffering=0) as file:
            file.write(bytes(4096))
    for name in names:
        os.stat(name)
        os.rename(name, name + "r")
    for name in names:
        os.unlink(name + "r")
    return 4 * count


def alternate(path: Path, writer: int, seconds: float) -> int:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
    done = 0
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        os.pwrite(descriptor, bytes([writer]) * 4096, (2 * (done % 64) + writer) * 4096)
        done += 1
    os.close(descriptor)
    return done


def stream(path: Path, seconds: float) -> dict[str, list[float]]:
    began = time.monotonic()
    block = b"\1" * MIB
    written = 0
    with open(path, "wb", buffering=0) as file:
        while time.monotonic() - began < seconds:
            written += file.write(block)
    return {"stream": [written / MIB / (time.monotonic() - began)]}


def ls(*arguments: str | Path) -> None:
    subprocess.run(["/bin/ls", *arguments], stdout=subprocess.DEVNULL, check=True)


def watch_stream(path: Path, local: Path, seconds: float) -> dict[str, list[float]]:
    """The latencies of looking at a stream. A local directory and a sleep show how busy the machine is."""
    looks: dict[str, Callable[[], object]] = {
        "ls_l_of_stream": partial(ls, "-l", path),
        "list_and_stat_of_stream": lambda: [os.lstat(entry) for entry in path.parent.iterdir()],
        "ls_l_of_local_dir": partial(ls, "-l", local),
    }
    times: dict[str, list[float]] = {name: [] for name in [*looks, "late_after_sleep"]}
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        times["late_after_sleep"].append(seconds_of(partial(time.sleep, 0.1)) - 0.1)
        for name, look in looks.items():
            times[name].append(seconds_of(look))
    return times


def warm(top: Path, repeats: int) -> tuple[float, float]:
    """The seconds of an `ls -lR`, and the rate of `stat`."""
    files = [os.path.join(place, name) for place, _, names in os.walk(top) for name in names]

    def stat_all() -> None:
        for file in files:
            os.stat(file)

    stat_all()
    listing = statistics.median(seconds_of(partial(ls, "-lR", top)) for _ in range(repeats))
    return listing, len(files) / statistics.median(seconds_of(stat_all) for _ in range(repeats))


class Shared:
    def __init__(self, turn: Turn) -> None:
        self.turn = turn
        self.mounts = [turn.system.mount(name) for name in ("first", "second")]
        home = turn.make_home("shared")
        self.tops = [mount.path / home for mount in self.mounts]
        self.shell = Shell(turn.user, self.tops[0])
        self.seconds = turn.options.amount(20, 4, 0.2)
        self.files = turn.options.amount(10_000, 2000, 20)
        self.repeats = turn.options.amount(3, 1, 1)

    def at_once(self, *jobs: Callable[[], Result]) -> list[Result]:
        return in_processes(jobs, self.turn.user)

    def count_requests(self, name: str, mount: Mount, work: Callable[[], Result]) -> Result:
        system = self.turn.system
        before = system.requests(mount) if isinstance(system, Dfs) else 0
        (result,) = self.at_once(work)
        if isinstance(system, Dfs):
            self.turn.record(name, system.requests(mount) - before, "messages")
        return result

    def one_directory(self) -> None:
        workload = partial(two_mounts.one_directory, processes=4)
        for name, other in (("one_dir_one_mount", self.tops[0]), ("one_dir_two_mounts", self.tops[1])):
            directories = [f"{top}/{name}" for top in (self.tops[0], other)]
            (tally,) = self.at_once(partial(two_mounts.run, workload, two_mounts.Limits(self.seconds), *directories))
            tally.record(self.turn, name, "calls/s")

    def apart(self) -> None:
        costs: dict[int, list[float]] = {1: [], 2: []}
        for _ in range(1 + 2 * self.repeats):
            for mounts, own in costs.items():
                jobs = [partial(use_own_files, self.tops[job % mounts] / f"own.{mounts}.{job}", self.files // 2) for job in range(2)]
                before = busy_seconds()
                calls = sum(self.at_once(*jobs))
                own.append(1e6 * (busy_seconds() - before) / calls)

        # The first time, nobody has leases yet.
        one, two = (statistics.median(own[1:]) for own in costs.values())
        self.turn.record("apart_one_mount_cpu", one, "us/op")
        self.turn.record("apart_two_mounts_cpu", two, "us/op")

    def two_writers(self) -> None:
        done = self.at_once(*(partial(alternate, top / "both", writer, self.seconds) for writer, top in enumerate(self.tops)))
        self.turn.record("two_writers_4k", sum(done) / self.seconds, "writes/s")
        self.turn.record("two_writers_4k_slower", min(done) / self.seconds, "writes/s")

    def beside_a_stream(self) -> None:
        seconds = min(self.seconds, 4)
        written, seen = (top / "looked/stream" for top in self.tops)
        write = partial(stream, written, seconds)
        watch = partial(watch_stream, seen, self.turn.inputs, 0.9 * seconds)

        samples: dict[str, list[float]] = defaultdict(list)
        for _, (title, jobs) in itertools.product(range(self.repeats), [("stream_alone", [write]), ("stream_looked_at", [write, watch])]):
            # Otherwise a stream would pay for what the last one left to be written.
            self.shell("mkdir -p looked; rm -f looked/stream; touch looked/stream; sync looked; sync")
            for result in self.at_once(*jobs):
                for name, values in result.items():
                    samples[title if name == "stream" else name] += values

        for name, values in samples.items():
            if name.startswith("stream_"):
                self.turn.record(name, statistics.median(values), "MiB/s")
                continue
            values.sort()
            for percent in (50, 90, 99):
                self.turn.record(f"{name}_p{percent}", 1000 * values[len(values) * percent // 100], "ms")
            self.turn.record(f"{name}_max", 1000 * values[-1], "max-ms")

    def another_mounts_files(self) -> None:
        self.shell(f"mkdir made; cd made; seq -w {self.files} | xargs touch")
        name = f"ls_l_of_{self.files}"
        listing = partial(seconds_of, partial(ls, "-l", self.tops[1] / "made"))
        self.turn.record(name, self.count_requests(f"{name}_messages", self.mounts[1], listing), "s")

    def cached(self) -> None:
        files = min(self.files // 20, 100)
        self.shell(f"for number in $(seq 20); do mkdir -p warm/$number; (cd warm/$number; touch $(seq {files})); done; ls -lR warm")
        self.at_once(partial(warm, self.tops[0] / "warm", 1))

        listing, stats = self.count_requests("warm_messages", self.mounts[0], partial(warm, self.tops[0] / "warm", 15 * self.repeats))
        self.turn.record("warm_ls_lR", 1000 * listing, "ms")
        self.turn.record("warm_stat", stats, "ops/s")


def measure(turn: Turn) -> None:
    shared = Shared(turn)
    with_second = [shared.one_directory, shared.apart, shared.two_writers, shared.beside_a_stream, shared.another_mounts_files]
    for work in [*with_second, shared.cached] if turn.system.is_shared else [shared.cached]:
        with turn.attempt(work.__name__):
            work()


SUITE = Suite(measure, table.by_system, rounds=1, needs_new_cluster=True)
