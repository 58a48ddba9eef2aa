"""The gateway against `dfs get` and `dfs put`, its listings and its memory. curl is the client, and signs the S3 requests."""

import os
import re
import statistics
import time
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from harness.basics import memory
from harness.sandbox import Sandbox

from ..options import Options
from ..processes import MIB, Failure, in_processes
from ..systems.dfs import Local
from .common import random_file, ratios, start

PARALLEL = 32
PAGE = 1000
S3_RECORD = b'{"headers": {"content-type": "text/plain"}, "content": {"etag": "d41d8cd98f00b204e9800998ecf8427e"}}'


class Gateway:
    def __init__(self, cluster: Local) -> None:
        self.cluster = cluster
        self.work = cluster.site.directory
        self.run = partial(cluster.admin.run, env=cluster.environment)
        self.s3_url = cluster.environment["DFS_S3_URL"] + "/bench"
        self.dav_url = cluster.environment["DFS_WEBDAV_URL"] + "/bench"

        key = cluster.json("access", "key", "admin")
        self.dav = ["curl", "-fsS", "-u", f"{key['access_key']}:{key['secret_key']}"]
        self.s3 = [*self.dav, "--aws-sigv4", "aws:amz:us-east-1:s3", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
        cluster.dfs("mkdir", "/bench")
        cluster.dfs("set", "--trash", "off", "/")

    def streams(self, mebibytes: int, rounds: int) -> Iterator[str]:
        source = random_file(self.work / "source", mebibytes)
        copy = self.work / "copy"
        dfs = self.cluster.programs / "dfs"
        ways: list[tuple[str, list[object], list[object]]] = [
            ("dfs", [dfs, "put", source, "/bench/file"], [dfs, "get", "/bench/file", copy]),
            ("S3", [*self.s3, "-T", source, f"{self.s3_url}/file"], [*self.s3, "-o", copy, f"{self.s3_url}/file"]),
            ("WebDAV", [*self.dav, "-T", source, f"{self.dav_url}/file"], [*self.dav, "-o", copy, f"{self.dav_url}/file"]),
        ]

        rates: dict[tuple[str, str], list[float]] = defaultdict(list)
        for _ in range(rounds):
            for way, put, get in ways:
                for work, commands in (("put", [put]), ("get", [get, ["sync", copy]])):
                    began = time.monotonic()
                    for command in commands:
                        self.run(*command)
                    rates[work, way].append(mebibytes / (time.monotonic() - began))
                self.run("cmp", source, copy)
                copy.unlink()
            ways.append(ways.pop(0))

        for (work, way), own in sorted(rates.items()):
            yield f"{work} {way}: {statistics.median(own):.0f} MiB/s, ratio {ratios(own, rates[work, 'dfs'])}"

    def peak_memory(self, after: str) -> str:
        return f"peak memory after {after}: {memory(Path('/proc', str(self.cluster.pid('gateway'))), 'VmHWM') // MIB} MiB"

    def parallel(self, mebibytes: int) -> str:
        put = ["-T", str(random_file(self.work / "source", mebibytes))]
        get = ["-o", os.devnull]
        for kinds in ((put, put), (get, get), (put, get)):
            in_processes([partial(self.run, *self.s3, *kinds[number % 2], f"{self.s3_url}/{number}") for number in range(PARALLEL)])
        return self.peak_memory(f"{PARALLEL} parallel transfers")

    def listing(self, name: str, keys: int, record: bytes | None) -> str:
        mount = self.cluster.mount("writer").path
        top = mount / "bench" / name
        top.mkdir()
        for number in range(keys):
            (top / f"{number:08}").touch()
            if record:
                os.setxattr(top / f"{number:08}", "user.s3.v1", record)
        self.cluster.dfs("sync", mount)

        times = []
        for first in range(0, keys, PAGE):
            url = f"{self.s3_url}?list-type=2&prefix={name}%2F&start-after={name}%2F{first - 1:08}"
            page, _, seconds = self.run(*self.s3, "-w", " %{time_total}", url).rpartition(" ")
            if [int(key) for key in re.findall(r"/(\d+)</Key>", page)] != list(range(first, min(first + PAGE, keys))):
                raise Failure("a page is wrong")
            times.append(1000 * float(seconds))

        later = f"median {statistics.median(times[1:]):.0f} ms, longest {max(times[1:]):.0f} ms"
        return f"list {name}: first page {times[0]:.0f} ms; the others: {later}"


def measure(sandbox: Sandbox, options: Options) -> Iterator[str]:
    gateway = Gateway(start(sandbox, "dfs"))
    yield from gateway.streams(options.amount(1024, 128, 4), options.rounds or 5)
    yield gateway.parallel(options.amount(64, 8, 1))

    keys = options.amount(100_000, 10_000, PAGE + 1)
    yield gateway.listing("files", keys, None)
    yield gateway.listing("objects", keys, S3_RECORD)
    yield gateway.peak_memory("the listings too")
