"""Measures dfs mirror between two clusters, 50 ms and 100 Mbit/s apart.

Each row starts its own clusters. The row "range" needs six times the size of its file in DFS_TEST_DIR.
"""

import argparse
import signal
import sys
from unittest import SkipTest

from harness.sandbox import Sandbox

from . import changes, first_pass, traffic
from .mirror import Mirror

ROWS = {
    "changes": changes.measure,
    "range": traffic.change_range,
    "rename": traffic.rename_directory,
    "compaction": traffic.compact,
    "defragmentation": traffic.defragment,
    "large-files": first_pass.large_files,
    "small-files": first_pass.small_files,
}
# Each has its default, its least value and its meaning.
AMOUNTS = {
    "masters": (3, 1, "in each cluster"),
    "rounds": (5, 1, "changes: passes for each median"),
    "few": (10_000, 1, "changes: files in the small tree"),
    "many": (1_000_000, 1, "changes: files in the large tree"),
    "file-bytes": (100, 0, "changes: the size of the unchanged files"),
    "file-mib": (4096, 4, "range: the size of the file"),
    "large-mib": (1024, 4, "large-files: the size of all four"),
    "tree-files": (10_000, 100, "small-files, rename and compaction: files in the tree"),
}


def parse():
    parser = argparse.ArgumentParser(prog="scripts/bench --mirror", description=__doc__)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"{', '.join(ROWS)} (all)")
    for name, (default, _, meaning) in AMOUNTS.items():
        text = f"{meaning} ({default})"
        parser.add_argument(f"--{name}", type=int, default=default, metavar="N", help=text)

    options = parser.parse_intermixed_args()
    for row in options.rows:
        if row not in ROWS:
            parser.error(f"no row is named {row}: choose from {', '.join(ROWS)}")
    for name, (_, least, _) in AMOUNTS.items():
        if getattr(options, name.replace("-", "_")) < least:
            parser.error(f"--{name} must be at least {least}")
    # Each round removes and renames some.
    if min(options.few, options.many) < changes.CHANGES * (options.rounds + 1):
        parser.error(f"--few and --many must be at least {changes.CHANGES * (options.rounds + 1)}")
    return options


def measure(row, options):
    with Sandbox() as sandbox:
        mirrors = []

        def start():
            mirrors.append(Mirror(sandbox, f"sites-{len(mirrors)}", options.masters))
            return mirrors[-1]

        try:
            for line in ROWS[row](start, options):
                print(f"{row}: {line}", flush=True)
        except (AssertionError, OSError):
            print(sandbox.keep_logs(), file=sys.stderr)
            raise

        peak = max(mirror.peak_kib for mirror in mirrors)
        print(f"{row}: the mirror's peak memory: {peak >> 10} MiB", flush=True)


def main():
    options = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    try:
        for row in options.rows or ROWS:
            measure(row, options)
    except SkipTest as cause:
        sys.exit(f"bench: {cause}")


main()
