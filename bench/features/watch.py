"""`dfs watch`: how soon it shows a change, and what it costs a writer."""

import contextlib
import json
import os
import select
import signal
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from harness.sandbox import Sandbox

from ..options import Options
from ..processes import TIMEOUT_S, Failure
from ..systems.dfs import Local
from .common import ratios, start
from .tenants import time_small_files

Watcher = subprocess.Popen[bytes]


@contextlib.contextmanager
def watching(cluster: Local, output: int) -> Iterator[Watcher]:
    command = [str(cluster.programs / "dfs"), "--json", "watch", "/"]
    with cluster.admin.entered():
        watcher = subprocess.Popen(command, stdout=output, stderr=subprocess.PIPE, bufsize=0, env=os.environ | cluster.environment)

    with watcher:
        try:
            first_line = watcher.stderr.readline() if watcher.stderr else b""
            if b"watching" not in first_line:
                raise Failure(f"dfs watch has not begun: {first_line.decode()}")
            yield watcher
            if watcher.poll() is not None:
                raise Failure("dfs watch has ended")
        finally:
            watcher.kill()


def wait_until_shown(watcher: Watcher, op: str, name: str) -> None:
    while watcher.stdout and select.select([watcher.stdout], [], [], TIMEOUT_S)[0] and (line := watcher.stdout.readline()):
        change = json.loads(line)
        if (change["op"], change["path"]) == (op, f"/{name}"):
            return
    raise Failure(f"dfs watch has not shown {op} {name}")


def make_directory(path: Path, _: contextlib.ExitStack) -> str:
    path.mkdir()
    return "create"


def write_and_close(path: Path, _: contextlib.ExitStack) -> str:
    path.write_bytes(bytes(2000))
    return "write"


def write_and_keep_open(path: Path, open_files: contextlib.ExitStack) -> str:
    open_files.enter_context(path.open("wb", buffering=0)).write(bytes(2000))
    return "write"


CHANGES: dict[str, Callable[[Path, contextlib.ExitStack], str]] = {
    "mkdir": make_directory,
    "closed_file": write_and_close,
    "open_file": write_and_keep_open,
}


def measure_delays(cluster: Local, top: Path, count: int) -> Iterator[str]:
    yield f"# from a call on a mount to its line, the longest of {count}"
    with watching(cluster, subprocess.PIPE) as watcher:
        for kind, change in CHANGES.items():
            delays = []
            for number in range(count):
                # The changes must not keep step with any timer.
                time.sleep(0.1 * number / count)
                with contextlib.ExitStack() as open_files:
                    began = time.perf_counter()
                    wait_until_shown(watcher, change(top / f"{kind}{number}", open_files), f"{kind}{number}")
                    delays.append(1000 * (time.perf_counter() - began))
            yield f"delay_{kind:20} {max(delays):8.0f} ms   median {statistics.median(delays):.0f} ms"


def measure_writer(cluster: Local, top: Path, files: int, rounds: int) -> Iterator[str]:
    times: dict[str, list[float]] = {"alone": [], "watched": [], "stalled_watcher": []}
    for number in range(rounds):
        for name in list(times)[:: 1 if number % 2 else -1]:
            with contextlib.ExitStack() as stack:
                if name != "alone":
                    watcher = stack.enter_context(watching(cluster, subprocess.DEVNULL))
                    if name == "stalled_watcher":
                        watcher.send_signal(signal.SIGSTOP)
                times[name].append(time_small_files(top, files))

    yield f"# {files} small files; {rounds} rounds"
    for name, taken in times.items():
        yield f"writer_{name:19} {statistics.median(taken):8.0f} ms   {ratios(taken, times['alone'])} x alone"


def measure(sandbox: Sandbox, options: Options) -> Iterator[str]:
    cluster = start(sandbox, "dfs", "--no-gateway")
    top = cluster.mount("mount").path

    yield from measure_delays(cluster, top, options.amount(50, 20, 2))
    yield from measure_writer(cluster, top, options.amount(20_000, 5000, 20), options.rounds or 15)
