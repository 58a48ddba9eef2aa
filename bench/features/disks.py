"""Storage classes, fair shares and limits, on installed clusters whose disks have a limited speed."""

import json
import statistics
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness.sandbox import Sandbox

from ..options import Options
from ..processes import MIB, ROOT
from ..shell import Shell
from ..systems.dfs import Installed
from ..systems.site import Site
from ..systems.system import Mount
from .common import ratios

SLOW_MIB = 10
FAST_MIB = 40
THREADS = 16
RAMP_SECONDS = 2
LIMIT_MIB = 4
LIMIT_OPS = 200
SYNCED = {"4KiB": "--rw=write --bs=4k --fsync=1", "1MiB": "--rw=write --bs=1m --fsync=1"}


def start(sandbox: Sandbox, name: str, disks: int, mib: int, first_mib: int) -> Installed:
    cluster = Installed(Site(sandbox, name, is_spread=True))
    cluster.start()
    cluster.model_disks(disks, mib * MIB, first_mib * MIB)
    return cluster


def rate(directory: Path, options: str, seconds: int, name: str = "file") -> float:
    """MiB/s of all jobs together, after the ramp time."""
    timed = f"--time_based --ramp_time={RAMP_SECONDS} --runtime={seconds} --group_reporting --fallocate=none"
    return Shell(ROOT, directory).fio(f"--filename_format={name}.\\$jobnum {timed} {options}")["bw_bytes"] / MIB


def measure_classes(sandbox: Sandbox, seconds: int, rounds: int) -> Iterator[str]:
    fast = start(sandbox, "fast", 1, FAST_MIB, FAST_MIB).mount("client").path
    mixed = start(sandbox, "mixed", 3, SLOW_MIB, FAST_MIB)
    for disk in mixed.json("disk", "ls"):
        mixed.dfs("disk", "set", f"{disk['node']}:{disk['path']}", "--class", "hdd" if "/disk-" in disk["path"] else "ssd")

    top = mixed.mount("client").path
    for name in ("ssd", "hdd"):
        mixed.dfs("mkdir", f"/{name}")
        mixed.dfs("set", "--class", name, f"/{name}")

    yield f"# synced writes, as a ratio to a cluster with only disks of {FAST_MIB} MiB/s; an hdd has {SLOW_MIB}"
    places = {"fast": fast, "ssd": top / "ssd", "hdd": top / "hdd"}
    for size, options in SYNCED.items():
        rates: dict[str, list[float]] = {name: [] for name in places}
        for number in range(rounds):
            for name in list(places)[:: -1 if number % 2 else 1]:
                rates[name].append(rate(places[name], f"{options} --size=1g", seconds, f"{size}-{number}"))
        for name in ("ssd", "hdd"):
            yield f"synced_{size}_{name:12} {statistics.median(rates[name]):8.2f} MiB/s   {ratios(rates[name], rates['fast'])}"


def measure_shares(busy: Mount, quiet: Mount, seconds: int, rounds: int, file_mib: int) -> Iterator[str]:
    for mount, name, jobs, mib in ((busy, "busy", THREADS, file_mib), (quiet, "quiet", 1, THREADS * file_mib)):
        Shell(ROOT, mount.path).fio(f"--filename_format={name}.\\$jobnum --numjobs={jobs} --rw=write --bs=1m --size={mib}m --end_fsync=1")

    yield f"# one stream beside another identity's {THREADS}, as a share of what three disks of {SLOW_MIB} MiB/s allow"
    for mode, most in (("read", 3 * SLOW_MIB), ("write", SLOW_MIB)):
        rates = []
        for _ in range(rounds):
            busy.forget()
            quiet.forget()
            stream = f"--rw={mode} --bs=1m" + (" --fsync=16 --end_fsync=1" if mode == "write" else "")
            with ThreadPoolExecutor() as pool:
                other = pool.submit(rate, busy.path, f"{stream} --numjobs={THREADS} --size={file_mib}m", seconds, "busy")
                # It begins with empty buffers and ends with a sync, so only what the disks have done counts.
                later = f"--startdelay={RAMP_SECONDS} --ramp_time=0"
                rates.append(rate(quiet.path, f"{stream} {later} --size={THREADS * file_mib}m", seconds, "quiet"))
                other.result()
        yield f"share_{mode:18} {ratios(rates, [most] * rounds)}"


def measure_limits(cluster: Installed, mount: Mount, seconds: int, file_mib: int) -> Iterator[str]:
    sessions = cluster.json("status", "--clients")["sessions"]
    identity = next(session["identity"] for session in sessions if session["client"].endswith(str(mount.path)))
    cluster.dfs("limit", "set", "--identity", identity, "--read", f"{LIMIT_MIB}MiB", "--write", f"{LIMIT_MIB}MiB", "--ops", LIMIT_OPS)

    yield f"# as a ratio to limits of {LIMIT_MIB} MiB/s and {LIMIT_OPS} operations a second"
    for mode in ("read", "write"):
        for jobs in (1, THREADS):
            mount.forget()
            measured = rate(mount.path, f"--rw={mode} --bs=128k --numjobs={jobs} --size={file_mib}m", seconds, "busy")
            yield f"limit_{f'{mode}_{jobs}':18} {measured / LIMIT_MIB:.2f}"

    count = LIMIT_OPS * seconds
    program = f"import os, time; t = time.time(); [os.mkdir(f'made-{{n}}') for n in range({count})]; print(time.time() - t)"
    taken = json.loads(Shell(ROOT, mount.path)(f'python3 -c "{program}"'))
    yield f"limit_{'mkdir':18} {count / taken / LIMIT_OPS:.2f}"


def measure(sandbox: Sandbox, options: Options) -> Iterator[str]:
    seconds = options.amount(20, 10, 1)
    rounds = options.rounds or 3
    file_mib = options.amount(128, 64, 1)

    cluster = start(sandbox, "shared", 1, SLOW_MIB, SLOW_MIB)
    busy = cluster.mount("busy")
    yield from measure_shares(busy, cluster.mount("quiet"), seconds, rounds, file_mib)
    yield from measure_limits(cluster, busy, seconds, file_mib)
    yield from measure_classes(sandbox, seconds // 4 + 1, rounds)
