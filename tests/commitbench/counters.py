"""Counts what a process does during a `with` block. The totals are filled in at its end."""

import contextlib
import re
import shlex
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

from harness.basics import PROGRAMS, run, wait_for

# The function that applies a log entry. Unlike the total, it leaves out all periodic work.
APPLY = "::apply_entry"


def programs_with_callgrind(directory: Path) -> Path:
    """A directory of programs whose master runs under Callgrind, which needs no hardware counters."""
    directory.mkdir()
    for name in ("dfs", "dfs-chunkd", "dfs-mount"):
        (directory / name).symlink_to(PROGRAMS / name)

    options = ["--tool=callgrind", f"--callgrind-out-file={directory}/%p"]
    command = ["valgrind", *options, str(PROGRAMS / "dfs-master")]
    (directory / "dfs-master").write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
    (directory / "dfs-master").chmod(0o755)
    return directory


@contextlib.contextmanager
def instructions(work: Path, pid: int, profile: Path) -> Iterator[dict[str, int]]:
    totals: dict[str, int] = {}
    run("vgdb", f"--pid={pid}", "zero")
    yield totals
    run("vgdb", f"--pid={pid}", "dump")

    (dump,) = (work / "callgrind").glob(f"{pid}.*")
    text = dump.read_text()
    dump.unlink()
    profile.write_text(text)
    totals["instructions"] = int(re.findall(r"(?m)^totals: (\d+)", text)[0])

    # A profile names each function once, and then uses its number. A stripped program has no names.
    for number in re.findall(rf"(?m)^c?fn=\((\d+)\) .*{APPLY}$", text):
        calls = re.findall(rf"(?m)^cfn=\({number}\).*\ncalls=.*\n\S+ (\d+)", text)
        totals["instructions-applying"] = sum(map(int, calls))


@contextlib.contextmanager
def system_calls(_work: Path, pid: int, profile: Path) -> Iterator[dict[str, int]]:
    totals: dict[str, int] = {}
    command = ["strace", "-fqc", "-U", "calls,name", "-o", str(profile), "-p", str(pid)]
    with subprocess.Popen(command) as strace:
        try:
            wait_for("strace attaches", lambda: "TracerPid:\t0" not in Path(f"/proc/{pid}/status").read_text())
            yield totals
        finally:
            strace.send_signal(signal.SIGINT)

    calls = {name: int(count) for count, name in re.findall(r"(?m)^ *(\d+) (\w+)$", profile.read_text())}
    totals["calls"] = calls.get("total", 0)
    totals["syncs"] = calls.get("fsync", 0) + calls.get("fdatasync", 0)
