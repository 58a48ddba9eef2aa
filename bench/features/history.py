"""The cost of snapshots, du, trash and quotas: two clusters that differ only in the feature take turns."""

import os
import statistics
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial

from harness.sandbox import Sandbox

from ..options import Options
from ..processes import ROOT, seconds_of
from ..shell import Shell
from ..suites.trees import make_source_archive
from .common import ratios, start

PER_DIRECTORY = 1000


class Side:
    def __init__(self, sandbox: Sandbox, name: str) -> None:
        cluster = start(sandbox, name, "--no-gateway", settings="trash_s = 0")
        self.dfs = cluster.dfs
        self.mount = cluster.mount("mount")
        self.top = self.mount.path
        self.shell = Shell(ROOT, self.top, {"ARCHIVE": str(sandbox.work / "tree.tar")})

    def sync(self) -> None:
        self.dfs("sync", self.top)

    def remount(self) -> None:
        self.mount.stop()
        self.mount.start()

    def create(self, name: str, files: int) -> None:
        for number in range(files):
            directory = f"{self.top}/{name}/{number // PER_DIRECTORY}"
            if number % PER_DIRECTORY == 0:
                os.makedirs(directory)
            os.close(os.open(f"{directory}/{number % PER_DIRECTORY}", os.O_CREAT | os.O_WRONLY))
        self.sync()

    def change(self, command: str) -> None:
        self.shell(command)
        self.sync()

    def untar(self) -> None:
        self.change('mkdir tree; tar -xf "$ARCHIVE" -C tree')


def compare(title: str, sides: list[Side], rounds: int, steps: dict[str, Callable[[Side], object]]) -> Iterator[str]:
    """Each step's median times on both sides, and their ratio. Steps named `_…` are not shown."""
    times: dict[tuple[str, Side], list[float]] = defaultdict(list)
    for number in range(rounds):
        for side in sides[:: 1 if number % 2 else -1]:
            for name, step in steps.items():
                times[name, side].append(1000 * seconds_of(partial(step, side)))

    yield f"# {title}; {rounds} rounds"
    for name in steps:
        if not name.startswith("_"):
            base, other = (times[name, side] for side in sides)
            medians = f"{statistics.median(base):8.1f} ms {statistics.median(other):8.1f} ms"
            yield f"{name:16} {medians}   speed {ratios(base, other)}   slowest {max(other):.1f} ms"


def measure(sandbox: Sandbox, options: Options) -> Iterator[str]:
    rounds = options.rounds or 15
    few = options.amount(1000, 1000, 5)
    many = options.amount(1_000_000, 20_000, 100)
    make_source_archive(options, sandbox.work / "tree.tar")
    sides = base, other = [Side(sandbox, name) for name in ("base", "other")]

    other.dfs("set", "--trash", "24h", "/")
    other.dfs("quota", "set", "/", "--bytes", "10GiB", "--files", 10 * many)
    changes: dict[str, Callable[[Side], object]] = {
        "create": lambda side: side.create("names", 10 * few),
        "unlink": lambda side: side.change("rm -r names"),
        "untar": Side.untar,
        "_remove": lambda side: side.change("rm -r tree"),
    }
    yield from compare("without trash and quota, and with both", sides, rounds, changes)

    for side in sides:
        side.untar()
        files = sorted(path for path in (side.top / "tree").rglob("*") if path.is_file())[:few]
        for number, path in enumerate(files):
            side.sync()
            if side is other:
                side.dfs("snapshot", "create", "/", number)
            path.write_bytes(path.read_bytes())
    reads: dict[str, Callable[[Side], object]] = {
        "_remount": Side.remount,
        "read_tree_cold": lambda side: side.shell("tar -cf - tree | wc -c"),
    }
    yield from compare(f"without snapshots, and with {len(files)}", sides, rounds, reads)

    base.create("many", few)
    other.create("many", many)
    commands: dict[str, Callable[[Side], object]] = {
        "snapshot_create": lambda side: side.dfs("snapshot", "create", "/many", "s"),
        "du": lambda side: side.dfs("du", "/many"),
        "_delete": lambda side: side.dfs("snapshot", "rm", "/many", "s"),
    }
    yield from compare(f"{few} files, and {many}", sides, rounds, commands)
