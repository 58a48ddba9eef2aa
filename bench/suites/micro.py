"""Streams, random I/O, metadata calls, SQLite and a source tree on one mount, and then the rows of `two_mounts`.

In a row's name:

seq_        a file of 1 GiB, or 128 MiB with --quick, in blocks of 1 MiB; the write ends with fsync
_cpu        the processor time of the whole machine for each GiB of the row before
cold, warm  with empty caches in the client and the kernel; a second pass
_q1, _t8    one reader; eight reader threads
direct_     O_DIRECT through AIO, at queue depth 1 or 16
_p1, _p4    one process; four processes with a directory each

dfs acknowledges most metadata calls before they are durable, and the _p rows measure that acknowledgement. They are short, and vary
by 20 % or more over three rounds.
"""

import itertools
import os
import sqlite3
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from .. import table
from ..options import GROUPS, Options
from ..processes import MIB, ROOT, Failure, busy_seconds, in_process, in_processes, seconds_of
from ..shell import Shell
from ..turn import Suite, Turn
from . import trees, two_mounts

BLOCK = b"x" * 4096
# Each is whether the caches are emptied first, and a command.
TREE_ROWS = {
    "untar": (False, 'mkdir tree; tar -xf "$ARCHIVE" -C tree'),
    "ls_lR_cold": (True, "ls -lR tree >/dev/null"),
    "ls_lR_warm": (False, "ls -lR tree >/dev/null"),
    "grep_r_cold": (True, "grep -rq no_such_text_$$_anywhere tree || test $? = 1"),
    "cp_r": (False, "cp -r tree copy"),
    "rm_rf": (False, "rm -rf copy"),
    "git_add": (False, "cd tree; git init -q; git -c core.fsync=none add -A"),
    "git_status": (False, "cd tree; git status >/dev/null"),
}


def create_write(top: str, number: int) -> None:
    descriptor = os.open(f"{top}/f{number}", os.O_CREAT | os.O_EXCL | os.O_WRONLY)
    os.write(descriptor, BLOCK)
    os.close(descriptor)


def stat(top: str, number: int) -> None:
    if os.stat(f"{top}/f{number}").st_size != len(BLOCK):
        raise Failure("a wrong size")


def open_read(top: str, number: int) -> None:
    descriptor = os.open(f"{top}/f{number}", os.O_RDONLY)
    if os.read(descriptor, len(BLOCK) + 1) != BLOCK:
        raise Failure("wrong bytes")
    os.close(descriptor)


def list_entries(top: str, count: int) -> None:
    listed = [entry.stat(follow_symlinks=False) for entry in os.scandir(top)]
    if len(listed) != count:
        raise Failure(f"listed {len(listed)} of {count}")


def repeated(call: Callable[[str, int], None]) -> Callable[[str, int], None]:
    def phase(top: str, count: int) -> None:
        for number in range(count):
            call(top, number)

    return phase


# Each takes a directory and a number of files.
PHASES = {
    "mkdir": repeated(lambda top, number: os.mkdir(f"{top}/d{number}")),
    "rmdir": repeated(lambda top, number: os.rmdir(f"{top}/d{number}")),
    "create_write": repeated(create_write),
    "stat": repeated(stat),
    "open_read": repeated(open_read),
    "readdir_entries": list_entries,
    "rename": repeated(lambda top, number: os.rename(f"{top}/f{number}", f"{top}/r{number}")),
    "unlink": repeated(lambda top, number: os.unlink(f"{top}/r{number}")),
}
SMALL_FILE_ROWS = [f"{phase}_p{processes}" for processes in (1, 4) for phase in PHASES] + list(TREE_ROWS)


def span_of_phase(phase: str, top: str, count: int) -> tuple[float, float]:
    began = time.monotonic()
    if phase == "mkdir":
        os.mkdir(top)
    PHASES[phase](top, count)
    return began, time.monotonic()


def commit_rate(path: Path, count: int) -> float:
    database = sqlite3.connect(path, isolation_level=None)
    database.execute("pragma synchronous=full")
    database.execute("create table t(a integer primary key, b text)")

    began = time.monotonic()
    for _ in range(count):
        database.execute("insert into t(b) values(?)", ("x" * 100,))
    seconds = time.monotonic() - began

    if database.execute("select count(*) from t").fetchone() != (count,):
        raise Failure("rows are missing")
    database.close()
    return count / seconds


class OneMount:
    def __init__(self, turn: Turn) -> None:
        self.turn = turn
        self.mount = turn.system.mount("first")
        self.top = self.mount.path / turn.make_home("micro")
        self.shell = Shell(turn.user, self.top, {"ARCHIVE": str(turn.inputs / "tree.tar")})
        self.size = turn.options.amount("1G", "128M", "4M")
        self.runtime = turn.options.amount("8s", "2s", "100ms")

    def fio(self, name: str, unit: str, options: str, *, is_cold: bool = False) -> None:
        with self.turn.attempt(name):
            if is_cold:
                self.mount.forget()
            before = busy_seconds()
            totals = self.shell.fio(f"--filename=big --size={self.size} {options}")
            spent = busy_seconds() - before

            if unit == "iops":
                self.turn.record(name, totals["iops"], unit)
            else:
                self.turn.record(name, totals["bw_bytes"] / MIB, unit)
                self.turn.record(f"{name}_cpu", spent * (1 << 30) / totals["io_bytes"], "s/GiB")

    def streams(self) -> None:
        self.fio("seq_write", "MiB/s", "--rw=write --bs=1M --end_fsync=1")
        self.fio("seq_read_cold", "MiB/s", "--rw=read --bs=1M", is_cold=True)
        self.fio("seq_read_warm", "MiB/s", "--rw=read --bs=1M")

    def random(self) -> None:
        timed = f"--bs=4k --runtime={self.runtime} --time_based"
        reads = f"--rw=randread {timed}"
        self.fio("rand_read_4k_cold_q1", "iops", f"{reads} --fadvise_hint=0", is_cold=True)
        self.fio("rand_read_4k_cold_t8", "iops", f"{reads} --fadvise_hint=0 --numjobs=8 --thread", is_cold=True)
        for depth in (1, 16):
            self.fio(f"rand_read_4k_direct_q{depth}", "iops", f"{reads} --direct=1 --ioengine=libaio --iodepth={depth}", is_cold=True)

        region = self.turn.options.amount("64M", "64M", "1M")
        self.fio("rand_write_4k_fsync", "iops", f"--rw=randwrite --size={region} --fdatasync=1 {timed}")
        self.fio("rand_write_4k_buffered", "iops", f"--rw=randwrite --size={region} --bs=4k --io_size={region} --end_fsync=1")

    def rereads(self) -> None:
        """A file that fits in memory: read cold as cat does, and then again, with calls and through mappings."""
        self.shell(f"rm -f big; dd if=/dev/urandom of=big bs=1M count={self.size} iflag=count_bytes conv=fsync status=none")
        cached = "--readonly --invalidate=0 --fadvise_hint=0"
        self.fio("seq_read_cold_128k", "MiB/s", f"--rw=read --bs=128k {cached}", is_cold=True)
        self.fio("reread_1m", "MiB/s", f"--rw=read --bs=1M {cached}")
        self.fio("reread_4k", "iops", f"--rw=randread --bs=4k --runtime={self.runtime} {cached}")
        self.fio("reread_mapped_p4", "MiB/s", f"--rw=read --bs=1M --ioengine=mmap --numjobs=4 {cached}")

    def names(self, processes: int, count: int) -> None:
        passes = self.turn.options.passes
        rates: dict[str, list[float]] = {phase: [] for phase in PHASES}
        for number, phase in itertools.product(range(passes), PHASES):
            name = f"{phase}_p{processes}"
            tops = [f"{self.top}/names{processes}.{number}.{process}" for process in range(processes)]
            with self.turn.attempt(name):
                spans = in_processes([partial(span_of_phase, phase, top, count) for top in tops], self.turn.user)
                rates[phase].append(processes * count / (max(end for _, end in spans) - min(began for began, _ in spans)))
                if len(rates[phase]) == passes:
                    self.turn.record(name, statistics.median(rates[phase]), "ops/s")

    def sqlite(self) -> None:
        with self.turn.attempt("sqlite_commit"):
            work = partial(commit_rate, self.top / "t.db", self.turn.options.amount(300, 50, 5))
            self.turn.record("sqlite_commit", in_process(work, self.turn.user), "txn/s")

    def tree(self) -> None:
        for name, (is_cold, command) in TREE_ROWS.items():
            with self.turn.attempt(name):
                if is_cold:
                    self.mount.forget()
                self.turn.record(name, seconds_of(partial(self.shell, command)), "s")


def groups_of(options: Options) -> set[str]:
    return set(options.groups or GROUPS)


def prepare(options: Options, inputs: Path) -> None:
    if "tree" in groups_of(options):
        trees.make_source_archive(options, inputs / "tree.tar")

    # What three copies of seq_write's bytes cost without any system.
    disk = Shell(ROOT, inputs)
    written = disk.fio(f"--rw=write --bs=1M --size={options.amount('1G', '128M', '4M')} --numjobs=3 --group_reporting --end_fsync=1")
    disk("rm bench.*")
    print(f"bench: the disk alone writes {written['bw_bytes'] / MIB:.0f} MiB/s", file=sys.stderr)


def measure(turn: Turn) -> None:
    options = turn.options
    groups = groups_of(options)
    if options.profile == "1ms":
        turn.record("network_rtt", 1000 * turn.system.site.set_round_trip(1000), "rtt-ms")

    work = OneMount(turn)
    if groups & {"streams", "bulk"}:
        work.streams()
    if "bulk" in groups:
        work.random()
    if "rereads" in groups:
        work.rereads()
    work.shell("rm -f big")

    if "names" in groups:
        work.names(1, options.amount(3000, 300, 10))
        work.names(4, options.amount(1500, 150, 5))
    if "sqlite" in groups:
        work.sqlite()
    if "tree" in groups:
        work.tree()
    work.shell("rm -rf ./*")

    if turn.system.is_shared and not options.interleave and (options.against or not options.groups):
        two_mounts.measure(turn)


SUITE = Suite(
    measure,
    partial(table.by_system, means={"small_files_geomean": SMALL_FILE_ROWS}),
    prepare,
    packages={"fio": "fio", "git": "git"},
    needs_new_cluster=True,
)
