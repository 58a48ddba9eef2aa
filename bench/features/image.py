"""The space and read speed of an image after ten random overwrites, with default settings."""

import statistics
import time
from collections.abc import Iterator

from harness.basics import wait_for
from harness.sandbox import Sandbox

from ..options import Options
from ..processes import MIB
from ..systems.dfs import Local
from .common import cold_reads, fio_rate, ratios, start

PATIENCE_S = 3600
POLL_S = 5


def settled_space(cluster: Local, size: int) -> str | None:
    """Once the background jobs are done. `size` counts all replicas. It does not read the image."""
    progress = next(job["progress"] for job in cluster.json("jobs") if job["name"] == "defragmentation")
    used = sum(node["used_bytes"] for node in cluster.json("status")["nodes"]) / size
    held = cluster.json("backup", "status")["reclaimable_bytes"] / size
    garbage = cluster.json("gc", "--dry-run")
    unused = (garbage["dead_bytes"] + garbage["half_dead_bytes"]) / size

    if progress["waiting_files"] or unused > held:
        return None
    return f"each replica: {used - held:.2f} times the size, and {held:.2f} for automatic backups"


def measure(sandbox: Sandbox, options: Options) -> Iterator[str]:
    mebibytes = options.amount(2048, 256, 4)
    cluster = start(sandbox, "dfs", "--no-gateway", f"--chunkds={options.replicas}", f"--replicas={options.replicas}")
    mount = cluster.mount("writer")

    write = f"--size={mebibytes}M --end_fsync=1 --fallocate=none"
    fio_rate(mount, "image", f"{write} --rw=write --bs=1M")
    rate = fio_rate(mount, "image", f"{write} --rw=randwrite --bs=4k --norandommap --io_size={10 * mebibytes}M")
    yield f"overwriting {mebibytes} MiB: {rate:.0f} MiB/s"

    began = time.monotonic()
    time.sleep(POLL_S)
    yield wait_for("the image settles", lambda: settled_space(cluster, options.replicas * mebibytes * MIB), PATIENCE_S, POLL_S)
    yield f"settled after {time.monotonic() - began:.0f} s"

    fio_rate(mount, "fresh", f"{write} --rw=write --bs=1M")
    image, fresh = cold_reads(cluster.mount("reader"), ["image", "fresh"], "--rw=read --bs=1M", options.rounds or 5)
    yield f"sequential read: {statistics.median(image):.0f} MiB/s; ratio to a fresh file {ratios(image, fresh)}"
