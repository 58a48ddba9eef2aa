"""Whether speed adds up over machines. The links are slow on purpose, so the result does not depend on the cores.

servers   each of twelve storage machines has a slow link
one_slow  the same, and one of these links has a tenth of the speed
clients   each of four client machines has a slow link instead
repair    the storage machines have slow links, and one of them is lost; only for dfs

--slow-disks gives each storage machine four slow disks instead; only for dfs.

One client writes 768 MiB as one file, and as eight. Others read them, also with eight threads from one mapping. In `clients`, each
writes its own file, a region of a shared file, or every fourth record of it, and another reads that back. `repair` stores 12 GiB:
with few chunks, some links have no source or no target, and the row would measure their placement.

A figure is the share of what the links allow, of which framing leaves 0.95. Every byte that is read is checked.
"""

import mmap
import os
import random
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

from harness.basics import wait_for

from .. import table
from ..processes import MIB, TIMEOUT_S, Failure, in_process, in_processes, seconds_of
from ..systems.dfs import Installed
from ..systems.site import Machine
from ..systems.system import COPIES, Mount
from ..turn import Suite, Turn

SERVERS = 12
CLIENTS = 4
STREAMS = 8
LINK_MIB = 10
DISKS = 4
# As in the hard pattern of IO500.
RECORD = 47008
# No multiple of a block or a record, so that misplaced data differs.
PERIOD = 7 * MIB + 4099
NOISE = random.Random(1).randbytes(PERIOD) * 2

SERVER_ROWS = ("one_stream_write", "one_stream_read", "one_mapping_read", "eight_files_write", "eight_files_read")
CLIENT_ROWS = ("own_files_write", "regions_write", "regions_read", "strided_write", "strided_read")
ROWS = {"servers": SERVER_ROWS, "one_slow": SERVER_ROWS, "clients": CLIENT_ROWS, "repair": ("lost_machine",)}

# Offsets and lengths.
Ranges = Sequence[tuple[int, int]]


def content(offset: int, length: int) -> bytes:
    return NOISE[offset % PERIOD : offset % PERIOD + length]


def blocks(first: int, count: int) -> Ranges:
    return [(number * MIB, MIB) for number in range(first, first + count)]


def write(path: Path, ranges: Ranges) -> None:
    file = os.open(path, os.O_WRONLY | os.O_CREAT, 0o644)
    for offset, length in ranges:
        if os.pwrite(file, content(offset, length), offset) != length:
            raise Failure(f"a short write to {path}")
    os.fsync(file)
    os.close(file)


def check(path: Path, offset: int, length: int, data: bytes) -> None:
    if data != content(offset, length):
        raise Failure(f"wrong bytes in {path} at {offset}")


def read(path: Path, ranges: Ranges) -> None:
    with path.open("rb", buffering=0) as file:
        for offset, length in ranges:
            check(path, offset, length, os.pread(file.fileno(), length, offset))


def read_mapped(path: Path, ranges: Ranges) -> None:
    """Threads copy their parts out of one mapping, as a loader of model weights does."""
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapping, memoryview(mapping) as view:

        def copy(part: int) -> None:
            # In a system call, a page fault lets the other threads run.
            target = os.memfd_create("part")
            for offset, length in ranges[part * len(ranges) // STREAMS : (part + 1) * len(ranges) // STREAMS]:
                os.pwrite(target, view[offset : offset + length], 0)
                check(path, offset, length, os.pread(target, length, 0))
            os.close(target)

        list(ThreadPoolExecutor(STREAMS).map(copy, range(STREAMS)))


def run_row(turn: Turn, name: str, ideal_mib: float, work: Callable[[Path, Ranges], None], jobs: Iterable[tuple[Path, Ranges]]) -> None:
    """A write also runs if it is not wanted, because the reads need its files."""
    jobs = list(jobs)
    if not turn.options.wants(name) and work is not write:
        return

    with turn.attempt(name):
        seconds = seconds_of(lambda: in_processes([partial(work, *job) for job in jobs], turn.user))
        mib = sum(length for _, ranges in jobs for _, length in ranges) / MIB
        if turn.options.wants(name):
            turn.record(name, mib / seconds / ideal_mib, "share")


def slow_servers(turn: Turn, condition: str, homes: list[Path]) -> None:
    writer, reader, mapper, _ = homes
    size = turn.options.amount(768, 192, STREAMS)
    links = SERVERS * LINK_MIB

    def files(home: Path) -> list[tuple[Path, Ranges]]:
        return [(home / f"file{number}", blocks(0, size // STREAMS)) for number in range(STREAMS)]

    run_row(turn, f"{condition}.one_stream_write", links / COPIES, write, [(writer / "one", blocks(0, size))])
    run_row(turn, f"{condition}.one_stream_read", links, read, [(reader / "one", blocks(0, size))])
    run_row(turn, f"{condition}.one_mapping_read", links, read_mapped, [(mapper / "one", blocks(0, size))])
    run_row(turn, f"{condition}.eight_files_write", links / COPIES, write, files(writer))
    run_row(turn, f"{condition}.eight_files_read", links, read, files(reader))


def slow_clients(turn: Turn, homes: list[Path]) -> None:
    size = turn.options.amount(128, 32, 1)
    records = turn.options.amount(700, 175, 5)
    links = CLIENTS * LINK_MIB
    patterns: dict[str, list[Ranges]] = {
        "regions": [blocks(rank * size, size) for rank in range(CLIENTS)],
        "strided": [[((number * CLIENTS + rank) * RECORD, RECORD) for number in range(records)] for rank in range(CLIENTS)],
    }

    run_row(turn, "clients.own_files_write", links, write, [(home / f"own{rank}", blocks(0, size)) for rank, home in enumerate(homes)])
    for name, ranges in patterns.items():
        paths = [home / name for home in homes]
        in_processes([paths[0].touch], turn.user)
        run_row(turn, f"clients.{name}_write", links, write, zip(paths, ranges, strict=True))
        run_row(turn, f"clients.{name}_read", links, read, zip(paths[1:] + paths[:1], ranges, strict=True))


def repair(turn: Turn, system: Installed, writer: Mount) -> None:
    """The time runs from the first copy to the last."""
    lost, *others = servers = system.storage()
    for machine in [*servers, writer.machine]:
        machine.limit_link(None)

    in_process(partial(write, writer.path / turn.make_home("repair") / "file", blocks(0, turn.options.amount(12288, 4096, 64))), turn.user)
    # This seals its chunks.
    writer.stop()
    for machine in others:
        machine.limit_link(LINK_MIB)

    def is_repaired() -> bool:
        status = system.json("status")
        return not (status["under_replicated"] or status["repair"]["waiting"] or status["repair"]["copying"])

    def has_begun() -> bool:
        now = system.json("status")["repair"]
        return bool(now["copying"] or now["copied"] > before["copied"])

    before = system.json("status")["repair"]
    system.chunkds[lost].kill()
    wait_for("the repair begins", has_begun, TIMEOUT_S)
    seconds = seconds_of(lambda: wait_for("the repair ends", lambda: not system.json("status")["repair"]["copying"], TIMEOUT_S))
    copied = system.json("status")["repair"]["copied_bytes"] - before["copied_bytes"]

    wait_for("all chunks have their replicas", is_repaired, TIMEOUT_S)
    if system.json("status")["repair"]["copied_bytes"] - before["copied_bytes"] != copied:
        raise Failure("the repair paused, and went on later")
    turn.record("repair.lost_machine", copied / MIB / seconds / (len(others) * LINK_MIB), "share")


def measure(turn: Turn) -> None:
    mounts = [turn.system.mount(f"client-{number}") for number in range(CLIENTS)]
    clients = [mount.machine for mount in mounts]
    servers = turn.system.storage()
    limits: dict[str, dict[Machine, int]] = {
        "servers": dict.fromkeys(servers, LINK_MIB),
        "one_slow": dict.fromkeys(servers, LINK_MIB) | {servers[0]: LINK_MIB // 10},
        "clients": dict.fromkeys(clients, LINK_MIB),
    }

    # A slow daemon is avoided for a while afterwards, so it comes after the others.
    for condition in ("servers", "clients", "one_slow"):
        if not any(turn.options.wants(f"{condition}.{row}") for row in ROWS[condition]):
            continue

        for machine in servers + clients:
            machine.limit_link(limits[condition].get(machine))
        home = turn.make_home(condition)
        homes = [mount.path / home for mount in mounts]
        if condition == "clients":
            slow_clients(turn, homes)
        else:
            slow_servers(turn, condition, homes)

    if turn.options.wants("repair.lost_machine") and isinstance(turn.system, Installed):
        with turn.attempt("repair.lost_machine"):
            repair(turn, turn.system, mounts[0])


def measure_disks(turn: Turn) -> None:
    if not isinstance(turn.system, Installed):
        raise Failure("only the disks of an installed dfs can be modelled")

    turn.system.model_disks(DISKS, LINK_MIB * MIB / DISKS)
    home = turn.make_home("disks")
    slow_servers(turn, "disks", [turn.system.mount(f"client-{number}").path / home for number in range(CLIENTS)])


SUITE = Suite(
    measure,
    table.by_system,
    packages={"tc": "iproute2"},
    rows=tuple(f"{condition}.{row}" for condition, rows in ROWS.items() for row in rows),
    rounds=1,
    needs_new_cluster=True,
    storage_machines=SERVERS,
)
SLOW_DISKS = replace(SUITE, measure=measure_disks, packages={"cc": "gcc"}, rows=tuple(f"disks.{row}" for row in SERVER_ROWS))
