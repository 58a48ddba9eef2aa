"""Clusters, and comparisons within a round."""

import statistics
from collections.abc import Sequence
from pathlib import Path

from harness.sandbox import Sandbox

from ..processes import MIB, ROOT
from ..shell import Shell
from ..systems.dfs import Local
from ..systems.site import Site
from ..systems.system import Mount


def start(sandbox: Sandbox, name: str, *flags: str, settings: str = "") -> Local:
    cluster = Local(Site(sandbox, name), list(flags), {"DFS_MASTER_SETTINGS": settings})
    cluster.start()
    return cluster


def random_file(path: Path, mebibytes: int) -> Path:
    Shell(ROOT, path.parent)(f"dd if=/dev/urandom of={path.name} bs=1M count={mebibytes} conv=fsync status=none")
    return path


def fio_rate(mount: Mount, name: str, options: str) -> float:
    """MiB/s."""
    return Shell(ROOT, mount.path).fio(f"--filename={name} {options}")["bw_bytes"] / MIB


def cold_reads(mount: Mount, names: list[str], options: str, rounds: int) -> list[list[float]]:
    """The rates of each file. They take turns, and each read has a new mount and empty caches."""
    rates: dict[str, list[float]] = {name: [] for name in names}
    for number in range(rounds):
        for name in names[:: -1 if number % 2 else 1]:
            mount.forget()
            rates[name].append(fio_rate(mount, name, f"--readonly {options}"))
    return list(rates.values())


def ratios(own: Sequence[float], base: Sequence[float]) -> str:
    """The median of the rounds' ratios, and their range."""
    each = [mine / other for mine, other in zip(own, base, strict=True)]
    return f"{statistics.median(each):.2f} ({min(each):.2f} to {max(each):.2f})"
