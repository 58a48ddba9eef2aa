"""Reads of 4+2 data against three replicas on seven chunk daemons, and the processor time of encoding."""

import os
import re
import signal
import statistics
from collections.abc import Iterator
from pathlib import Path

from harness.sandbox import Sandbox

from ..options import Options
from ..processes import Failure
from ..systems.dfs import Local
from .common import cold_reads, random_file, ratios, start

CHUNKDS = 7
# Neither repair nor the deletion of the old replicas runs during the reads.
SETTINGS = "dead_after_s = 3600\nkeep_deleted_s = 3600\nconversion_bandwidth = 0"


def processor_seconds(pids: list[int]) -> float:
    fields = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids)
    return sum(int(own[11]) + int(own[12]) for own in fields) / os.sysconf("SC_CLK_TCK")


def store(cluster: Local, daemons: list[int], mebibytes: int) -> str:
    """Stores two files with two replicas, and tells what their new policies cost the daemons."""
    source = random_file(cluster.site.directory / "source", mebibytes)
    gibibytes = mebibytes / 1024
    cluster.dfs("set", "--replicas", 2, "/")

    def convert(name: str, *policy: str) -> float:
        cluster.dfs("put", source, name)
        before = processor_seconds(daemons)
        cluster.dfs("set", "--wait", *policy, name)
        return (processor_seconds(daemons) - before) / gibibytes

    encoding = convert("/coded", "--erasure", "4+2")
    copying = convert("/replicated", "--replicas", "3")

    metrics = cluster.admin.run("curl", "-fsS", *cluster.environment["DFS_METRICS_URLS"].split(","))
    times = re.findall(r"(?m)^dfs_chunkd_erasure_cpu_seconds\S* (.*)", metrics)
    if len(times) != CHUNKDS:
        raise Failure("a chunk daemon does not report its encoding time")
    codec = sum(map(float, times)) / gibibytes
    return f"CPU-seconds for a GiB: verified parity {codec:.2f}, whole conversion {encoding:.2f}, one more replica {copying:.2f}"


def measure(sandbox: Sandbox, options: Options) -> Iterator[str]:
    cluster = start(sandbox, "dfs", f"--chunkds={CHUNKDS}", "--no-gateway", settings=SETTINGS)
    daemons = [cluster.pid(f"chunkd-{number + 1}") for number in range(CHUNKDS)]
    yield store(cluster, daemons, options.amount(1024, 128, 8))

    mounts = {"local": cluster.mount("local")}
    cluster.local_reads = False
    mounts["remote"] = cluster.mount("remote")

    def compare(title: str, job: str) -> Iterator[str]:
        for client, mount in mounts.items():
            coded, replicated = cold_reads(mount, ["coded", "replicated"], job, options.rounds or 5)
            yield f"{title}, {client}: {statistics.median(coded):.0f} MiB/s, ratio {ratios(coded, replicated)}"

    sequential = "--rw=read --bs=1M"
    yield from compare("healthy, sequential", sequential)
    yield from compare("healthy, 4 KiB", f"--rw=randread --bs=4k --number_ios={options.amount(3000, 1000, 20)}")
    for count, pid in enumerate(daemons[:2], 1):
        os.kill(pid, signal.SIGKILL)
        yield from compare(f"{count} killed, sequential", sequential)
