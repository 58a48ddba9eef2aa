"""Puts and gets objects of 4 KiB on 16 connections, on dfs and on SeaweedFS in turns, with three copies."""

import argparse
import os
import random
import shutil
import signal
import statistics
from collections import defaultdict
from pathlib import Path

from harness.basics import MIB, memory
from harness.local import LocalCluster
from harness.sandbox import Sandbox

from . import seaweedfs
from .client import Client

OBJECT_BYTES = 4096
WARM_UP_OBJECTS = 200


def parse():
    parser = argparse.ArgumentParser(prog="scripts/bench --s3", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--objects", type=int, default=5000, help="in each round (%(default)s)")

    options = parser.parse_args()
    if min(options.rounds, options.objects) < 1:
        parser.error("--rounds and --objects must be positive")
    if os.geteuid() != 0 or not shutil.which("weed"):
        parser.error("it needs root, and the program weed of conda-forge's package seaweedfs")
    return options


def measure(client, bucket, count):
    objects = [(f"/{bucket}/{os.urandom(8).hex()}", os.urandom(OBJECT_BYTES)) for _ in range(count)]
    os.sync()
    put = client.put(objects)

    random.shuffle(objects)
    return {"PUT": put, "first GET": client.get(objects), "second GET": client.get(objects)}


def report(work, rates):
    print(f"{work}, dfs: {statistics.median(rates['dfs']):,.0f}/s")
    for peer in sorted(rates.keys() - {"dfs"}):
        ratios = [own / other for own, other in zip(rates["dfs"], rates[peer], strict=True)]
        ratio = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        print(f"{work}, {peer}: {statistics.median(rates[peer]):,.0f}/s; ratio {ratio}")


def main():
    options = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    with Sandbox() as sandbox:
        site = LocalCluster(sandbox, gateway=True).up("--chunkds", 3)
        site.top.chmod(0o1777)
        site.dfs("access", "create", "bench", "--user", "1000:1000", "--out", sandbox.work / "credential")
        keys = site.json("access", "key", "bench")
        own = Client(int(os.environ["DFS_S3_URL"].rpartition(":")[2]), keys["access_key"], keys["secret_key"])
        peer = seaweedfs.start(sandbox, "seaweedfs-fsync")

        # Each name is also that of its bucket.
        systems = [("dfs", own), ("seaweedfs", peer), ("seaweedfs-fsync", peer)]
        for name, client in systems:
            client.put([(f"/{name}", b"")])
            measure(client, name, WARM_UP_OBJECTS)

        rates = defaultdict(lambda: defaultdict(list))
        for number in range(options.rounds):
            for name, client in reversed(systems) if number % 2 else systems:
                for work, rate in measure(client, name, options.objects).items():
                    rates[work][name].append(rate)

        for work in rates:
            report(work, rates[work])
        peak = memory(Path(f"/proc/{site.pid('gateway')}"), "VmHWM")
        print(f"the gateway's peak memory: {peak // MIB} MiB")


main()
