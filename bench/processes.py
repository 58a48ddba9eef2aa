"""Runs work in other processes, so that it can act as a user and a mount that hangs cannot block the benchmark."""

import multiprocessing
import os
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TypeVar

Result = TypeVar("Result")

TIMEOUT_S = 900
TEAM = 2000
MIB = 1 << 20


class Failure(Exception):
    """Work did not end, or gave a wrong result."""


@dataclass(frozen=True)
class User:
    """Its primary group has the same number."""

    name: str
    id: int
    groups: tuple[int, ...] = ()

    def become(self) -> None:
        os.setgroups(self.groups)
        os.setgid(self.id)
        os.setuid(self.id)


ROOT = User("root", 0)
ORDINARY = User("bench", 1000, (TEAM,))


def serve(job: Callable[[], object], user: User | None, results: Connection) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.alarm(TIMEOUT_S)
    try:
        if user:
            user.become()
        results.send(job())
    except Exception as error:
        results.send(Failure(f"{type(error).__name__}: {error}"))


def in_processes(jobs: Sequence[Callable[[], Result]], user: User | None = None) -> list[Result]:
    """Runs all jobs at once, each in a forked process."""
    context = multiprocessing.get_context("fork")
    started = []
    for job in jobs:
        reader, writer = context.Pipe(duplex=False)
        process = context.Process(target=serve, args=(job, user, writer))
        process.start()
        writer.close()
        started.append((process, reader))

    results = []
    for process, reader in started:
        try:
            results.append(reader.recv())
        except EOFError:
            results.append(Failure(f"a process was killed, or ran for more than {TIMEOUT_S} s"))
        process.join()

    for result in results:
        if isinstance(result, Failure):
            raise result
    return results


def in_process(job: Callable[[], Result], user: User) -> Result:
    return in_processes([job], user)[0]


def seconds_of(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


def busy_seconds() -> float:
    """The time that all processors of this machine have worked, for any process."""
    user, nice, system, _idle, _iowait, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


def drop_caches() -> None:
    Path("/proc/sys/vm/drop_caches").write_text("3")
