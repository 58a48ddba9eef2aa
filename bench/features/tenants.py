"""What tenants cost each other: the latency of mkdir beside a busy identity, and the price of empty quotas."""

import contextlib
import itertools
import multiprocessing
import os
import signal
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from harness.calls import sync
from harness.sandbox import Sandbox

from ..options import Options
from ..processes import ROOT, Failure
from ..shell import Shell
from ..systems.dfs import Local
from .common import ratios, start

PROBE_SECONDS = 0.5
DEPTH = 900
QUOTAS = {
    "none": [],
    "bytes_1GiB": ["--bytes", "1GiB"],
    "files_20000": ["--files", "20000"],
    "user_1GiB": ["--user", "0", "--bytes", "1GiB"],
    "group_1GiB": ["--group", "0", "--bytes", "1GiB"],
}


def mount_tenant(cluster: Local, name: str) -> Path:
    """Mounts a new directory with an identity that is confined to it."""
    credential = cluster.site.directory / f"{name}.credential"
    cluster.dfs("mkdir", f"/{name}")
    cluster.dfs("access", "create", name, "--path", f"/{name}", "--out", credential)
    return cluster.mount(name, f"credential={credential}").path


@contextlib.contextmanager
def running(load: Callable[[Path], None], top: Path) -> Iterator[None]:
    process = multiprocessing.get_context("fork").Process(target=load, args=(top,))
    process.start()
    try:
        yield
        if not process.is_alive():
            raise Failure(f"{load.__name__} has failed")
    finally:
        process.kill()
        process.join()
    sync(top)


def rest(_: Path) -> None:
    signal.pause()


def create_files(top: Path) -> None:
    os.chdir(tempfile.mkdtemp(dir=top))
    for number in itertools.count():
        os.close(os.open(str(number), os.O_CREAT | os.O_WRONLY))


def write_log(top: Path) -> None:
    descriptor, _ = tempfile.mkstemp(dir=top)
    while os.write(descriptor, b"line\n"):
        time.sleep(1)


def time_mkdirs(top: Path) -> list[float]:
    parent = Path(tempfile.mkdtemp(dir=top))
    times: list[float] = []
    end = time.perf_counter() + PROBE_SECONDS
    while (began := time.perf_counter()) < end:
        (parent / str(len(times))).mkdir()
        sync(parent)
        times.append(1000 * (time.perf_counter() - began))
        time.sleep(0.002)
    return times


def time_small_files(top: Path, files: int) -> float:
    parent = Path(tempfile.mkdtemp(dir=top))
    began = time.perf_counter()
    for number in range(files):
        with open(parent / str(number), "wb", buffering=0) as file:
            file.write(bytes(2000))
            if number == files - 1:
                os.fsync(file.fileno())
    return 1000 * (time.perf_counter() - began)


def measure_latency(quiet: Path, busy: Path, elsewhere: Path, rounds: int) -> Iterator[str]:
    """`elsewhere` is in another cluster, so its load shares only the cores and the disk."""
    deep = busy.joinpath(*["d"] * DEPTH)
    Shell(ROOT, busy)(f"mkdir -p {deep.relative_to(busy)}")
    loads: dict[str, tuple[Callable[[Path], None], Path]] = {
        "idle": (rest, busy),
        "beside_creates": (create_files, busy),
        "beside_other_cluster": (create_files, elsewhere),
        "beside_deep_creates": (create_files, deep),
        "on_the_busy_mount": (create_files, quiet),
    }

    times: dict[str, list[float]] = {name: [] for name in loads}
    for _ in range(rounds):
        for name, load in loads.items():
            with running(*load):
                time.sleep(0.1)
                times[name] += time_mkdirs(quiet)

    yield f"# mkdir with fsync, 99th percentile; {rounds} rounds"
    tails = {name: statistics.quantiles(taken, n=100, method="inclusive")[98] for name, taken in times.items()}
    for name, tail in tails.items():
        detail = f"median {statistics.median(times[name]):.2f} ms of {len(times[name])}"
        yield f"mkdir_{name:22} {tail:8.2f} ms   {tail / tails['idle']:.2f} x idle   {detail}"


def measure_quotas(cluster: Local, others: list[Path], files: int, rounds: int) -> Iterator[str]:
    times: dict[str, list[float]] = {name: [] for name in QUOTAS}
    # A mount for each, because a quota's write window applies to a whole mount.
    tops = {name: mount_tenant(cluster, name.lower().replace("_", "-")) for name in QUOTAS}
    with contextlib.ExitStack() as loads:
        for other in others:
            loads.enter_context(running(write_log, other))
        for number in range(rounds):
            for name, top in list(tops.items())[:: 1 if number % 2 else -1]:
                (top / str(number)).mkdir()
                if QUOTAS[name]:
                    cluster.dfs("quota", "set", f"/{top.name}/{number}", *QUOTAS[name])
                times[name].append(time_small_files(top / str(number), files))

    for top in tops.values():
        cluster.mount(top.name).stop()

    yield f"# {files} small files under an empty quota, while {len(others)} mounts write elsewhere"
    for name, taken in times.items():
        yield f"quota_{name:22} {statistics.median(taken):8.2f} ms   {ratios(taken, times['none'])} x none"


def measure(sandbox: Sandbox, options: Options) -> Iterator[str]:
    rounds = options.rounds or 15
    elsewhere = start(sandbox, "elsewhere", "--no-gateway").mount("mount").path
    cluster = start(sandbox, "dfs", "--no-gateway")
    quiet = mount_tenant(cluster, "quiet")
    busy = mount_tenant(cluster, "busy")

    yield from measure_quotas(cluster, [cluster.mount("admin").path, quiet, busy], options.amount(1000, 1000, 20), rounds)
    yield from measure_latency(quiet, busy, elsewhere, rounds)
