"""The cost of snapshots, du, trash and quotas: two clusters that differ only in the feature take turns.

usage: scripts/bench --history [--quick] [--rounds N], which calls: bench-history.py WORK TREE.tar ROUNDS FILES
"""

import contextlib
import os
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PROGRAMS = Path(os.environ.get("DFS_BIN_DIR") or Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"), "release"))
NAMES = 10_000
PER_DIRECTORY = 1000
SNAPSHOTS = 1000


def run(*command: str | Path) -> None:
    # With its own timeout, subprocess polls, which would round the times up to 50 ms.
    subprocess.run(["timeout", "--foreground", "3600", *command], check=True, stdout=subprocess.DEVNULL)


class Cluster:
    def __init__(self, work: Path, name: str, cleanup: contextlib.ExitStack) -> None:
        self.top = work / name
        home = work / f"{name}-home"
        self.quickstart: list[str | Path] = [ROOT / "scripts/quickstart", "--home", home]
        cleanup.callback(run, *self.quickstart, "--down", "--force")
        run(*self.quickstart, self.top)
        show = '. "$0" && echo "$DFS_MASTERS" && echo "$DFS_CREDENTIAL"'
        masters, credential = subprocess.check_output(["sh", "-c", show, home / "cluster.env"], text=True, timeout=10).splitlines()
        self.options = ["--masters", masters, "--credential", credential, "-q"]

    def dfs(self, *arguments: str | Path) -> None:
        run(PROGRAMS / "dfs", *self.options, *arguments)

    def sync(self) -> None:
        self.dfs("sync", self.top)

    def remount(self) -> None:
        self.sync()
        run("umount", self.top)
        run(*self.quickstart, self.top)

    def create(self, name: str, files: int) -> None:
        for first in range(0, files, PER_DIRECTORY):
            directory = self.top / name / str(first)
            directory.mkdir(parents=True)
            for number in range(PER_DIRECTORY):
                os.close(os.open(f"{directory}/{number}", os.O_CREAT | os.O_WRONLY))
        self.sync()

    def remove(self, name: str) -> None:
        run("rm", "-r", self.top / name)
        self.sync()

    def untar(self, archive: str) -> None:
        (self.top / "tree").mkdir()
        run("tar", "-xf", archive, "-C", self.top / "tree")
        self.sync()


def compare(title: str, clusters: list[Cluster], rounds: int, steps: dict[str, Callable[[Cluster], None]]) -> None:
    """Prints each step's median times on both clusters, and the median of the rounds' speed ratios. Steps named `_…` are not shown."""
    times: dict[tuple[str, Cluster], list[float]] = {}
    for number in range(rounds):
        for cluster in clusters[:: 1 if number % 2 else -1]:
            for name, step in steps.items():
                began = time.perf_counter()
                step(cluster)
                times.setdefault((name, cluster), []).append(1000 * (time.perf_counter() - began))
    print(f"# {title}; {rounds} rounds")
    for name in (name for name in steps if not name.startswith("_")):
        base, other = (times[name, cluster] for cluster in clusters)
        ratio = statistics.median(a / b for a, b in zip(base, other, strict=True))
        medians = f"{statistics.median(base):8.1f} ms {statistics.median(other):8.1f} ms"
        print(f"{name:16} {medians}   speed {ratio:.2f}   slowest {max(other):.1f} ms", flush=True)


def main() -> None:
    work, archive, rounds, files = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.ExitStack() as cleanup:
        os.environ["DFS_MASTER_SETTINGS"] = "trash_s = 0"
        clusters = base, other = [Cluster(work, name, cleanup) for name in ("base", "other")]
        other.dfs("set", "--trash", "24h", "/")
        other.dfs("quota", "set", "/", "--bytes", "10GiB", "--files", str(10 * files))
        compare("without trash and quota, and with both", clusters, rounds, {
            "create": lambda cluster: cluster.create("names", NAMES),
            "unlink": lambda cluster: cluster.remove("names"),
            "untar": lambda cluster: cluster.untar(archive),
            "_remove": lambda cluster: cluster.remove("tree"),
        })

        for cluster in clusters:
            cluster.untar(archive)
            for number, path in enumerate(sorted(path for path in (cluster.top / "tree").rglob("*") if path.is_file())[:SNAPSHOTS]):
                cluster.sync()
                if cluster is other:
                    cluster.dfs("snapshot", "create", "/", str(number))
                path.write_bytes(path.read_bytes())
        compare(f"without snapshots, and with {SNAPSHOTS}", clusters, rounds, {
            "_remount": Cluster.remount,
            "read_tree_cold": lambda cluster: run("sh", "-c", 'tar -cf - -C "$0" tree | wc -c', cluster.top),
        })

        base.create("many", PER_DIRECTORY)
        other.create("many", files)
        compare(f"{PER_DIRECTORY} files, and {files}", clusters, rounds, {
            "snapshot_create": lambda cluster: cluster.dfs("snapshot", "create", "/many", "s"),
            "du": lambda cluster: cluster.dfs("du", "/many"),
            "_delete": lambda cluster: cluster.dfs("snapshot", "rm", "/many", "s"),
        })


if __name__ == "__main__":
    main()
