"""Measures a large namespace, and fails if a figure misses its bound.

The masters restore a backup that dfs-generate has written. Two clusters take turns, and a ratio is the median of the rounds' ratios.
"""

import argparse
import os
import signal
import sys
from pathlib import Path

from harness.sandbox import Sandbox

from .bench import Bench

PARTS = ["size", "rejoin", "directory"]


def positive(text):
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def parse():
    parser = argparse.ArgumentParser(prog="scripts/bench --scale", description=__doc__)
    add = parser.add_argument
    add("--part", action="append", choices=PARTS, help="run only this part; may be repeated")
    add("--files", type=positive, default=100_000_000, help="in the large namespace (%(default)s)")
    add("--base-files", type=positive, default=1_000_000, help="in the small one (%(default)s)")
    add("--rejoin-files", type=positive, default=20_000_000, help="when a master rejoins (%(default)s)")
    add("--entries", type=positive, default=5_000_000, help="in the large directory (%(default)s)")
    add("--engine", choices=["fjall", "sled"], default="fjall")
    add("--rounds", type=positive, default=5)
    add("--images", type=Path, help="keep the generated namespaces here, on the file system of DFS_TEST_DIR")

    options = parser.parse_args()
    if options.files <= options.base_files:
        parser.error("--files must exceed --base-files")
    if os.geteuid() != 0:
        parser.error("it needs root, for a network namespace and mounts")
    return options


def main():
    options = parse()
    parts = options.part or PARTS
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    with Sandbox() as sandbox:
        bench = Bench(sandbox, options.images or sandbox.work / "images", options.engine, options.rounds)
        try:
            if "size" in parts:
                bench.size(options.base_files, options.files)
            if "rejoin" in parts:
                bench.rejoin(options.rejoin_files)
            if "directory" in parts:
                bench.directory(options.base_files, options.entries)
        except BaseException:
            print(sandbox.keep_logs(), file=sys.stderr)
            raise

    if bench.missed:
        sys.exit(f"bench: missed: {'; '.join(bench.missed)}")


main()
