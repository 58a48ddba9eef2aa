"""Counts the instructions, system calls and syncs that each operation costs the leader and a follower.

The cluster has three masters, TLS and the default trash. Prints "operation role value unit" a line.
The totals include periodic work, and flushes of the state store that earlier operations have caused. Compare
builds by "instructions-applying", which varies only with the size of the log entries and with cached rows.
"""

import argparse
import contextlib
import os
import signal
import time
from pathlib import Path
from unittest import SkipTest

from harness.basics import need
from harness.local import LocalCluster
from harness.sandbox import Sandbox

from . import counters
from .operations import operations, sync

COUNTERS = {"instructions": counters.instructions, "calls": counters.system_calls}
HEARTBEAT_MS = 1000
# Masters under Callgrind are slow, and heartbeats would blur the counts.
SETTINGS = {"raft_heartbeat_ms": HEARTBEAT_MS, "raft_election_ms": 4 * HEARTBEAT_MS, "session_ttl_s": 120}


def settle(top: Path) -> None:
    """A follower applies the last entries at the next heartbeat."""
    sync(top)
    time.sleep(2 * HEARTBEAT_MS / 1000)


def measure(sandbox: Sandbox, row: str, options: argparse.Namespace) -> None:
    need("valgrind" if row == "instructions" else "strace")
    if row == "instructions":
        os.environ["DFS_BIN_DIR"] = str(counters.programs_with_callgrind(sandbox.work / "callgrind"))
    cluster = LocalCluster(sandbox, SETTINGS | {"state_engine": options.engine}).up("--masters", 3)

    leader = cluster.leader()
    follower = "master-2" if leader == "master-1" else "master-1"
    pids = {"leader": cluster.pid(leader), "follower": cluster.pid(follower)}
    profiles = options.profiles or sandbox.work
    profiles.mkdir(parents=True, exist_ok=True)

    with operations(cluster.top / "work", options.count) as listed:
        settle(cluster.top)
        for name, count, operation in listed:
            with contextlib.ExitStack() as stack:
                totals = {
                    role: stack.enter_context(COUNTERS[row](sandbox.work, pid, profiles / f"{name}.{role}.{row}"))
                    for role, pid in pids.items()
                }
                for number in range(count):
                    operation(number)
                settle(cluster.top)

            for role, counted in totals.items():
                for unit, total in counted.items():
                    print(name, role, f"{total / count:.2f}", unit, flush=True)

    if cluster.leader() != leader:
        raise SystemExit("bench: the leader has changed, so the counts are of mixed roles")


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench --commit", description=__doc__)
    parser.add_argument("row", nargs="?", choices=COUNTERS, help="only this count")
    parser.add_argument("--count", type=int, default=1000, help="operations of each kind (%(default)s)")
    parser.add_argument("--engine", choices=("sled", "fjall"), default="sled", help="the state store")
    parser.add_argument("--profiles", type=Path, metavar="DIR", help="keep the files of Callgrind and strace")
    options = parser.parse_args()
    if options.count < 1:
        parser.error("--count must be positive")

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        for row in [options.row] if options.row else COUNTERS:
            with Sandbox() as sandbox:
                measure(sandbox, row, options)
    except SkipTest as missing:
        raise SystemExit(f"bench: {missing}") from None


main()
