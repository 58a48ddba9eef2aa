"""What tenants cost each other: the latency of mkdir beside a busy identity, and the price of empty quotas.

usage: scripts/bench --tenants [--rounds N], which calls: bench-tenants.py WORK ROUNDS
"""

import contextlib
import itertools
import multiprocessing
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
PROGRAMS = Path(os.environ.get("DFS_BIN_DIR") or TARGET / "release")
FILES = 1000
PROBE_SECONDS = 0.5
DEPTH = 900
QUOTAS = {
    "none": [],
    "bytes_1GiB": ["--bytes", "1GiB"],
    "files_20000": ["--files", "20000"],
    "user_1GiB": ["--user", str(os.getuid()), "--bytes", "1GiB"],
    "group_1GiB": ["--group", str(os.getgid()), "--bytes", "1GiB"],
}


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=3600)


def dfs(*arguments: str | Path) -> None:
    run(PROGRAMS / "dfs", "-q", *arguments)


def start_cluster(home: Path, top: Path, cleanup: contextlib.ExitStack) -> None:
    quickstart: list[str | Path] = [ROOT / "scripts/quickstart", "--home", home]
    cleanup.callback(run, *quickstart, "--down", "--force")
    run(*quickstart, top)
    for name in ("DFS_MASTERS", "DFS_CREDENTIAL"):
        show = f'. "$0" && printf %s "${name}"'
        os.environ[name] = subprocess.check_output(["sh", "-c", show, home / "cluster.env"], text=True)


def mount_tenant(top: Path, cleanup: contextlib.ExitStack) -> Path:
    """Mounts a new directory with an identity that is confined to it."""
    credential = top.with_suffix(".credential")
    dfs("mkdir", f"/{top.name}")
    dfs("access", "create", top.name, "--path", f"/{top.name}", "--out", credential)
    top.mkdir()
    run(PROGRAMS / "dfs-mount", "--credential", credential, top)
    cleanup.callback(run, "umount", top)
    return top


@contextlib.contextmanager
def running(load: Callable[[Path], None], top: Path) -> Iterator[None]:
    process = multiprocessing.get_context("fork").Process(target=load, args=(top,))
    process.start()
    try:
        yield
        if not process.is_alive():
            raise RuntimeError(f"{load.__name__} has failed")
    finally:
        process.kill()
        process.join()
    sync(top)


def sync(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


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


def time_small_files(top: Path) -> float:
    parent = Path(tempfile.mkdtemp(dir=top))
    began = time.perf_counter()
    for number in range(FILES):
        with open(parent / str(number), "wb", buffering=0) as file:
            file.write(bytes(2000))
            if number == FILES - 1:
                os.fsync(file.fileno())
    return 1000 * (time.perf_counter() - began)


def measure_latency(quiet: Path, busy: Path, elsewhere: Path, rounds: int) -> None:
    """`elsewhere` is in another cluster, so its load shares only the cores and the disk."""
    deep = busy.joinpath(*["d"] * DEPTH)
    run("mkdir", "-p", deep)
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

    print(f"# mkdir with fsync, 99th percentile; {rounds} rounds")
    tails = {name: statistics.quantiles(taken, n=100, method="inclusive")[98] for name, taken in times.items()}
    for name, tail in tails.items():
        detail = f"median {statistics.median(times[name]):.2f} ms of {len(times[name])}"
        print(f"mkdir_{name:22} {tail:8.2f} ms   {tail / tails['idle']:.2f} x idle   {detail}", flush=True)


def measure_quotas(work: Path, others: list[Path], rounds: int) -> None:
    times: dict[str, list[float]] = {name: [] for name in QUOTAS}
    with contextlib.ExitStack() as cleanup:
        # A mount for each, because a quota's write window applies to a whole mount.
        tops = {name: mount_tenant(work / name.lower().replace("_", "-"), cleanup) for name in QUOTAS}
        for other in others:
            cleanup.enter_context(running(write_log, other))
        for number in range(rounds):
            for name, top in list(tops.items())[:: 1 if number % 2 else -1]:
                (top / str(number)).mkdir()
                if QUOTAS[name]:
                    dfs("quota", "set", f"/{top.name}/{number}", *QUOTAS[name])
                times[name].append(time_small_files(top / str(number)))

    print(f"# {FILES} small files under an empty quota, while {len(others)} mounts write elsewhere")
    for name, taken in times.items():
        ratio = statistics.median(own / base for own, base in zip(taken, times["none"], strict=True))
        print(f"quota_{name:22} {statistics.median(taken):8.2f} ms   {ratio:.2f} x none", flush=True)


def main() -> None:
    work = Path(sys.argv[1])
    rounds = int(sys.argv[2])
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.ExitStack() as cleanup:
        for name in ("elsewhere", "admin"):
            start_cluster(work / f"{name}-home", work / name, cleanup)
        quiet = mount_tenant(work / "quiet", cleanup)
        busy = mount_tenant(work / "busy", cleanup)
        measure_quotas(work, [work / "admin", quiet, busy], rounds)
        measure_latency(quiet, busy, work / "elsewhere", rounds)


if __name__ == "__main__":
    main()
