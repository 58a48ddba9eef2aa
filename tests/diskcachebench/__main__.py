"""Measures a second pass through the disk cache after a remount, against short-circuit reads.

Each pass has a new mount. A cold pass first drops the chunk files and the cache's files from the page cache.
It needs a little over twice the data's size in DFS_TEST_DIR.
"""

import argparse
import os
import signal
import sys
import time
from collections import defaultdict
from pathlib import Path
from statistics import median
from unittest import SkipTest

from harness.basics import MIB
from harness.disk_cache import CachedMount, served_bytes
from harness.loopback import Cluster
from harness.sandbox import Sandbox

# The size of each file, by its directory.
Sizes = dict[str, list[int]]


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/bench --disk-cache", description=__doc__)
    parser.add_argument("--mib", type=int, default=4096, metavar="N", help="the size of all files (4096)")
    parser.add_argument("--rounds", type=int, default=3, metavar="N", help="passes for each median (3)")
    parser.add_argument(
        "--warm", action="store_true", help="fill the cache by dfs cache warm, not by reading"
    )

    options = parser.parse_args()
    if options.mib < 16 or options.rounds < 1:
        parser.error("--mib must be at least 16, and --rounds at least 1")
    return options


def plan(total: int) -> Sizes:
    """Eight large files, and a sixteenth of the data in files of up to 64 KiB."""
    small = [1 + number * 40_503 % 65_536 for number in range(total // 16 // 32_768)]
    return {"large": [(total - sum(small)) // 8] * 8, "small": small}


def write(cluster: Cluster, sizes: Sizes) -> None:
    top = cluster.mount()
    block = os.urandom(MIB)
    for kind, lengths in sizes.items():
        (top / kind).mkdir()
        for number, length in enumerate(lengths):
            with open(top / kind / str(number), "wb") as file:
                file.writelines(block[: length - offset] for offset in range(0, length, MIB))
    cluster.stop("mount")

    def is_sealed(kind: str) -> bool:
        return all(chunk["sealed"] for chunk in cluster.slices(f"/{kind}/{len(sizes[kind]) - 1}"))

    cluster.wait_for("short-circuit reads are possible", lambda: all(map(is_sealed, sizes)))


def read(top: Path, sizes: Sizes) -> dict[str, float]:
    """The seconds for each directory, and for all."""
    seconds = {}
    buffer = bytearray(MIB)
    for kind, lengths in sizes.items():
        began = time.monotonic()
        for number, length in enumerate(lengths):
            with open(f"{top}/{kind}/{number}", "rb", buffering=0) as file:
                while file.readinto(buffer):
                    pass
                assert file.tell() == length
        seconds[kind] = time.monotonic() - began
    return seconds | {"all": sum(seconds.values())}


def drop_pages(directory: Path) -> None:
    for path in filter(Path.is_file, directory.rglob("*")):
        with open(path, "rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def measure(sandbox: Sandbox, options: argparse.Namespace) -> None:
    total = options.mib * MIB
    sizes = plan(total)
    amounts = {kind: sum(lengths) for kind, lengths in sizes.items()} | {"all": total}
    cluster = Cluster(sandbox, 1, 1, {"replicas": 1}).up()
    write(cluster, sizes)

    cache = CachedMount(cluster, sandbox.work / "cache").mount(2 * total)
    began = time.monotonic()
    if options.warm:
        cache.warm()
    else:
        read(cache.top, sizes)
    speed = options.mib / (time.monotonic() - began)
    cache.unmount()
    print(
        f"first pass: {speed:.0f} MiB/s; the cache takes {cache.space() / total:.3f} times the data",
        flush=True,
    )

    passes = defaultdict(list)
    fetched = defaultdict(list)
    for _ in range(options.rounds):
        for source, files in (
            ("cached", cache.directory),
            ("short-circuit", cluster.data("chunkd-1") / "chunks"),
        ):
            drop_pages(files)
            for state in ("cold", "hot"):
                before = served_bytes(cluster)
                top = cache.mount(2 * total, waits=False).top if source == "cached" else cluster.mount(source)
                passes[source, state].append(read(top, sizes))
                cluster.stop(source)
                fetched[source].append((served_bytes(cluster) - before) / total)

    for source, shares in fetched.items():
        print(f"{source}: at most {max(shares):.3%} of a pass came from the daemon")
    for state in ("cold", "hot"):
        for kind, amount in amounts.items():
            ours, theirs = (
                median(amount / MIB / one[kind] for one in passes[source, state]) for source in fetched
            )
            print(f"{state}, {kind}: {ours:.0f} MiB/s, short-circuit {theirs:.0f}, ratio {ours / theirs:.2f}")


def main() -> None:
    options = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    try:
        with Sandbox() as sandbox:
            measure(sandbox, options)
    except SkipTest as cause:
        sys.exit(f"bench: {cause}")


main()
