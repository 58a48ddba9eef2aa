"""The space and read speed of an image after ten random overwrites, with default settings.

usage: scripts/bench --image [--replicas N] [--quick], which calls: bench-image.py WORK MEBIBYTES REPLICAS
"""

import json
import os
import signal
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
PROGRAMS = Path(os.environ.get("DFS_BIN_DIR") or TARGET / "release")
ROUNDS = 5
PATIENCE_S = 3600


def run(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=PATIENCE_S).stdout


def dfs(*arguments: str) -> Any:
    return json.loads(run(PROGRAMS / "dfs", "--json", *arguments))


def fio(path: Path, *options: str) -> float:
    """MiB/s."""
    report = json.loads(run("fio", "--name=image", "--output-format=json", f"--filename={path}", *options))
    return sum(float(report["jobs"][0][direction]["bw"]) for direction in ("read", "write")) / 1024


def settle(size: int) -> None:
    """Waits for the background jobs, without reading the image. `size` counts all replicas."""
    began = time.monotonic()
    while time.monotonic() < began + PATIENCE_S:
        time.sleep(5)
        progress = next(job["progress"] for job in dfs("jobs") if job["name"] == "defragmentation")
        used = sum(node["used_bytes"] for node in dfs("status")["nodes"]) / size
        held = dfs("backup", "status")["reclaimable_bytes"] / size
        garbage = dfs("gc", "--dry-run")
        unused = (garbage["dead_bytes"] + garbage["half_dead_bytes"]) / size

        if not progress["waiting_files"] and unused <= held:
            print(f"settled after {time.monotonic() - began:.0f} s")
            print(f"each replica: {used - held:.2f} times the size, and {held:.2f} for automatic backups")
            return
    sys.exit("bench: the image has not settled")


def read(work: Path, name: str) -> float:
    """Through a new mount, and from the disks."""
    for path in work.glob("home/data/chunkd-*/chunks/*/*.chunk"):
        run("dd", f"if={path}", "iflag=nocache", "count=0", "status=none")
    run(PROGRAMS / "dfs-mount", work / "reader")
    try:
        return fio(work / "reader" / name, "--readonly", "--rw=read", "--bs=1M")
    finally:
        run("umount", work / "reader")


def measure(work: Path, mebibytes: int, replicas: int) -> None:
    write = [f"--size={mebibytes}M", "--end_fsync=1", "--fallocate=none"]
    fio(work / "mnt/image", *write, "--rw=write", "--bs=1M")
    overwrite = ["--rw=randwrite", "--bs=4k", "--norandommap", f"--io_size={10 * mebibytes}M"]
    print(f"overwriting {mebibytes} MiB: {fio(work / 'mnt/image', *write, *overwrite):.0f} MiB/s", flush=True)
    settle(replicas * mebibytes << 20)

    fio(work / "mnt/fresh", *write, "--rw=write", "--bs=1M")
    orders = [sorted(["image", "fresh"], reverse=number % 2 == 0) for number in range(ROUNDS)]
    turns = [{name: read(work, name) for name in order} for order in orders]
    ratios = [turn["image"] / turn["fresh"] for turn in turns]
    print(
        f"sequential read: {statistics.median(turn['image'] for turn in turns):.0f} MiB/s, "
        f"{statistics.median(ratios):.2f} of a fresh file ({min(ratios):.2f} to {max(ratios):.2f})"
    )


def main(work: Path, mebibytes: int, replicas: int) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    quickstart: list[str | Path] = [ROOT / "scripts/quickstart", "--json", "--home", work / "home"]
    layout = ["--no-gateway", f"--chunkds={replicas}", f"--replicas={replicas}"]
    (work / "reader").mkdir()
    try:
        os.environ.update(json.loads(run(*quickstart, *layout, work / "mnt"))["environment"])
        measure(work, mebibytes, replicas)
    finally:
        run(*quickstart, "--down", "--force")


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
